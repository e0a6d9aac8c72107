"""Create backdated schedules, so that tests can have ticks due without changing the clock."""

from datetime import timedelta

from django.db.models import QuerySet

from django_leasequeue import every
from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.schedules import firing
from django_leasequeue.models import Duty, Job, Schedule
from django_leasequeue.models.schedule import Declaration, schedule_fingerprint
from tests import tasks

SECOND = timedelta(seconds=1)
# The interval of most test schedules. It is long enough that a slow test won't reach
# the next tick.
INTERVAL = timedelta(hours=1)
HALF_INTERVAL, MANY_INTERVALS = INTERVAL / 2, 60 * INTERVAL


def database_now():
    """Return the current time according to the database."""
    created = Duty.objects.create(
        name="clock", held_until=DatabaseNow(), due_at=DatabaseNow()
    )
    stored = Duty.objects.get(pk=created.pk)
    stored.delete()
    return stored.due_at


def create_schedule(
    rule=None, *, task="tests.tasks.add", ago=HALF_INTERVAL, name="s", **columns
):
    """Create a schedule that is backdated by `ago` and has not dispatched any jobs yet.

    `rule` defaults to hourly. With `ago=3 * INTERVAL + HALF_INTERVAL`, three ticks are
    in the past.
    """
    created_at = database_now() - ago
    rule = rule or every(hours=1, args=[1, 2])
    values = {
        **rule.columns(task),
        "created_at": created_at,
        "since": created_at,
        **columns,
    }
    values.setdefault("next_tick", created_at)
    return Schedule.objects.create(name=name, **values)


def create_declared_schedule(rule=None, *, confirmed_ahead=0, **columns):
    """Create a schedule that a worker with other code has just confirmed."""
    seen_at = DatabaseNow(confirmed_ahead)
    schedule = create_schedule(rule, origin="code", seen_at=seen_at, **columns)
    fingerprint = schedule_fingerprint(schedule.name, schedule.digest)
    Declaration.objects.create(
        digest=fingerprint, fingerprints=fingerprint, seen_at=seen_at
    )
    return schedule


def put_schedule(name="s", when=None, task=tasks.add, args=(1, 2), **options):
    """Call Schedule.objects.put(), with an hourly rule unless `when` is given."""
    return Schedule.objects.put(name, task, when or every(hours=1), args, **options)


def fire_schedule(schedule):
    """Create jobs for the schedule's due ticks in one transaction, as a worker does."""
    rows, jobs = QuerySet(Schedule, using="default"), QuerySet(Job, using="default")
    return firing.create_due_jobs(rows, jobs, schedule.pk)


def fire_all_due_ticks(schedule):
    """Create jobs for all of the schedule's due ticks, using as many transactions as needed."""
    while fire_schedule(schedule) is not None:
        pass


def nth_tick(schedule, number):
    """Return the time of tick `number` of an hourly schedule."""
    return schedule.created_at.replace(microsecond=0) + number * INTERVAL


def job_ticks():
    """Return the `tick` (scheduled time) of every job, in ascending order."""
    return list(Job.objects.order_by("tick").values_list("tick", flat=True))
