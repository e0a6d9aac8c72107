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
    """One schedule in a list. `state`: see Schedule.state; times in UTC; `last_job`: an id.

    `next_firing`: None while a problem keeps it from making jobs.
    """

    name: str
    task: str
    # As in "*/10 * * * *" or "every 600 s".
    expression: str
    tz: str
    state: str
    next_firing: datetime | None
    last_tick: datetime | None
    last_job: int | None
    # The last tick that made no job, and why.
    skipped_tick: datetime | None
    skipped_why: str
    problem: str


def lines(using: str) -> Iterator[Line]:
    """Yield a line of each schedule, by name."""
    rows: QuerySet[Schedule] = QuerySet(Schedule, using=using)
    for row in firing.read(rows.order_by("name")):
        coming = firing.next_tick(row, row.read_at)
        yield Line(
            name=row.name,
            task=row.task,
            expression=row.expression_text,
            tz=row.tz,
            state=row.state,
            next_firing=None if row.problem else coming,
            last_tick=row.last_tick,
            last_job=row.last_job,
            skipped_tick=row.skipped_tick,
            skipped_why=row.skipped_why,
            problem=row.problem,
        )


class Firing(NamedTuple):
    """A tick to come: in UTC, in the schedule's zone, and whether its clock changes that day."""

    at: datetime
    local: datetime
    clock_changes: bool


def preview(ticks: Ticks, zone: str, after: datetime, count: int) -> Iterator[Firing]:
    """Yield the next `count` firings. Raises ValueError for a zone that is not known."""
    found = cron.find_zone(zone)
    for tick in islice(ticks.after(after), count):
        try:
            local = tick.astimezone(found)
            changes = cron.changes_that_day(tick, found)
        except OverflowError:  # the end of the calendar
            return
        yield Firing(tick, local, changes)
