"""Search the jobs for a text, and choose them by the time of their dispatch.

Both find jobs among millions by what an index, or the next rows of a list, can answer. The search
is the box above the list; the periods are the years, months, days and hours there.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from django.db.models import QuerySet
from django.utils import formats, timezone
from django.utils.text import capfirst

from django_leasequeue import clock, db
from django_leasequeue.admin import base
from django_leasequeue.admin.job_filters import (
    Range,
    SearchedRange,
    Wanted,
    by_index,
    finished,
    next_to,
    of_indexed,
    queues,
)
from django_leasequeue.db.bounded_reads import keys_by_trigrams
from django_leasequeue.dedup import MAX_LENGTH
from django_leasequeue.jobs import search
from django_leasequeue.models import Job
from django_leasequeue.states import FINAL

# --- Periods: when jobs were dispatched
#
# There is no index of the times. Ids rise with the time of the dispatch, so a period is a range of
# ids, which a few looks find.

# Each with how it is written in an address.
UNITS = {"year": "%Y", "month": "%Y-%m", "day": "%Y-%m-%d", "hour": "%Y-%m-%dT%H"}
_NAMES = list(UNITS)
# How long each may be, from whose start the next one is reached.
_LONGEST = {
    "year": timedelta(days=366),
    "month": timedelta(days=31),
    "day": timedelta(days=1),
    "hour": timedelta(hours=1),
}
# How far ids and times may be out of step: rows of one statement share its time, and
# statements overlap.
SLACK = timedelta(minutes=1)
# Years that an address may name: away from the calendar's ends, by hours and more.
EARLIEST, LATEST = 1970, 9999


@dataclass(frozen=True)
class Period:
    """A year, month, day or hour of the current time zone; `start` is naive."""

    start: datetime
    unit: str

    @classmethod
    def parse(cls, text: str) -> "Period":
        """Return the period that an address names; raises ValueError."""
        for unit, form in UNITS.items():
            try:
                period = cls(datetime.strptime(text, form), unit)  # noqa: DTZ007
            except ValueError:
                continue
            if str(period) == text and EARLIEST <= period.start.year < LATEST:
                return period
        raise ValueError(f"{text!r} is not a valid period.")

    def __str__(self) -> str:
        return self.start.strftime(UNITS[self.unit])

    @property
    def end(self) -> datetime:
        """When the next one begins."""
        return of(self.start + _LONGEST[self.unit], self.unit).start

    def bounds(self) -> tuple[datetime, datetime]:
        """Return the instants between which it lies, in UTC."""
        zone = timezone.get_current_timezone()
        start, end = (
            timezone.make_aware(one, zone).astimezone(UTC)
            for one in (self.start, self.end)
        )
        return start, end

    @property
    def title(self) -> str:
        """The name of the period, as part of the longer one."""
        if self.unit == "hour":
            return formats.time_format(self.start.time(), "TIME_FORMAT")
        if self.unit == "year":
            return f"{self.start.year}"
        form = "YEAR_MONTH_FORMAT" if self.unit == "month" else "MONTH_DAY_FORMAT"
        return capfirst(formats.date_format(self.start, form))

    @property
    def longer(self) -> "Period | None":
        """The period that it is a part of."""
        place = _NAMES.index(self.unit)
        return of(self.start, _NAMES[place - 1]) if place else None

    def parts(self, first: datetime, last: datetime) -> list["Period"]:
        """Return the next shorter ones in it between two local times; none of an hour."""
        if self.unit == "hour":
            return []
        return _between(
            max(first, self.start),
            min(last, self.end - timedelta(microseconds=1)),
            _NAMES[_NAMES.index(self.unit) + 1],
        )


def of(instant: datetime, unit: str) -> Period:
    """Return the period of this unit that a local time lies in."""
    start = instant.replace(minute=0, second=0, microsecond=0)
    if unit != "hour":
        start = start.replace(hour=0)
    if unit in ("month", "year"):
        start = start.replace(day=1)
    return Period(start.replace(month=1) if unit == "year" else start, unit)


def choices(
    period: Period | None, first: datetime, last: datetime
) -> tuple[Period | None, list[Period]]:
    """Return the period to go back to, and those to choose from; the last if there are none.

    `first`, `last`: local times between which there are jobs. As in Django's own date hierarchy, a
    period that all jobs have in common is passed over.
    """
    if period is None:
        found: list[Period] = []
        for unit in _NAMES:
            found = _between(first, last, unit)
            if len(found) > 1:
                break
        return None, found
    return period.longer, period.parts(first, last)


def _between(first: datetime, last: datetime, unit: str) -> list[Period]:
    found = []
    period = of(first, unit)
    # The calendar's last year has no end. Only a row made by hand can be of it.
    while period.start <= last and period.start.year < LATEST:
        found.append(period)
        period = Period(period.end, unit)
    return found


def range_of(jobs: QuerySet[Job], period: Period) -> tuple[int, int]:
    """Return ids (low, high): all jobs dispatched in the period are from `low` to below `high`."""
    start, end = period.bounds()
    (low, _), (_, high) = db.key_ranges(
        jobs, "created_at", [start - SLACK, end + SLACK]
    )
    return low, high


# --- The search box

# Seconds after which a search begins no further step.
SECONDS = 1.0
# Jobs that a search outside the list of jobs finds, as for an autocomplete field.
MOST_FOUND = 1_000
LARGEST_ID = 2**63 - 1


def whole(rows: QuerySet[Job], text: str, where: Range) -> SearchedRange:
    """Return the jobs whose id, dedup id or group is the text.

    However far from the list's begin they are: each by its index.
    """
    if not text.strip() or len(text) > MAX_LENGTH:
        return SearchedRange(where, [])
    ids = where.sorted(_called(rows, text, where))
    return of_indexed(where, ids, base.MOST)


def parts(
    rows: QuerySet[Job], wanted: search.Search, within: SearchedRange
) -> SearchedRange:
    """Search the rows step by step, until the time is up or a list is full.

    `within`: what the list's filters lead to. Returns the jobs found, as `sure`, and how far the
    search came.
    """
    deadline = clock.now() + SECONDS
    jobs, where = _jobs(rows), within.where
    keys = keys_by_trigrams(jobs.filter(wanted.condition), wanted.word, base.MOST)
    if keys is not None:
        within = SearchedRange(where, where.sorted(keys))
    candidates = rows.filter(wanted.condition)
    found, looked, last = set[int](), 0, None
    for step in _steps(jobs, within):
        found.update(wanted.confirm(rows, step.ids(candidates, search.STEP)))
        looked, last = looked + step.looked, step.last
        if len(found) > base.MOST or clock.now() >= deadline:
            break
    if last is not None and "\0" not in wanted.word:
        # If the text is the name of a task, an index has its finished jobs.
        of_task, _ = finished(
            jobs, sorted(FINAL), None, wanted.word, where.oldest_first
        )
        beyond = SearchedRange(where, where.sorted(of_task)[: base.MOST])
        found.update(wanted.confirm(rows, beyond.ids(candidates, base.MOST)))
    return SearchedRange(where, [], frozenset(found), last=last, looked=looked)


def _steps(jobs: QuerySet[Job], within: SearchedRange) -> Iterator[SearchedRange]:
    """Yield the jobs to search, some at a time: those that an index led to, else all."""
    rest = within.where
    if within.near is None:
        for start in range(0, len(within.indexed), search.STEP):
            ids = within.indexed[start : start + search.STEP]
            last = within.last if ids[-1] == within.indexed[-1] else ids[-1]
            yield SearchedRange(rest, ids, last=last, looked=len(ids))
        return
    while True:
        near, last = next_to(jobs, rest, search.STEP)
        yield SearchedRange(rest, [], near=near, last=last, looked=search.STEP)
        if last is None:
            return
        rest = (
            rest.within(low=last + 1) if rest.oldest_first else rest.within(high=last)
        )


def anywhere(rows: QuerySet[Job], text: str) -> QuerySet[Job]:
    """Return those of the rows that a search outside the list of jobs finds."""
    if not text.strip():
        return rows
    where = Range()
    ids = whole(rows, text, where).ids(rows, MOST_FOUND)
    if not ids:
        wanted = search.Search(text, in_arguments=False)
        ids = where.sorted(
            parts(rows, wanted, SearchedRange(where, [], near=where)).sure
        )
    return rows.filter(pk__in=ids[:MOST_FOUND])


def _jobs(rows: QuerySet[Job]) -> QuerySet[Job]:
    return Job._base_manager.using(rows.db).order_by()


def _called(rows: QuerySet[Job], text: str, where: Range) -> set[int]:
    """Return ids of jobs whose id, dedup id or group is the text."""
    jobs, word = _jobs(rows), text.strip()
    # One query for each: with an OR over all of them no database would use its indexes.
    found = set()
    # int() alone would also take a label such as "2024_01" for an id.
    if word.isdecimal() and 0 < int(word) <= LARGEST_ID:
        found.add(int(word))
    # The unique index begins with the queue.
    named = jobs.filter(queue__in=queues(jobs), dedup_id__in={text, word})
    found.update(named.values_list("pk", flat=True))
    [of_group] = by_index(jobs, Wanted(group=word), where)
    return found | of_group.ids
