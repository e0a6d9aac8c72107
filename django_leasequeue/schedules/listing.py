"""List the stored schedules, and preview the next firings of a schedule."""

from collections.abc import Iterator
from datetime import datetime
from itertools import islice
from typing import NamedTuple

from django.db.models import QuerySet

from django_leasequeue.models import Schedule
from django_leasequeue.schedules import cron, firing
from django_leasequeue.schedules.cron import Ticks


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
    # The last tick that created no job, and the reason.
    skipped_tick: datetime | None
    skipped_why: str
    problem: str


def lines(using: str) -> Iterator[Line]:
    """Yield a summary of each schedule, ordered by name."""
    rows: QuerySet[Schedule] = QuerySet(Schedule, using=using)
    for row in firing.with_read_time(rows.order_by("name")):
        upcoming = firing.next_tick(row, row.read_at)
        yield Line(
            name=row.name,
            task=row.task,
            expression=row.expression_text,
            tz=row.tz,
            state=row.state,
            next_firing=None if row.problem else upcoming,
            last_tick=row.last_tick,
            last_job=row.last_job,
            skipped_tick=row.skipped_tick,
            skipped_why=row.skipped_why,
            problem=row.problem,
        )


class Firing(NamedTuple):
    """An upcoming tick: its time in UTC and in the schedule's zone, and whether DST
    changes that day.
    """

    at: datetime
    local: datetime
    clock_changes: bool


def preview(ticks: Ticks, zone: str, after: datetime, count: int) -> Iterator[Firing]:
    """Yield the next `count` firings. Raises ValueError for an unknown time zone."""
    zone_info = cron.find_zone(zone)
    for tick in islice(ticks.after(after), count):
        try:
            local = tick.astimezone(zone_info)
            changes = cron.offset_changes_on_day(tick, zone_info)
        except OverflowError:  # Past datetime.max.
            return
        yield Firing(tick, local, changes)
