"""A schedule's arguments survive a deploy, and a manual run keeps those that it doesn't give."""

from collections import namedtuple

import pytest
from django.core.management import call_command
from django.db.models import QuerySet

from django_leasequeue.jobs.schedules import firing
from django_leasequeue.models import Job, Schedule
from django_leasequeue.testing import run_jobs
from tests.support.job_rows import temporary_task
from tests.support.scheduling import INTERVAL, database_now, fire_schedule, put_schedule
from tests.support.typed_values import Action, OldAction, deploy

pytestmark = [pytest.mark.server, pytest.mark.django_db]

OldPair, Pair = namedtuple("Pair", "a b"), namedtuple("Pair", "b a")


def make_due():
    past = database_now() - 1.5 * INTERVAL
    Schedule.objects.update(created_at=past, since=past, next_tick=past)
    return Schedule.objects.get()


def fire_alone():
    fire_schedule(make_due())


def fire_in_batch():
    ids = [make_due().pk]
    result = firing.create_due_jobs_in_batch(QuerySet(Schedule), QuerySet(Job), ids)
    for error in result.errors_by_schedule.values():
        raise error


def run_now():
    Schedule.objects.all().run_now()


def run_all():
    return [run.job.result for run in run_jobs()]


@pytest.mark.parametrize("fire", [fire_alone, fire_in_batch, run_now])
@pytest.mark.parametrize(
    "sent, expected",
    [(OldAction.ARCHIVE, Action.ARCHIVE), (OldPair(a=1, b=2), Pair(a=1, b=2))],
    ids=str,
)
def test_value_keeps_its_name(fire, sent, expected):
    with deploy(type(sent)) as task:
        put_schedule(task=task, args=[sent])
    with deploy(type(expected)):
        fire()
        assert run_all() == [repr(expected)]


@pytest.mark.parametrize("fire", [fire_alone, fire_in_batch, run_now])
def test_missing_name_creates_no_job(fire):
    with deploy(OldAction) as task:
        put_schedule(task=task, args=[OldAction.WARN])
    with deploy(Action), pytest.raises(TypeError, match="Action no longer has"):
        fire()
    assert not Job.objects.exists()


def test_run_now_replaces_an_argument_whose_name_is_missing():
    with deploy(OldAction) as task:
        put_schedule(task=task, args=[OldAction.WARN])
    with deploy(Action):
        Schedule.objects.all().run_now(args=[Action.DELETE])
        assert run_all() == [repr(Action.DELETE)]


@pytest.mark.parametrize("old", [OldAction.WARN, OldAction.ARCHIVE])
def test_put_replaces_the_name_of_the_same_number(old):
    with deploy(OldAction) as task:
        put_schedule(task=task, args=[old])
    with deploy(Action) as task:
        put_schedule(task=task, args=[Action(old.value)])
        run_now()
        assert run_all() == [repr(Action(old.value))]


def purge(shop, days=30, dry_run=False):
    return [shop, days, dry_run]


@pytest.mark.parametrize(
    ("given", "result"),
    [
        ({"kwargs": {"days": 7}}, [1, 7, True]),
        ({"kwargs": {"shop": 2}}, [2, 90, True]),
        ({"args": [2]}, [2, 90, True]),
        ({"args": [2, 7, False]}, [2, 7, False]),
        ({"args": [2], "kwargs": {}}, [2, 30, False]),
    ],
)
def test_run_now_keeps_the_arguments_that_are_not_given(given, result):
    with temporary_task(purge) as task:
        put_schedule(task=task, args=[1, 90], kwargs={"dry_run": True})
        Schedule.objects.all().run_now(**given)
        assert run_all() == [result]


def test_command_keeps_the_other_keyword_arguments():
    with temporary_task(purge) as task:
        put_schedule(task=task, args=[1], kwargs={"dry_run": True})
        call_command("jobs", "schedules", "run", "s", '--kwargs={"days": 7}')
        assert run_all() == [[1, 7, True]]


def test_argument_that_run_now_keeps_is_renumbered():
    def close(action, days=0):
        return [action.name, days]

    close.__annotations__ = {"action": OldAction}
    with temporary_task(close, name="close") as task:
        put_schedule(task=task, args=[OldAction.ARCHIVE])
    close.__annotations__ = {"action": Action}
    with temporary_task(close, name="close"):
        Schedule.objects.all().run_now(kwargs={"days": 7})
        assert run_all() == [["ARCHIVE", 7]]


@pytest.mark.parametrize("given", [{"args": []}, {"kwargs": {}}])
def test_run_now_refuses_empty_arguments_alone(given):
    put_schedule()
    with pytest.raises(ValueError, match="pass both args and kwargs"):
        Schedule.objects.all().run_now(**given)


@pytest.mark.parametrize("given", [{}, {"kwargs": {"shop": 2}}])
def test_error_of_run_now_does_not_quote_a_kept_secret(given):
    ids_by_token = {"s3cret": "a"}
    with temporary_task(
        lambda shop, token: None,
        name="sync",
        redact="token",
        dedup=lambda shop, token: ids_by_token[token],
    ) as task:
        put_schedule(task=task, args=[1, "s3cret"])
        ids_by_token.clear()
        with pytest.raises(ValueError, match="KeyError") as raised:
            Schedule.objects.all().run_now(**given)
    assert "s3cret" not in str(raised.value) and raised.value.__context__ is None
