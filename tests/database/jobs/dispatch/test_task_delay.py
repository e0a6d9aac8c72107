"""Tests for @task(delay=...), which applies unless a dispatch says when its job is due."""

from datetime import UTC, datetime, timedelta
from io import StringIO

import pytest
from django.core.management import call_command
from django.db import transaction

from django_leasequeue import Dedup, chain, every, task
from django_leasequeue.models import Job, Schedule
from django_leasequeue.testing import run_jobs
from tests.support.job_rows import temporary_task
from tests.support.scheduling import (
    HALF_INTERVAL,
    INTERVAL,
    create_schedule,
    fire_schedule,
)

DAY = timedelta(days=1)


def work(number=0):
    return number


@pytest.fixture(params=[DAY, DAY.total_seconds()])
def delayed(request):
    with temporary_task(work, name="tests.delayed", delay=request.param) as task:
        yield task


def delays_in_days():
    jobs = Job.objects.order_by("pk")
    return [round((job.run_at - job.created_at) / DAY) for job in jobs]


def test_delay_applies_to_every_way_of_dispatching(delayed):
    delayed.dispatch()
    with transaction.atomic():
        Job.objects.dispatch(delayed.name)
    delayed.using(priority=1, delay=None).dispatch()
    Job.objects.dispatch_many([delayed.spec(1), delayed.spec(2)])
    Job.objects.dispatch_many(chain(delayed.spec(1), delayed.spec(2)))
    call_command("jobs", "dispatch", delayed.name, stdout=StringIO())
    assert delays_in_days() == [1] * 8


def test_dispatch_overrides_the_delay(delayed):
    now = datetime.now(UTC)
    for options in ({"delay": 0}, {"delay": 2 * DAY}, {"run_at": now}):
        delayed.using(**options).dispatch()
    call_command("jobs", "dispatch", delayed.name, "--delay=0", stdout=StringIO())
    assert delays_in_days() == [0, 2, 0, 0]


def test_changing_a_job_does_not_delay_it(delayed):
    delayed.using(delay=0).dispatch(1)
    Job.objects.all().change(args=[2])
    run_jobs()
    assert Job.objects.get().result == 2
    Job.objects.finished().retry()
    assert delays_in_days() == [0]


def test_jobs_of_a_schedule_are_not_delayed(delayed):
    rule = every(hours=1, overlap="allow", expires=DAY / 2)
    schedule = create_schedule(rule, task=delayed.name, ago=INTERVAL + HALF_INTERVAL)
    fire_schedule(schedule)
    Schedule.objects.all().run_now()
    assert delays_in_days() == [0, 0]


def test_schedule_stores_max_delay(delayed):
    dedup = Dedup("k", debounce=True, max_delay=DAY)
    schedule = create_schedule(every(hours=1, dedup=dedup), task=delayed.name)
    stored = Schedule.objects.get(pk=schedule.pk).options["dedup"]
    assert stored["max_delay"] == DAY.total_seconds()
    assert [outcome for _, outcome in Schedule.objects.all().run_now()] == ["added"]


def test_dispatch_may_not_expire_before_the_delay_ends(delayed):
    with pytest.raises(ValueError, match="could never start"):
        delayed.using(expires=60).dispatch()
    assert delayed.using(expires=60, delay=0).dispatch().added


@pytest.mark.parametrize(
    "options, error, message",
    [
        ({"delay": -1}, ValueError, "delay must be at least 0"),
        ({"delay": "10"}, TypeError, "delay must be seconds"),
        ({"delay": datetime.now(UTC)}, TypeError, "delay must be seconds"),
        ({"delay": DAY, "expires": DAY}, ValueError, "could never start"),
        ({"delay": 61, "expires": timedelta(minutes=1)}, ValueError, "expire 60 s"),
    ],
)
def test_invalid_delay_is_refused_at_the_definition(options, error, message):
    with pytest.raises(error, match=message):
        task(**options)(work)
