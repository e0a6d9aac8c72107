"""Decide which rows of the job table a filtered list reads.

No list scans the whole table. It uses an index that leads to the matching jobs, or else searches
only the rows next to its starting point: see reach().
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, NamedTuple, TypeVar

from django.contrib.admin.options import IncorrectLookupParameters
from django.db.models import QuerySet
from django.utils import timezone

from django_leasequeue import db
from django_leasequeue.admin import base
from django_leasequeue.db.bounded_reads import distinct
from django_leasequeue.jobs.obstacles import (
    State,
    in_state,
)
from django_leasequeue.models import GroupWait, Job
from django_leasequeue.parsing import parse_time
from django_leasequeue.states import FINAL, Blocked, Status


class InvalidTime(IncorrectLookupParameters):
    """A time in the URL can't be read. The message is for the user."""


def instant(text: str) -> datetime:
    """Return the ISO instant of an address. Without an offset it is in the current time zone."""
    try:
        return timezone.localtime(parse_time(text).astimezone(UTC))
    except ValueError as error:
        raise InvalidTime(str(error)) from error
    except OverflowError as error:
        raise InvalidTime(f"{text!r} is not a valid time.") from error


# Jobs that a list looks at where no index leads to those it wants: half a second on the
# slowest of the databases, whatever the table holds.
NEXT = 50_000
# Entries of an index that are read for one list, of finished and of waiting jobs each.
ENTRIES = 20_000
# Pairs of queue and task whose finished jobs are found by the index; and queues that are
# named in filters and searches.
MOST_KINDS, MOST_QUEUES = 200, 200
# What the rows of a queryset are made into.
Item = TypeVar("Item")


class Wanted(NamedTuple):
    """What a list is filtered by, of the columns that lead an index; None is any."""

    status: str | None = None
    queue: str | None = None
    task: str | None = None
    group: str | None = None
    schedule: str | None = None
    state: str | None = None
    ended_since: str | None = None
    ended_until: str | None = None


class Range(NamedTuple):
    """Where in the table a list may look: ids from `low` to below `high`; None is no bound.

    `oldest_first`: whether it begins at `low`.
    """

    low: int | None = None
    high: int | None = None
    oldest_first: bool = False

    def of(self, jobs: QuerySet[Job, Item]) -> QuerySet[Job, Item]:
        """Return those of the jobs that are in the range."""
        if self.low is not None:
            jobs = jobs.filter(pk__gte=self.low)
        return jobs if self.high is None else jobs.filter(pk__lt=self.high)

    def has(self, pk: int) -> bool:
        """Whether a job is in it."""
        return (self.low or 0) <= pk and (self.high is None or pk < self.high)

    def within(self, low: int | None = None, high: int | None = None) -> "Range":
        """Return the part of the range that is within these bounds, too."""
        lows = [one for one in (self.low, low) if one is not None]
        highs = [one for one in (self.high, high) if one is not None]
        return self._replace(low=max(lows, default=None), high=min(highs, default=None))

    def sorted(self, ids: Iterable[int]) -> list[int]:
        """Return those of the ids that are in the range, in the list's order."""
        return sorted(filter(self.has, ids), reverse=not self.oldest_first)

    @property
    def order(self) -> str:
        """The list's order."""
        return "pk" if self.oldest_first else "-pk"


@dataclass(frozen=True)
class SearchedRange:
    """Which jobs a list has looked at: those that an index led to, and those next to its begin.

    `sure`: ids of jobs that belong to the list, as the index says. `indexed`: ids of others that
    may, in the list's order. `near`: the range next to the list's begin, None if the index led to
    all. `looked`: at how many jobs at most; `last`: the last of them, None if there are no more.
    """

    where: Range
    indexed: list[int]
    sure: frozenset[int] = frozenset()
    near: Range | None = None
    last: int | None = None
    looked: int = 0

    def ids(self, rows: QuerySet[Job], most: int) -> list[int]:
        """Return the ids of those of `rows` that are among these jobs, in the list's order.

        Where there are more than `most`, one more.
        """
        found: set[int] = set()
        ids = rows.order_by(self.where.order).values_list("pk", flat=True)
        if self.near is not None:
            found.update(self.near.of(db.force_index(ids))[: most + 1])
        if len(found) <= most:
            found.update(self.sure)
            if self.indexed:
                found.update(ids.filter(pk__in=self.indexed))
        return self.where.sorted(found)[: most + 1]


def reach(
    jobs: QuerySet[Job], wanted: Wanted, where: Range, has_no_other: bool
) -> SearchedRange:
    """Return how far a list looks that is filtered by `wanted`.

    `has_no_other`: whether it is filtered by nothing else, so that all jobs that the index leads to
    belong to it.
    """
    parts = by_index(jobs, wanted, where)
    sure, indexed = set[int](), set[int]()
    for part in parts:
        (sure if part.is_sure and has_no_other else indexed).update(part.ids)
    ids = where.sorted(indexed)
    if all(part.is_whole for part in parts):
        return of_indexed(where, ids, base.MOST, frozenset(sure))
    near, last = next_to(jobs, where, NEXT)
    return SearchedRange(where, ids[: base.MOST], frozenset(sure), near, last, NEXT)


def of_indexed(
    where: Range, ids: list[int], count: int, sure: frozenset[int] = frozenset()
) -> SearchedRange:
    """Return how far a list looks that looks at the first `count` of these ids and no others."""
    last = ids[count - 1] if len(ids) > count else None
    return SearchedRange(where, ids[:count], sure, last=last, looked=count)


def next_to(jobs: QuerySet[Job], where: Range, count: int) -> tuple[Range, int | None]:
    """Return the first `count` jobs of a range, and the last of them; None if these are all."""
    bounded = where.of(jobs).order_by(where.order).values_list("pk", flat=True)
    ends = list(db.force_index(bounded)[count - 1 : count + 1])
    if len(ends) < 2:
        return where, None
    last = ends[0]
    if where.oldest_first:
        return where.within(high=last + 1), last
    return where.within(low=last), last


class Indexed(NamedTuple):
    """The ids of jobs that an index led to.

    `is_sure`: whether all of them are wanted, or only may be; `is_whole`: whether these are all to
    which the index leads.
    """

    ids: set[int]
    is_sure: bool
    is_whole: bool


def by_index(jobs: QuerySet[Job], wanted: Wanted, where: Range) -> list[Indexed]:
    """Return what the indexes lead to of the jobs that are wanted.

    A fixed number of statements.
    """
    if wanted.group is not None:
        # In the list's own order, so that the first are right whatever there is beyond.
        [of_group] = db.first_keys(
            where.of(jobs),
            "leasequeue_group",
            [{"group": wanted.group}],
            base.MOST + 1,
            [where.order],
        )
        return [Indexed({*of_group}, wanted == Wanted(group=wanted.group), True)]
    if wanted.schedule is not None:
        ticks = jobs.filter(schedule=wanted.schedule)
        ticks = ticks.order_by("tick" if where.oldest_first else "-tick")
        ticks = db.force_index(ticks, "leasequeue_tick")
        made = {*ticks.values_list("pk", flat=True)[: base.MOST + 1]}
        is_sure = wanted == Wanted(schedule=wanted.schedule)
        return [Indexed(made, is_sure, len(made) <= base.MOST)]
    if wanted == Wanted():
        return [Indexed(set(), False, False)]
    return [*_by_status(jobs, wanted, where)]


def queues(jobs: QuerySet[Job]) -> list[str]:
    """Return the names of the queues that have jobs of any status, at most MOST_QUEUES."""
    return distinct(jobs.model._meta.db_table, "queue", MOST_QUEUES, jobs.db)


def _by_status(jobs: QuerySet[Job], wanted: Wanted, where: Range) -> Iterator[Indexed]:
    statuses = list(Status) if wanted.status is None else [wanted.status]
    if wanted.state is not None:
        statuses = [one for one in statuses if one == Status.PENDING]
    if wanted.ended_since or wanted.ended_until:
        statuses = [one for one in statuses if one in FINAL]
    if wanted.ended_since:
        jobs = jobs.filter(finished_at__gte=instant(wanted.ended_since))
    if wanted.ended_until:
        jobs = jobs.filter(finished_at__lt=instant(wanted.ended_until))
    final = sorted(FINAL.intersection(statuses))
    of_any = wanted.task is None and wanted.queue is None
    if final:
        found, is_whole = finished(
            jobs, final, wanted.queue, wanted.task, where.oldest_first
        )
        yield Indexed(found, True, is_whole)
    if Status.RUNNING in statuses:
        found, is_whole = _through(jobs, "leasequeue_lease", [{}], base.MOST)
        yield Indexed(found, of_any, is_whole)
    if Status.PENDING in statuses:
        yield from _pending(jobs, wanted)


def _pending(jobs: QuerySet[Job], wanted: Wanted) -> Iterator[Indexed]:
    of_any_task = wanted.task is None
    of_any = of_any_task and wanted.queue is None
    of_state = jobs if wanted.state is None else jobs.filter(in_state(wanted.state))
    limited = of_state.filter(
        status=Status.PENDING,
        limits__isnull=False,
        blocked__in=(Blocked.NO_BUT_LIMITED, Blocked.AWAITS_TURN),
    )
    # MySQL has limited jobs in the claim index; the others have an index of them.
    limited = db.force_index(limited, "leasequeue_claim")
    found = {*limited.values_list("pk", flat=True)[: base.MOST + 1]}
    yield Indexed(found, of_any, len(found) <= base.MOST)
    if wanted.state != State.BLOCKED:
        names = queues(jobs) if wanted.queue is None else [wanted.queue]
        lanes = [{"suspect": one, "queue": name} for name in names for one in (0, 1)]
        found, is_whole = _through(of_state, "leasequeue_claim", lanes, ENTRIES)
        yield Indexed(found, of_any_task, is_whole and len(names) < MOST_QUEUES)
    if wanted.state in (None, State.BLOCKED):
        found, is_whole = _through(jobs, "leasequeue_awaits_slot", [{}], base.MOST)
        yield Indexed(found, of_any, is_whole)
        waits = GroupWait.objects.using(jobs.db).order_by()
        found = {*waits.values_list("job_id", flat=True)[: base.MOST + 1]}
        yield Indexed(found, False, len(found) <= base.MOST)


def finished(
    jobs: QuerySet[Job],
    statuses: Sequence[str],
    queue: str | None,
    task: str | None,
    oldest_first: bool = False,
) -> tuple[set[int], bool]:
    """Return ids of jobs that ended with one of these statuses, and whether these are all.

    Of each queue and task, those that ended last.
    """
    kinds = []
    table = jobs.model._meta.db_table
    for status in statuses:
        pairs = db.finished_kinds(table, Status(status), MOST_KINDS + 1, jobs.db)
        if len(pairs) > MOST_KINDS:
            return set(), False
        kinds += [
            {"status": status, "queue": its_queue, "task": its_task}
            for its_queue, its_task in pairs
            if queue in (None, its_queue) and task in (None, its_task)
        ]
    order = ["finished_at", "pk"] if oldest_first else ["-finished_at", "-pk"]
    return _through(jobs, "leasequeue_finished", kinds, ENTRIES, order)


def _through(
    jobs: QuerySet[Job],
    index: str,
    wheres: Sequence[dict[str, Any]],
    entries: int,
    order: Sequence[str] = (),
) -> tuple[set[int], bool]:
    if not wheres:
        return set(), True
    limit = max(entries // len(wheres), 1)
    parts = db.first_keys(jobs, index, wheres, limit + 1, order)
    return {pk for part in parts for pk in part}, max(map(len, parts)) <= limit
