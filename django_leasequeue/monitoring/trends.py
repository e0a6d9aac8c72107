"""Count finished jobs per minute for the charts of the last hour and the last day.

Counting finished jobs on every chart request would scan a day's jobs: for a million
jobs, that takes 0.5 s on PostgreSQL and 4 s on MySQL. Instead, a worker counts each
minute once after it ends (record_minute_counts()), and the charts read the stored counts
(read_chart_history()).

The counts in runs/ can't replace these. They count runs, in periods of ten minutes or more,
and so lack the dispatches and the jobs that end without a run, as by a cancel.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from django.db.models import Case, Count, QuerySet, When

from django_leasequeue import db
from django_leasequeue.models import Job, Tally
from django_leasequeue.monitoring.as_dict import AsDictMixin
from django_leasequeue.states import FINAL, Status

# The last hour is shown in 1-minute bars, and the last day in 15-minute bars.
QUARTER_HOUR = timedelta(minutes=15)
HOUR_CHART_BARS, DAY_CHART_BARS = 60, 96
# Workers normally store the job counts for a minute within this time after it ends. If
# they take longer, the chart shows the missing minutes as a gap.
_MAX_MINUTE_COUNTS_LAG = timedelta(minutes=3)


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
    if until is not None and end - until <= _MAX_MINUTE_COUNTS_LAG:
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
# Limits on the work done in one record_minute_counts() call: how many past minutes it
# counts, how many (queue, task) pairs it counts per status, and how many index lookups
# it makes in total.
_MAX_MINUTES_TO_COUNT, _MAX_TASKS_PER_STATUS, _MAX_INDEX_LOOKUPS = 60, 1000, 1000
# The cap on the count of one queue and task in one minute.
_MAX_COUNT_PER_MINUTE = 10_000_000
# The maximum number of jobs to scan when counting dispatches. Beyond it, the count is left NULL.
_MAX_DISPATCHES_SCANNED = 500_000
# How long the per-minute job counts are kept: a day, plus a margin because the first
# bar of the dashboard's chart may begin slightly more than a day ago.
_MINUTE_COUNTS_RETENTION = timedelta(hours=25)


def record_minute_counts(jobs: QuerySet[Job], tallies: QuerySet[Tally]) -> int:
    """Store the job counts for each recent minute that hasn't been counted yet.

    Return the number of minutes counted. Only the last hour is considered. If an older
    minute is missing, no worker was running then, so hardly any jobs finished in it.

    Concurrent calls are safe, because they compute the same counts and duplicate rows
    are ignored.
    """
    now = db.database_now(jobs.db)
    minutes = _get_uncounted_minutes(tallies, now)
    if not minutes:
        return 0
    status_keys = read_finished_job_kinds(jobs, _MAX_TASKS_PER_STATUS)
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


def read_finished_job_kinds(
    jobs: QuerySet[Job], limit: int
) -> list[tuple[str, str, str]]:
    """Return the distinct (status, queue, task) of finished jobs, up to `limit` per status."""
    table = jobs.model._meta.db_table
    return [
        (status.value, queue, task)
        for status in sorted(FINAL)
        for queue, task in db.get_finished_queue_task_pairs(
            table, status, limit, jobs.db
        )
    ]


def floor_to_minute(value: datetime) -> datetime:
    """Round a datetime down to the start of its minute."""
    return value.replace(second=0, microsecond=0)


def _get_uncounted_minutes(tallies: QuerySet[Tally], now: datetime) -> list[datetime]:
    """Return the start times of the minutes that still need counting, oldest first."""
    end = floor_to_minute(now - _COMMIT_GRACE_PERIOD)
    start = end - _MAX_MINUTES_TO_COUNT * MINUTE
    # Find the last minute that was counted. Ignore rows dated in the future, which are
    # left behind if the server's clock was ahead. They would stop all counting until
    # that time.
    counted = tallies.filter(minute__lt=end).order_by("-minute")
    last = counted.values_list("minute", flat=True).first()
    if last is not None:
        start = max(start, last + MINUTE)
    return [start + n * MINUTE for n in range(max(0, (end - start) // MINUTE))]


def _count_finished_jobs_per_minute(
    jobs: QuerySet[Job],
    status_keys: list[tuple[str, str, str]],
    minutes: list[datetime],
) -> dict[datetime, Counter[str]]:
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
    counts: dict[datetime, Counter[str]] = defaultdict(Counter)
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
