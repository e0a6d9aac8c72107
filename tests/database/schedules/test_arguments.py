"""A schedule keeps its enum members and fields when a deploy renumbers or reorders them."""

from collections import namedtuple

import pytest
from django.db.models import QuerySet

from django_leasequeue.models import Job, Schedule
from django_leasequeue.schedules import firing
from django_leasequeue.testing import run_jobs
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
