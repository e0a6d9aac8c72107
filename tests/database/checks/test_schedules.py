"""Tests for the system checks that report broken declared and stored schedules."""

from unittest import mock

import pytest
from django.contrib.auth.models import User

from django_leasequeue import every
from django_leasequeue.checks import databases, tables, tasks
from django_leasequeue.tasks import registry
from tests.support.job_rows import temporary_task
from tests.support.scheduling import create_schedule


def test_e205_declared_schedule_cannot_create_a_job(settings):
    with temporary_task(
        lambda text: None, name="long", schedule=every(hours=1, args=["x" * 99])
    ):
        assert "long" in registry.get_declared_schedules()
        assert tasks.check_schedules() == []
        settings.LEASEQUEUE = {"MAX_ARGUMENT_BYTES": 50}
        [messages] = tasks.check_schedules()
    assert messages.id == "leasequeue.E205" and "'long'" in messages.msg


@pytest.mark.parametrize("option", ["dedup", "concurrency", "rate"])
def test_e205_calls_no_function_that_may_query(option):
    function = mock.Mock(side_effect=AttributeError("The table has no row yet."))
    options = {"schedule": every(hours=1), option: lambda: function()}
    with temporary_task(lambda: None, name="index", **options):
        assert tasks.check_schedules() == []
    assert not function.called


@pytest.mark.parametrize(
    ("dedup", "args", "ids"),
    [
        (lambda page: f"page:{page}", [1], []),
        (lambda page: f"page:{page}", [], ["leasequeue.E205"]),
        (str, [1], []),
    ],
)
def test_e205_compares_the_arguments_with_the_dedup_function(dedup, args, ids):
    schedule = every(hours=1, args=args)
    with temporary_task(
        lambda page=1: None, name="index", dedup=dedup, schedule=schedule
    ):
        assert [message.id for message in tasks.check_schedules()] == ids


def test_w114_stored_schedule_is_broken():
    create_schedule(name="good")
    create_schedule(name="bad", problem="Arguments don't fit.")
    create_schedule(name="off", problem="x", enabled=False)
    [warning] = get_w114_messages()
    assert "'bad'" in warning and "Arguments don't fit." in warning


def get_w114_messages():
    messages = databases.check_database_servers(databases=["default"])
    return [message.msg for message in messages if message.id == "leasequeue.W114"]


def greet(user: User):
    pass


@pytest.mark.parametrize(
    "columns, reason",
    [
        ({"args": [1]}, "missing a required argument"),
        ({"task": "greet", "args": [1]}, "User"),
        ({"options": {"dedup": "sum:{a}"}}, "{a}"),
        ({"options": {"meta": {"size": 1e16}}}, "meta"),
        ({"options": ["fast"]}, "list"),
    ],
)
def test_w114_reports_a_stored_schedule_before_its_tick_fails(columns, reason):
    create_schedule(name="bad", **columns)
    create_schedule(name="declared", origin="code", **columns)
    create_schedule(name="foreign", task="another.project")
    with temporary_task(greet, name="greet"):
        [warning] = get_w114_messages()
    assert "'bad'" in warning and reason in warning


@pytest.mark.parametrize("option", ["dedup", "concurrency", "rate"])
def test_w114_calls_no_function_that_may_query(option):
    function = mock.Mock(side_effect=AttributeError("The table has no row yet."))
    create_schedule(every(hours=1), task="index")
    with temporary_task(lambda: None, name="index", **{option: lambda: function()}):
        assert get_w114_messages() == []
    assert not function.called


def test_w114_quotes_no_hidden_argument():
    create_schedule(every(hours=1, args=["hunter2"]), task="login")
    error = ValueError("'hunter2' is too short.")
    with (
        temporary_task(lambda password: None, name="login", redact=["password"]),
        mock.patch.object(tables, "prepare_scheduled_job", side_effect=error),
    ):
        [warning] = get_w114_messages()
    assert "too short" in warning and "hunter2" not in warning
