"""Tests for the system checks that report broken declared and stored schedules."""

from unittest import mock

import pytest

from django_leasequeue import every
from django_leasequeue.checks import databases, tasks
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
    messages = databases.check_database_servers(databases=["default"])
    [warning] = [message for message in messages if message.id == "leasequeue.W114"]
    assert "'bad'" in warning.msg and "Arguments don't fit." in warning.msg
