"""List the stored schedules, and preview the upcoming run times of a schedule."""

from collections.abc import Iterator
from datetime import datetime
from itertools import islice
from typing import NamedTuple

from django.db.models import QuerySet

from django_leasequeue.conf import schedule_times
from django_leasequeue.conf.schedule_times import ScheduleTimes
from django_leasequeue.jobs.schedules import firing
from django_leasequeue.models import Schedule
from django_leasequeue.tasks import registry


class Line(NamedTuple):
    """A summary of one schedule, as yielded by lines().

    `state` is Schedule.state, times are in UTC, and `last_job` is a job id.
    `next_firing` is None while a problem prevents the schedule from creating jobs.
    """

    name: str
    task: str
    # For example, "*/10 * * * *" or "every 600 s".
    expression: str
    tz: str
    state: str
    next_firing: datetime | None
    last_tick: datetime | None
    last_job: int | None
    # The most recent scheduled time for which no job was created, and the reason.
    skipped_tick: datetime | None
    skipped_why: str
    problem: str


def lines(using: str) -> Iterator[Line]:
    """Yield a summary of each schedule, ordered by name."""
    rows: QuerySet[Schedule] = QuerySet(Schedule, using=using)
    for row in firing.annotate_read_time(rows.order_by("name")):
        upcoming = firing.get_next_run_time(row, row.read_at)
        has_skipped = firing.is_skip_reason(row.skipped_why)
        yield Line(
            name=row.name,
            task=row.task,
            expression=row.expression_text,
            tz=row.tz,
            state=row.state,
            next_firing=None if row.problem else upcoming,
            last_tick=row.last_tick,
            last_job=row.last_job,
            skipped_tick=row.skipped_tick if has_skipped else None,
            skipped_why=row.skipped_why if has_skipped else "",
            problem=row.problem,
        )


def get_task_label(schedule: Schedule) -> str:
    """Return the name of the schedule's task, or of the task that its relay task sends."""
    registry.find(schedule.task)  # Importing a relay task's module declares it.
    get_target = firing.relays.get(schedule.task)
    return (get_target and get_target(schedule)) or schedule.task


class Firing(NamedTuple):
    """An upcoming run of a schedule, as yielded by preview().

    `at` is its time in UTC, and `local` the same time in the schedule's zone.
    `clock_changes` is True if a DST change falls on that day.
    """

    at: datetime
    local: datetime
    clock_changes: bool


def preview(
    ticks: ScheduleTimes, zone: str, after: datetime, count: int
) -> Iterator[Firing]:
    """Yield a schedule's next `count` run times. Raise ValueError for an unknown time zone."""
    zone_info = schedule_times.get_time_zone(zone)
    for tick in islice(ticks.after(after), count):
        try:
            local = tick.astimezone(zone_info)
            changes = schedule_times.is_dst_change_day(tick, zone_info)
        except OverflowError:  # The time is past datetime.max.
            return
        yield Firing(tick, local, changes)
