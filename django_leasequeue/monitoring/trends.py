"""Count what failed lately by queue and task, and what ended in each minute of the last day.

A chart that counted ended jobs itself would read a day's jobs for each look: a million take
PostgreSQL half a second, and MySQL four. So a worker counts each minute once, when it is over
(`tally`), and the charts read these counts (`history`).
"""

from collections import Counter, defaultdict
from collections.abc import Collection
from dataclasses import dataclass, fields
from datetime import datetime, timedelta
from typing import Any, cast

from django.db.models import Case, Count, QuerySet, When

from django_leasequeue import db
from django_leasequeue.fields import NOW
from django_leasequeue.jobs.causes import last_error
from django_leasequeue.models import Job, Tally
from django_leasequeue.states import FINAL, Status

# --- Failures

# Failures that are counted of each queue and task, and such pairs that are looked at.
MOST_COUNTED = 1000
MOST_KINDS = 1000
# More than there are.
_ALL_KINDS = 2**31 - 1
# Such pairs in one statement of a count that may end early.
_PART = 200
# Pairs of which the newest failure is told.
MOST_LAST = 20


class AsDict:
    """Base of figures that programs read, too."""

    __slots__ = ()

    def as_dict(self) -> dict[str, Any]:
        """Return it as values of JSON."""
        return {
            one.name: _plain(getattr(self, one.name))
            for one in fields(cast(Any, self))
            if one.name != "pk"
        }


def _plain(value: Any) -> Any:
    if isinstance(value, list):
        return [_plain(one) for one in value]
    if isinstance(value, AsDict):
        return value.as_dict()
    return value.isoformat() if isinstance(value, datetime) else value


@dataclass(frozen=True, slots=True)
class Failures(AsDict):
    """The permanently failed jobs of one task in one queue, counted up to MOST_COUNTED.

    `more`: whether there are more.
    """

    queue: str
    task: str
    count: int
    more: bool = False


def failures(using: str, window: float) -> list[Failures]:
    """Return what failed in the last `window` seconds, most failures first.

    Counts existing rows, so jobs that RETENTION removes at once are not counted. Two
    statements, and one more for every 200 pairs of queue and task.
    """
    return look_at_failures(using, window)[0]


def look_at_failures(
    using: str, window: float, only: Collection[str] = ()
) -> tuple[list[Failures], bool]:
    """Return what failures() does, and whether some pairs of queue and task were not looked at.

    `only`: of these queues alone, and of them all pairs; () is the first MOST_KINDS.
    """
    return _failures_by_kind(using, _within(window), only)


def failures_between(
    using: str, since: datetime, until: datetime, only: Collection[str] = ()
) -> tuple[list[Failures], bool]:
    """Return what look_at_failures() does, of the time from `since` to before `until`."""
    ended = {"finished_at__gte": since, "finished_at__lt": until}
    return _failures_by_kind(using, ended, only)


def _within(window: float) -> dict[str, Any]:
    return {"finished_at__gt": db.DatabaseNow(-window)}


def _failures_by_kind(
    using: str, ended: dict[str, Any], only: Collection[str]
) -> tuple[list[Failures], bool]:
    kinds = _kinds(using, only, _ALL_KINDS if only else MOST_KINDS + 1)
    more = not only and len(kinds) > MOST_KINDS
    if more:
        kinds = kinds[:MOST_KINDS]
    counts = _failures_of(using, kinds, ended, MOST_COUNTED + 1)
    found = [
        Failures(*kind, min(count, MOST_COUNTED), count > MOST_COUNTED)
        for kind, count in zip(kinds, counts, strict=True)
        if count
    ]
    return sorted(found, key=lambda one: (-one.count, one.queue, one.task)), more


def count_failed(using: str, window: float, only: Collection[str], most: int) -> int:
    """Return how many jobs failed in the last `window` seconds, of whichever task.

    `only`: in these queues alone; () is all. From `most` on there may be more.
    """
    kinds, total = _kinds(using, only, _ALL_KINDS), 0
    for start in range(0, len(kinds), _PART):
        part = kinds[start : start + _PART]
        total += sum(_failures_of(using, part, _within(window), most))
        if total >= most:
            break
    return total


def _kinds(using: str, only: Collection[str], limit: int) -> list[tuple[str, str]]:
    kinds = db.finished_kinds(Job._meta.db_table, Status.FAILED, limit, using)
    return [kind for kind in kinds if not only or kind[0] in only]


def _failures_of(
    using: str, kinds: list[tuple[str, str]], ended: dict[str, Any], most: int
) -> list[int]:
    wheres = [
        {"status": Status.FAILED, "queue": queue, "task": task, **ended}
        for queue, task in kinds
    ]
    rows = Job.objects.using(using).order_by()
    return db.bounded_counts(rows, "leasequeue_finished", wheres, most)


@dataclass(frozen=True, slots=True)
class LastFailure(AsDict):
    """The newest job of a queue and task that failed; `ago`: seconds since then.

    `exception_class`: "" if nothing is known of the error. Its message is left out: it may
    quote arguments, which not every user may see.
    """

    queue: str
    task: str
    job: int
    at: datetime
    ago: float
    exception_class: str


def last_failures(using: str, kinds: list[Failures]) -> list[LastFailure]:
    """Return the newest failure of each of the first MOST_LAST of these, the newest first.

    Two statements.
    """
    rows = Job.objects.using(using).order_by()
    wheres = [
        {"status": Status.FAILED, "queue": one.queue, "task": one.task}
        for one in kinds[:MOST_LAST]
    ]
    order = ("-finished_at", "-pk")
    newest = db.first_keys(rows, "leasequeue_finished", wheres, 1, order)
    ids = [pk for keys in newest for pk in keys]
    failed = rows.filter(pk__in=ids, status=Status.FAILED).annotate(now=NOW)
    read: Any = failed.values_list(
        "queue", "task", "pk", "finished_at", "now", "errors"
    )
    found = []
    for queue, task, pk, at, now, errors in read:
        ago = max(0.0, (now - at).total_seconds())
        name = last_error(errors)["exception_class"]
        found.append(LastFailure(queue, task, pk, at, ago, name))
    return sorted(found, key=lambda one: (one.ago, -one.job))


# --- Charts: the last hour by minutes, and the last day by quarters of an hour

QUARTER = timedelta(minutes=15)
MINUTES, QUARTERS = 60, 96
# Within so long a worker has counted a minute. If none has, the chart shows a gap.
_PATIENCE = timedelta(minutes=3)


@dataclass(frozen=True, slots=True)
class Bar(AsDict):
    """The jobs that ended in one bar of a chart, from `start` on.

    `counted`: False if no worker has counted any of that time. `dispatched`: the jobs that
    arrived in it; None if they were not counted for all its minutes.
    """

    start: datetime
    counted: bool
    succeeded: int = 0
    failed: int = 0
    cancelled: int = 0
    dispatched: int | None = None

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable dict, which has counts only if `counted` is true."""
        values = AsDict.as_dict(self)
        return values if values.pop("counted") else {"start": values["start"]}


@dataclass(frozen=True, slots=True)
class History(AsDict):
    """The bars of a chart, oldest first. `until`: the end of the counted period, or None."""

    until: datetime | None
    hour: list[Bar]
    day: list[Bar]


def history(using: str) -> History:
    """Read the tallies, some 1,500 narrow rows at the most. Two statements."""
    now = db.database_now(using)
    rows: QuerySet[Tally] = QuerySet(Tally, using=using)
    lasting = rows.filter(minute__gte=now - _RETENTION, minute__lt=now).order_by(
        "minute"
    )
    read = list(
        lasting.values_list("minute", "succeeded", "failed", "cancelled", "dispatched")
    )
    until = read[-1][0] + MINUTE if read else None
    end = whole_minute(now)
    if until is not None and end - until <= _PATIENCE:
        end = until
    last_quarter = end - (end - datetime.min.replace(tzinfo=end.tzinfo)) % QUARTER
    if last_quarter == end:
        last_quarter -= QUARTER
    return History(
        until=until,
        hour=_bars(read, end - MINUTES * MINUTE, MINUTE, MINUTES),
        day=_bars(read, last_quarter - (QUARTERS - 1) * QUARTER, QUARTER, QUARTERS),
    )


def _bars(
    read: list[tuple[datetime, int, int, int, int | None]],
    start: datetime,
    step: timedelta,
    count: int,
) -> list[Bar]:
    sums: dict[int, list[Any]] = {}
    for minute, *numbers in read:
        number = (minute - start) // step
        known = sums.setdefault(number, [0, 0, 0, 0])
        sums[number] = [
            None if a is None or b is None else a + b
            for a, b in zip(known, numbers, strict=True)
        ]
    return [
        Bar(start + n * step, n in sums, *sums.get(n, (0, 0, 0))) for n in range(count)
    ]


# --- The tally: what workers count

MINUTE = timedelta(minutes=1)
# How long a write of one of a minute's jobs may be under way when it is over.
_GRACE = timedelta(seconds=10)
# Minutes that are counted at once, the newest; each for so many pairs of queue and task, at
# so many looks into the index in all.
_MOST_MINUTES, _MOST_KINDS, _MOST_LOOKS = 60, 1000, 1000
# More of one queue and task in one minute are not counted.
_MOST_COUNTED = 10_000_000
# Jobs that are read at once to count arrivals. If there are more, their number stays unknown.
_MOST_ARRIVALS = 500_000
# How long a minute's row is kept: a day, and what a chart may begin before it.
_RETENTION = timedelta(hours=25)


def tally(jobs: QuerySet[Job], tallies: QuerySet[Tally]) -> int:
    """Count the minutes that are over and not counted yet; return how many these were.

    Of the last hour only: if older ones are not counted, no worker was running, so that hardly any
    job ended then. Several workers may do it at once: all count the same, and the first row stays.
    """
    now = db.database_now(jobs.db)
    minutes = _to_count(tallies, now)
    if not minutes:
        return 0
    kinds = [
        (status, queue, task)
        for status in sorted(FINAL)
        for queue, task in db.finished_kinds(
            jobs.model._meta.db_table, status, _MOST_KINDS, jobs.db
        )
    ]
    minutes = minutes[-max(1, _MOST_LOOKS // max(1, len(kinds))) :]
    counts = _count_minutes(jobs, kinds, minutes)
    arrivals = _count_arrivals(jobs, minutes)
    tallies.bulk_create(
        [
            tallies.model(
                minute=minute,
                succeeded=counts[minute][Status.SUCCEEDED],
                failed=counts[minute][Status.FAILED],
                cancelled=counts[minute][Status.CANCELLED],
                dispatched=arrivals.get(minute),
            )
            for minute in minutes
        ],
        ignore_conflicts=True,
    )
    tallies.filter(minute__lt=now - _RETENTION).delete()
    return len(minutes)


def whole_minute(instant: datetime) -> datetime:
    """Return when the minute of an instant began."""
    return instant.replace(second=0, microsecond=0)


def _to_count(tallies: QuerySet[Tally], now: datetime) -> list[datetime]:
    """Return the minutes that are to be counted, by when they began, oldest first."""
    end = whole_minute(now - _GRACE)
    start = end - _MOST_MINUTES * MINUTE
    # A row of the future, from when the server's clock was ahead, must not stop the count.
    counted = tallies.filter(minute__lt=end).order_by("-minute")
    last = counted.values_list("minute", flat=True).first()
    if last is not None:
        start = max(start, last + MINUTE)
    return [start + n * MINUTE for n in range(max(0, (end - start) // MINUTE))]


def _count_minutes(
    jobs: QuerySet[Job], kinds: list[tuple[Status, str, str]], minutes: list[datetime]
) -> dict[datetime, Counter[Status]]:
    asked = [(minute, kind) for minute in minutes for kind in kinds]
    wheres = [
        {
            "status": status,
            "queue": queue,
            "task": task,
            "finished_at__gte": minute,
            "finished_at__lt": minute + MINUTE,
        }
        for minute, (status, queue, task) in asked
    ]
    numbers = db.bounded_counts(
        jobs.order_by(), "leasequeue_finished", wheres, _MOST_COUNTED
    )
    counts: dict[datetime, Counter[Status]] = defaultdict(Counter)
    for (minute, (status, _, _)), number in zip(asked, numbers, strict=True):
        counts[minute][status] += number
    return counts


def _count_arrivals(
    jobs: QuerySet[Job], minutes: list[datetime]
) -> dict[datetime, int]:
    """Return how many jobs were dispatched in each of these consecutive minutes.

    `created_at` has no index, but ids rise with it. So only the newest jobs are read.
    """
    start = minutes[0]
    # Ids of concurrent dispatches are not quite in the order of their times.
    before = start - _GRACE
    newest = jobs.order_by("-pk").values_list("pk", "created_at").first()
    if newest is None or newest[1] < before:
        return dict.fromkeys(minutes, 0)
    [(low, _)] = db.key_ranges(jobs, "created_at", [before])
    if newest[0] - low >= _MOST_ARRIVALS:
        return {}
    whens = [When(created_at__lt=at + MINUTE, then=n) for n, at in enumerate(minutes)]
    new = jobs.filter(pk__range=(low, newest[0]), created_at__gte=start).order_by()
    by_minute = new.annotate(number=Case(*whens)).values_list("number")
    counts = dict(db.force_index(by_minute).annotate(count=Count("pk")))
    return {minute: counts.get(n, 0) for n, minute in enumerate(minutes)}
