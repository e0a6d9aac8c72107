"""Count runs by queue and task: their outcomes, and histograms of their wait and run times.

Counting job rows wouldn't give monotonic counters, because jobs are deleted and run
again. Instead, each worker counts in memory and periodically inserts its counts as one
row, a report. One worker at a time merges the reports into a few aggregate rows and
deletes them, in one transaction. Readers fetch aggregates and reports in a single
query, so they see each run exactly once.
"""

from collections import defaultdict
from datetime import UTC, datetime
from typing import Any

from django.db.models import Q, QuerySet

from django_leasequeue import db
from django_leasequeue.fields import NOW
from django_leasequeue.models import Job, RunCount
from django_leasequeue.run_stats import BUCKET_BOUNDS, RunStats

__all__ = [
    "BUCKET_BOUNDS",
    "RunCountReport",
    "RunStats",
    "merge_reports",
    "read_task_stats",
    "read_totals",
]

# The maximum number of (queue, task) pairs counted individually. Further pairs are
# counted under OTHER_LABEL.
MAX_QUEUE_TASK_PAIRS = 500
OTHER_LABEL = "(other)"
_DRAFT, _REPORT, _TOTAL = "draft", "report", "total"
# A draft is deleted after this many seconds, because its worker must have died.
_DRAFT_MAX_AGE_SECONDS = 86400
# Maps each kind of aggregate row to (length of the reported window, period covered by
# one row), in seconds.
_WINDOWS = {"hour": (3600, 600), "day": (86400, 3600)}
# The number of reports that are merged per transaction.
_BATCH_SIZE = 500


# Run statistics keyed by (queue, task).
StatsByQueueAndTask = dict[tuple[str, str], RunStats]


class RunCountReport:
    """A worker's run counts, stored exactly once even if send() is retried after an error.

    Simply repeating the INSERT could count runs twice, if the first row had already
    been merged and deleted. The row is therefore inserted as a draft, which is never
    merged, and then marked as a report.
    """

    def __init__(self, using: str, counts: StatsByQueueAndTask) -> None:
        self._rows = _get_queryset(using)
        self._row = RunCount(
            kind=_DRAFT, start=db.DatabaseNow(), counts=_serialize_counts(counts)
        )
        self._is_inserted = False

    def send(self) -> None:
        """Store the report. If this raises a database error, it is safe to call again."""
        if not self._is_inserted:
            self._rows.bulk_create([self._row], ignore_conflicts=True)
            self._is_inserted = True
        self._rows.filter(pk=self._row.pk).update(kind=_REPORT)


def read_totals(using: str) -> StatsByQueueAndTask:
    """Return the all-time run counts, which never decrease. Runs one query."""
    rows = list(_get_queryset(using).filter(kind__in=[_TOTAL, _REPORT]))
    stats_by_key = _sum_rows([row for row in rows if row.kind == _TOTAL])
    reported = [entry for row in rows if row.kind == _REPORT for entry in row.counts]
    pairs = {(queue, task) for queue, task, _ in reported}
    all_fit = len(pairs | stats_by_key.keys()) <= MAX_QUEUE_TASK_PAIRS
    for queue, task, stored_stats in reported:
        # If the new pairs would exceed the limit, skip them until merge_reports() has
        # decided which are counted individually.
        if all_fit or (queue, task) in stats_by_key:
            stats_by_key[queue, task].merge(stored_stats)
    return dict(stats_by_key)


def read_task_stats(using: str) -> tuple[dict[str, RunStats], dict[str, RunStats]]:
    """Return the run statistics by task for the last hour and the last day. Runs one query.

    The hour may include up to ten extra minutes, and the day up to one extra hour.
    """
    stats_by_key = {kind: defaultdict[str, RunStats](RunStats) for kind in _WINDOWS}
    rows = (
        _get_queryset(using)
        .exclude(kind=_TOTAL)
        .values_list("kind", "start", NOW, "counts")
    )
    for row_kind, start, now, counts in rows:
        age = (now - start).total_seconds()
        for kind, (window, period) in _WINDOWS.items():
            if row_kind in (kind, _REPORT) and age < window + period:
                for _, task, stored_stats in counts:
                    stats_by_key[kind][task].merge(stored_stats)
    return dict(stats_by_key["hour"]), dict(stats_by_key["day"])


def merge_reports(using: str) -> None:
    """Merge all reports into the aggregate rows and delete them. Safe to call concurrently."""
    rows = _get_queryset(using)
    if not rows.filter(kind=_REPORT).exists():
        return
    if not rows.filter(pk=_TOTAL).exists():
        total = RunCount(key=_TOTAL, kind=_TOTAL, start=db.DatabaseNow())
        rows.bulk_create([total], ignore_conflicts=True)
    while db.retry_transient(using, 5.0, _merge_batch, rows) == _BATCH_SIZE:
        pass


def _merge_batch(rows: QuerySet[RunCount]) -> int:
    with db.write_transaction(Job.objects.using(rows.db)):
        # Locking the "total" row prevents two processes from merging the same report.
        [total] = db.lock_rows(rows.filter(pk=_TOTAL))
        reports = list(rows.filter(kind=_REPORT).order_by("start")[:_BATCH_SIZE])
        rows.filter(pk=_TOTAL).update(
            counts=_serialize_counts(_sum_rows([total, *reports]))
        )
        obsolete = Q(pk__in=[report.pk for report in reports])
        obsolete |= Q(kind=_DRAFT, start__lt=db.DatabaseNow(-_DRAFT_MAX_AGE_SECONDS))
        for kind, (window, period) in _WINDOWS.items():
            _add_to_periods(rows, reports, kind, period)
            obsolete |= Q(kind=kind, start__lt=db.DatabaseNow(-window - period))
        rows.filter(obsolete).delete()
    return len(reports)


def _add_to_periods(
    rows: QuerySet[RunCount], reports: list[RunCount], kind: str, period: int
) -> None:
    by_start = defaultdict(list)
    for report in reports:
        by_start[int(report.start.timestamp()) // period * period].append(report)
    for start, period_reports in by_start.items():
        key = f"{kind} {start}"
        counts = _serialize_counts(_sum_rows([*rows.filter(pk=key), *period_reports]))
        if not rows.filter(pk=key).update(counts=counts):
            at = datetime.fromtimestamp(start, UTC)
            rows.create(key=key, kind=kind, start=at, counts=counts)


def _sum_rows(rows: list[RunCount]) -> StatsByQueueAndTask:
    """Sum the rows' counts. Pairs beyond MAX_QUEUE_TASK_PAIRS are counted under OTHER_LABEL."""
    stats_by_key: StatsByQueueAndTask = defaultdict(RunStats)
    for row in rows:
        for queue, task, stored_stats in row.counts:
            fits = (queue, task) in stats_by_key or len(
                stats_by_key
            ) < MAX_QUEUE_TASK_PAIRS
            stats_by_key[(queue, task) if fits else (OTHER_LABEL, OTHER_LABEL)].merge(
                stored_stats
            )
    return stats_by_key


def _serialize_counts(counts: StatsByQueueAndTask) -> Any:
    return [[*pair, stats.as_dict()] for pair, stats in counts.items()]


def _get_queryset(using: str) -> QuerySet[RunCount]:
    return QuerySet(RunCount, using=using)
