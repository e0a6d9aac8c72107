"""Count recent failures by queue and task, and finished jobs per minute for the charts.

Counting finished jobs on every chart request would scan a day's jobs: for a million
jobs, that takes 0.5 s on PostgreSQL and 4 s on MySQL. Instead, a worker counts each
minute once after it ends (record_minute_counts()), and the charts read the stored counts
(read_chart_history()).
"""

from collections import Counter, defaultdict
from collections.abc import Collection
from dataclasses import dataclass, fields
from datetime import datetime, timedelta
from typing import Any, cast

from django.db.models import Case, Count, QuerySet, When

from django_leasequeue import db
from django_leasequeue.fields import DATABASE_NOW
from django_leasequeue.jobs.causes import get_last_error
from django_leasequeue.models import Job, Tally
from django_leasequeue.states import FINAL, Status

# --- Failures

# Failures are counted per (queue, task) pair. These are the highest count per pair, and
# the maximum number of pairs.
MAX_FAILURE_COUNT = 1000
MAX_FAILING_TASKS = 1000
# A limit that is high enough to include all (queue, task) pairs.
_UNLIMITED_QUEUE_TASK_PAIRS = 2**31 - 1
# count_failed_jobs() queries this many (queue, task) pairs at a time, so that it can
# stop once it reaches its limit.
_QUEUE_TASK_PAIRS_PER_QUERY = 200
# The maximum number of (queue, task) pairs whose latest failure is reported.
MAX_LAST_FAILURES = 20


class AsDictMixin:
    """A mixin that adds as_dict() to the monitoring dataclasses."""

    __slots__ = ()

    def as_dict(self) -> dict[str, Any]:
        """Return the fields, except `pk`, as a JSON-serializable dict."""
        return {
            data_field.name: _to_json_value(getattr(self, data_field.name))
            for data_field in fields(cast(Any, self))
            if data_field.name != "pk"
        }


def _to_json_value(value: Any) -> Any:
    if isinstance(value, list):
        return [_to_json_value(item) for item in value]
    if isinstance(value, AsDictMixin):
        return value.as_dict()
    return value.isoformat() if isinstance(value, datetime) else value


@dataclass(frozen=True, slots=True)
class Failures(AsDictMixin):
    """The number of permanently failed jobs of one task in one queue.

    `count` is capped at 1,000, and `more` is whether there are more.
    """

    queue: str
    task: str
    count: int
    more: bool = False


def failures(using: str, window: float) -> list[Failures]:
    """Return the failure counts of the last `window` seconds, highest first.

    Only existing rows are counted, so jobs that RETENTION removes immediately are
    missing. Runs two queries, plus one for every 200 pairs of queue and task.
    """
    return read_failures(using, window)[0]


def read_failures(
    using: str, window: float, only: Collection[str] = ()
) -> tuple[list[Failures], bool]:
    """Return the recent failure counts by queue and task, and whether any tasks were skipped.

    `only` restricts the result to the given queues, with all their tasks. Otherwise
    only the first MAX_FAILING_TASKS (queue, task) pairs are checked.
    """
    return _count_failures_by_queue_and_task(
        using, _finished_within_filter(window), only
    )


def read_failures_between(
    using: str, since: datetime, until: datetime, only: Collection[str] = ()
) -> tuple[list[Failures], bool]:
    """Like read_failures(), but for the period from `since` to `until` (exclusive)."""
    time_filter = {"finished_at__gte": since, "finished_at__lt": until}
    return _count_failures_by_queue_and_task(using, time_filter, only)


def _finished_within_filter(window: float) -> dict[str, Any]:
    return {"finished_at__gt": db.DatabaseNow(-window)}


def _count_failures_by_queue_and_task(
    using: str, time_filter: dict[str, Any], only: Collection[str]
) -> tuple[list[Failures], bool]:
    pairs = _get_failed_queue_task_pairs(
        using, only, _UNLIMITED_QUEUE_TASK_PAIRS if only else MAX_FAILING_TASKS + 1
    )
    more = not only and len(pairs) > MAX_FAILING_TASKS
    if more:
        pairs = pairs[:MAX_FAILING_TASKS]
    counts = _query_failure_counts(using, pairs, time_filter, MAX_FAILURE_COUNT + 1)
    results = [
        Failures(*pair, min(count, MAX_FAILURE_COUNT), count > MAX_FAILURE_COUNT)
        for pair, count in zip(pairs, counts, strict=True)
        if count
    ]
    return sorted(results, key=lambda item: (-item.count, item.queue, item.task)), more


def count_failed_jobs(
    using: str, window: float, only: Collection[str], limit: int
) -> int:
    """Return the total number of jobs that failed in the last `window` seconds.

    `only` restricts the count to the given queues; () means all. Counting stops at
    `limit`, so a result of `limit` or more is a lower bound.
    """
    pairs, total = (
        _get_failed_queue_task_pairs(using, only, _UNLIMITED_QUEUE_TASK_PAIRS),
        0,
    )
    for start in range(0, len(pairs), _QUEUE_TASK_PAIRS_PER_QUERY):
        batch = pairs[start : start + _QUEUE_TASK_PAIRS_PER_QUERY]
        total += sum(
            _query_failure_counts(using, batch, _finished_within_filter(window), limit)
        )
        if total >= limit:
            break
    return total


def _get_failed_queue_task_pairs(
    using: str, only: Collection[str], limit: int
) -> list[tuple[str, str]]:
    pairs = db.get_finished_queue_task_pairs(
        Job._meta.db_table, Status.FAILED, limit, using
    )
    return [pair for pair in pairs if not only or pair[0] in only]


def _query_failure_counts(
    using: str, pairs: list[tuple[str, str]], time_filter: dict[str, Any], limit: int
) -> list[int]:
    filters = [
        {"status": Status.FAILED, "queue": queue, "task": task, **time_filter}
        for queue, task in pairs
    ]
    rows = Job.objects.using(using).order_by()
    return db.count_up_to_limit(rows, "leasequeue_finished", filters, limit)


@dataclass(frozen=True, slots=True)
class LastFailure(AsDictMixin):
    """The most recently failed job of a queue and task. `ago` is the seconds since it failed.

    `exception_class` is "" if the error is unknown. The error message is omitted,
    because it may contain arguments that not every user is allowed to see.
    """

    queue: str
    task: str
    job: int
    at: datetime
    ago: float
    exception_class: str


def read_last_failures(using: str, failure_counts: list[Failures]) -> list[LastFailure]:
    """Return the most recently failed job of each queue and task in `failure_counts`.

    Only the first MAX_LAST_FAILURES entries are used. The result is sorted newest
    first. Runs two queries.
    """
    rows = Job.objects.using(using).order_by()
    filters = [
        {"status": Status.FAILED, "queue": item.queue, "task": item.task}
        for item in failure_counts[:MAX_LAST_FAILURES]
    ]
    order = ("-finished_at", "-pk")
    newest = db.get_first_pks(rows, "leasequeue_finished", filters, 1, order)
    ids = [pk for keys in newest for pk in keys]
    failed = rows.filter(pk__in=ids, status=Status.FAILED).annotate(now=DATABASE_NOW)
    records: Any = failed.values_list(
        "queue", "task", "pk", "finished_at", "now", "errors"
    )
    results = []
    for queue, task, pk, at, now, errors in records:
        ago = max(0.0, (now - at).total_seconds())
        name = get_last_error(errors)["exception_class"]
        results.append(LastFailure(queue, task, pk, at, ago, name))
    return sorted(results, key=lambda item: (item.ago, -item.job))


# --- Charts: the last hour in 1-minute bars, and the last day in 15-minute bars

QUARTER_HOUR = timedelta(minutes=15)
HOUR_CHART_BARS, DAY_CHART_BARS = 60, 96
# Workers normally store the job counts for a minute within this time after it ends. If
# they take longer, the chart shows the missing minutes as a gap.
_MAX_COUNTING_DELAY = timedelta(minutes=3)


@dataclass(frozen=True, slots=True)
class Bar(AsDictMixin):
    """The job counts for one bar of a chart, whose period begins at `start`.

    `counted` is False if no worker has counted any minute of the period. `dispatched`
    is the number of jobs dispatched in it, or None if that count is missing for some
    minutes.
    """

    start: datetime
    counted: bool
    succeeded: int = 0
    failed: int = 0
    cancelled: int = 0
    dispatched: int | None = None

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable dict, which has counts only if `counted` is true."""
        values = AsDictMixin.as_dict(self)
        return values if values.pop("counted") else {"start": values["start"]}


@dataclass(frozen=True, slots=True)
class History(AsDictMixin):
    """The bars of the charts for the last hour and the last day, oldest first.

    `until` is the end of the last minute that workers have counted, or None.
    """

    until: datetime | None
    hour: list[Bar]
    day: list[Bar]


def read_chart_history(using: str) -> History:
    """Build the hour and day charts from at most about 1,500 Tally rows. Runs two queries."""
    now = db.database_now(using)
    rows: QuerySet[Tally] = QuerySet(Tally, using=using)
    recent = rows.filter(
        minute__gte=now - _MINUTE_COUNTS_RETENTION, minute__lt=now
    ).order_by("minute")
    records = list(
        recent.values_list("minute", "succeeded", "failed", "cancelled", "dispatched")
    )
    until = records[-1][0] + MINUTE if records else None
    end = floor_to_minute(now)
    if until is not None and end - until <= _MAX_COUNTING_DELAY:
        end = until
    last_quarter = end - (end - datetime.min.replace(tzinfo=end.tzinfo)) % QUARTER_HOUR
    if last_quarter == end:
        last_quarter -= QUARTER_HOUR
    return History(
        until=until,
        hour=_build_chart_bars(
            records, end - HOUR_CHART_BARS * MINUTE, MINUTE, HOUR_CHART_BARS
        ),
        day=_build_chart_bars(
            records,
            last_quarter - (DAY_CHART_BARS - 1) * QUARTER_HOUR,
            QUARTER_HOUR,
            DAY_CHART_BARS,
        ),
    )


def _build_chart_bars(
    records: list[tuple[datetime, int, int, int, int | None]],
    start: datetime,
    step: timedelta,
    count: int,
) -> list[Bar]:
    sums: dict[int, list[Any]] = {}
    for minute, *numbers in records:
        bar_index = (minute - start) // step
        subtotal = sums.setdefault(bar_index, [0, 0, 0, 0])
        sums[bar_index] = [
            None if a is None or b is None else a + b
            for a, b in zip(subtotal, numbers, strict=True)
        ]
    return [
        Bar(start + n * step, n in sums, *sums.get(n, (0, 0, 0))) for n in range(count)
    ]


# --- Storing the job counts of each minute in Tally rows

MINUTE = timedelta(minutes=1)
# Wait this long after a minute ends before counting it, so that writes in progress can commit.
_COMMIT_GRACE_PERIOD = timedelta(seconds=10)
# These limit the work of one record_minute_counts() call: the number of recent minutes
# to count, the (queue, task) pairs per status, and the total number of index lookups.
_MAX_MINUTES_TO_COUNT, _MAX_TASKS_PER_STATUS, _MAX_INDEX_LOOKUPS = 60, 1000, 1000
# The cap on the count of one queue and task in one minute.
_MAX_COUNT_PER_MINUTE = 10_000_000
# The maximum number of jobs to scan when counting dispatches. Beyond it, the count is left NULL.
_MAX_DISPATCHES_SCANNED = 500_000
# Tally rows are kept for a day, plus a margin because the day chart may start slightly earlier.
_MINUTE_COUNTS_RETENTION = timedelta(hours=25)


def record_minute_counts(jobs: QuerySet[Job], tallies: QuerySet[Tally]) -> int:
    """Count the jobs of each past minute that has no Tally row, and return the number of minutes.

    Only the last hour is considered. If older minutes are missing, no worker was
    running, so hardly any jobs finished then. Concurrent calls are safe: they compute
    the same counts, and the first inserted row wins.
    """
    now = db.database_now(jobs.db)
    minutes = _get_uncounted_minutes(tallies, now)
    if not minutes:
        return 0
    status_keys = [
        (status, queue, task)
        for status in sorted(FINAL)
        for queue, task in db.get_finished_queue_task_pairs(
            jobs.model._meta.db_table, status, _MAX_TASKS_PER_STATUS, jobs.db
        )
    ]
    minutes = minutes[-max(1, _MAX_INDEX_LOOKUPS // max(1, len(status_keys))) :]
    counts = _count_finished_jobs_per_minute(jobs, status_keys, minutes)
    arrivals = _count_dispatches_per_minute(jobs, minutes)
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
    tallies.filter(minute__lt=now - _MINUTE_COUNTS_RETENTION).delete()
    return len(minutes)


def floor_to_minute(value: datetime) -> datetime:
    """Round a datetime down to the start of its minute."""
    return value.replace(second=0, microsecond=0)


def _get_uncounted_minutes(tallies: QuerySet[Tally], now: datetime) -> list[datetime]:
    """Return the start times of the minutes that still need counting, oldest first."""
    end = floor_to_minute(now - _COMMIT_GRACE_PERIOD)
    start = end - _MAX_MINUTES_TO_COUNT * MINUTE
    # Ignore rows for future minutes, written while the server's clock was ahead.
    # Otherwise nothing would be counted until that time is reached.
    counted = tallies.filter(minute__lt=end).order_by("-minute")
    last = counted.values_list("minute", flat=True).first()
    if last is not None:
        start = max(start, last + MINUTE)
    return [start + n * MINUTE for n in range(max(0, (end - start) // MINUTE))]


def _count_finished_jobs_per_minute(
    jobs: QuerySet[Job],
    status_keys: list[tuple[Status, str, str]],
    minutes: list[datetime],
) -> dict[datetime, Counter[Status]]:
    lookups = [(minute, key) for minute in minutes for key in status_keys]
    filters = [
        {
            "status": status,
            "queue": queue,
            "task": task,
            "finished_at__gte": minute,
            "finished_at__lt": minute + MINUTE,
        }
        for minute, (status, queue, task) in lookups
    ]
    numbers = db.count_up_to_limit(
        jobs.order_by(), "leasequeue_finished", filters, _MAX_COUNT_PER_MINUTE
    )
    counts: dict[datetime, Counter[Status]] = defaultdict(Counter)
    for (minute, (status, _, _)), number in zip(lookups, numbers, strict=True):
        counts[minute][status] += number
    return counts


def _count_dispatches_per_minute(
    jobs: QuerySet[Job], minutes: list[datetime]
) -> dict[datetime, int]:
    """Return how many jobs were dispatched in each of these consecutive minutes.

    `created_at` has no index, but ids increase with it, so only the newest range of ids
    is read.
    """
    start = minutes[0]
    # Allow a margin, because the ids of concurrent dispatches aren't strictly in
    # `created_at` order.
    before = start - _COMMIT_GRACE_PERIOD
    newest = jobs.order_by("-pk").values_list("pk", "created_at").first()
    if newest is None or newest[1] < before:
        return dict.fromkeys(minutes, 0)
    [(low, _)] = db.find_pk_ranges_for_times(jobs, "created_at", [before])
    if newest[0] - low >= _MAX_DISPATCHES_SCANNED:
        return {}
    whens = [When(created_at__lt=at + MINUTE, then=n) for n, at in enumerate(minutes)]
    new = jobs.filter(pk__range=(low, newest[0]), created_at__gte=start).order_by()
    by_minute = new.annotate(number=Case(*whens)).values_list("number")
    counts = dict(db.force_index(by_minute).annotate(count=Count("pk")))
    return {minute: counts.get(n, 0) for n, minute in enumerate(minutes)}
