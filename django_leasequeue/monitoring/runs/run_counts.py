"""Count runs by queue and task: their outcomes, and histograms of their wait and run times.

Prometheus needs counters that never decrease. Counting rows in the job table wouldn't
work, because jobs are deleted and run again. Instead:

1. Each worker counts its runs in memory, and periodically inserts the counts as one
   row, called a report.
2. One worker at a time adds the reports to a few rows of totals, and deletes them in
   the same transaction.
3. Readers fetch the totals and the remaining reports in a single query, so they see
   each run exactly once.

The rows for each hour of the last day are later copied to an archive of two weeks.
"""

from collections import Counter, defaultdict
from datetime import UTC, datetime, timedelta
from typing import Any

from django.db.models import Min, Q, QuerySet, Subquery
from django.db.models.functions import Coalesce

from django_leasequeue import db
from django_leasequeue.fields import DATABASE_NOW
from django_leasequeue.models import Job, RunCount
from django_leasequeue.monitoring.runs.run_stats import RunStats, sum_stored_stats

# The maximum number of (queue, task) pairs counted individually. Further pairs are
# counted under OVERFLOW_LABEL.
MAX_QUEUE_TASK_PAIRS = 500
OVERFLOW_LABEL = "(other)"
_DRAFT, _REPORT, _TOTAL = "draft", "report", "total"
# Workers store their counts in two steps: they insert a draft row, and then confirm it.
# A draft that is still unconfirmed after this many seconds is deleted, because its
# worker must have died.
_DRAFT_MAX_AGE_SECONDS = 86400
# The statistics for the last hour are stored in rows of ten minutes each, and those for
# the last day in rows of one hour each. The values are (total seconds, seconds per
# row).
_WINDOW_AND_PERIOD_SECONDS = {"hour": (3600, 600), "day": (86400, 3600)}
# The archive has rows of one hour each for two days, and of six hours each for two weeks.
ARCHIVED_HOUR, ARCHIVED_QUARTER_DAY = "past 1h", "past 6h"
_ARCHIVE_WINDOW_AND_PERIOD_SECONDS = {
    ARCHIVED_HOUR: (2 * 86400, 3600),
    ARCHIVED_QUARTER_DAY: (14 * 86400, 6 * 3600),
}
# An hour is archived this long after its start, when its reports have normally been merged.
_ARCHIVE_AFTER = timedelta(hours=2)
# The number of worker reports (RunCount rows) that are merged into the totals per transaction.
_BATCH_SIZE = 500


# Run statistics keyed by (queue, task).
type StatsByQueueAndTask = dict[tuple[str, str], RunStats]


class RunCountReport:
    """A batch of one worker's run statistics, to be stored exactly once.

    An INSERT can succeed even though the worker sees an error. If that row were added
    to the totals and deleted before the worker retried, the runs would be counted
    twice.

    Saving therefore takes two steps, each safe to repeat. The row is first inserted as
    a draft, which the totals ignore, and then marked as ready to be counted.
    """

    def __init__(self, using: str, counts: StatsByQueueAndTask) -> None:
        self._queryset = _get_queryset(using)
        self._report_row = RunCount(
            kind=_DRAFT, start=db.DatabaseNow(), counts=_serialize_counts(counts)
        )
        self._is_inserted = False

    def save(self) -> None:
        """Store the report. If this raises a database error, it is safe to call again."""
        if not self._is_inserted:
            self._queryset.bulk_create([self._report_row], ignore_conflicts=True)
            self._is_inserted = True
        self._queryset.filter(pk=self._report_row.pk).update(kind=_REPORT)


def read_total_run_stats(using: str) -> StatsByQueueAndTask:
    """Return the all-time run counts, which never decrease. Runs one query."""
    rows = list(_get_queryset(using).filter(kind__in=[_TOTAL, _REPORT]))
    stats_by_key = _sum_run_stats([row for row in rows if row.kind == _TOTAL])
    reported = [entry for row in rows if row.kind == _REPORT for entry in row.counts]
    pairs = {(queue, task) for queue, task, _ in reported}
    all_fit = len(pairs | stats_by_key.keys()) <= MAX_QUEUE_TASK_PAIRS
    for queue, task, stored_stats in reported:
        # The totals have room for only MAX_QUEUE_TASK_PAIRS (queue, task) pairs, and
        # further pairs are later merged under "(other)". If the new pairs don't all
        # fit, leave them out for now, because it isn't known yet which of them will get
        # their own counters.
        if all_fit or (queue, task) in stats_by_key:
            stats_by_key[queue, task].merge(stored_stats)
    return dict(stats_by_key)


def read_task_stats(using: str) -> tuple[dict[str, RunStats], dict[str, RunStats]]:
    """Return the run statistics by task for the last hour and the last day. Runs one query.

    The hour is six steps of ten minutes and the day 24 steps of an hour, as in
    task_history.py. The last step is still in progress.
    """
    stored = {
        kind: defaultdict[str, list[Any]](list) for kind in _WINDOW_AND_PERIOD_SECONDS
    }
    rows = (
        _get_queryset(using)
        .filter(kind__in=[_REPORT, *_WINDOW_AND_PERIOD_SECONDS])
        .values_list("kind", "start", DATABASE_NOW, "counts")
    )
    for row_kind, start, now, counts in rows:
        for kind, (window, period) in _WINDOW_AND_PERIOD_SECONDS.items():
            step_age = now.timestamp() - start.timestamp() // period * period
            if row_kind in (kind, _REPORT) and step_age < window:
                for _, task, stored_stats in counts:
                    stored[kind][task].append(stored_stats)
    return dict(sum_stored_stats(stored["hour"])), dict(sum_stored_stats(stored["day"]))


def count_runs_since(using: str, since: datetime) -> int:
    """Return a lower bound of the number of runs that have ended after `since`. One query."""
    # A report has the time at which it was stored, and its runs ended somewhat earlier.
    rows = _get_queryset(using).filter(
        kind__in=[_REPORT, *_WINDOW_AND_PERIOD_SECONDS],
        start__gte=since + timedelta(minutes=1),
    )
    runs = Counter[str]()
    for kind, counts in rows.values_list("kind", "counts"):
        for stats in sum_stored_stats({kind: [entry[2] for entry in counts]}).values():
            runs[kind] += sum(stats.outcome_counts.values())
    return runs[_REPORT] + max(runs[kind] for kind in _WINDOW_AND_PERIOD_SECONDS)


def read_archived_counts(using: str, kind: str) -> list[tuple[datetime, Any]]:
    """Return (start, counts) for one kind of archived rows and for all runs since them.

    Each run is included once. Runs one query.
    """
    rows = _get_queryset(using)
    last_archived = rows.filter(kind=ARCHIVED_HOUR).order_by("-start").values("start")
    # Archived hours are kept for longer than the rows from which they were copied.
    since = Coalesce(Subquery(last_archived[:1]), db.DatabaseNow(-30 * 86400))
    matches = Q(kind__in=[kind, _REPORT]) | Q(kind="day", start__gt=since)
    return list(rows.filter(matches).values_list("start", "counts"))


def read_first_count_time(using: str) -> datetime | None:
    """Return about when the first run of the last two weeks was counted, if any. One query."""
    rows = _get_queryset(using).exclude(kind__in=[_TOTAL, _DRAFT])
    firsts: dict[str, datetime] = dict(rows.values_list("kind").annotate(Min("start")))
    oldest = firsts.pop(ARCHIVED_QUARTER_DAY, None)
    first = min(firsts.values(), default=oldest)
    # A row of six hours may begin well before its first run, so prefer the shorter rows
    # unless they have expired.
    if oldest and first and first - oldest >= timedelta(hours=6):
        return oldest
    return first


def merge_worker_reports(using: str) -> None:
    """Add the rows that workers reported to the totals, and delete them. Safe to run
    concurrently.
    """
    rows = _get_queryset(using)
    if not rows.filter(kind=_REPORT).exists():
        return
    if not rows.filter(pk=_TOTAL).exists():
        total = RunCount(key=_TOTAL, kind=_TOTAL, start=db.DatabaseNow())
        rows.bulk_create([total], ignore_conflicts=True)
    while db.retry_transient(using, 5.0, _merge_report_batch, rows) == _BATCH_SIZE:
        pass


def _merge_report_batch(rows: QuerySet[RunCount]) -> int:
    with db.write_transaction(Job.objects.using(rows.db)):
        # Locking the "total" row prevents two processes from merging the same report.
        [total] = db.lock_rows(rows.filter(pk=_TOTAL))
        reports = list(rows.filter(kind=_REPORT).order_by("start")[:_BATCH_SIZE])
        # Only Prometheus reads the totals, and it has no use for fine counts.
        totals = _sum_run_stats([total, *reports])
        rows.filter(pk=_TOTAL).update(
            counts=_serialize_counts(totals, with_fine_counts=False)
        )
        _archive_past_hours(rows, reports)
        obsolete = Q(pk__in=[report.pk for report in reports])
        obsolete |= Q(kind=_DRAFT, start__lt=db.DatabaseNow(-_DRAFT_MAX_AGE_SECONDS))
        for kind, (window, period) in _WINDOW_AND_PERIOD_SECONDS.items():
            _add_reports_to_period_rows(rows, reports, kind, period)
            obsolete |= Q(kind=kind, start__lt=db.DatabaseNow(-window - period))
        for kind, (window, period) in _ARCHIVE_WINDOW_AND_PERIOD_SECONDS.items():
            obsolete |= Q(kind=kind, start__lt=db.DatabaseNow(-window - period))
        rows.filter(obsolete).delete()
    return len(reports)


def _archive_past_hours(rows: QuerySet[RunCount], reports: list[RunCount]) -> None:
    """Add the hours that are due to the archive, with any of the `reports` that belong to them.

    Call this before the reports are added to the hourly rows, or they would count twice.
    """
    archived = rows.filter(kind=ARCHIVED_HOUR).values("start")
    last = db.database_now(rows.db) - _ARCHIVE_AFTER
    end = last.replace(minute=0, second=0, microsecond=0) + timedelta(hours=1)
    due = [
        *rows.filter(kind="day", start__lt=end).exclude(start__in=archived),
        *(report for report in reports if report.start < end),
    ]
    for kind, (_, period) in _ARCHIVE_WINDOW_AND_PERIOD_SECONDS.items():
        _add_reports_to_period_rows(rows, due, kind, period)


def _add_reports_to_period_rows(
    rows: QuerySet[RunCount], reports: list[RunCount], kind: str, period: int
) -> None:
    by_start = defaultdict(list)
    for report in reports:
        by_start[int(report.start.timestamp()) // period * period].append(report)
    for start, period_reports in by_start.items():
        key = f"{kind} {start}"
        counts = _serialize_counts(
            _sum_run_stats([*rows.filter(pk=key), *period_reports])
        )
        if not rows.filter(pk=key).update(counts=counts):
            at = datetime.fromtimestamp(start, UTC)
            rows.create(key=key, kind=kind, start=at, counts=counts)


def _sum_run_stats(rows: list[RunCount]) -> StatsByQueueAndTask:
    """Sum the rows' statistics by (queue, task). Pairs beyond the limit go under OVERFLOW_LABEL."""
    stored: dict[tuple[str, str], list[Any]] = defaultdict(list)
    for row in rows:
        for queue, task, stored_stats in row.counts:
            fits = (queue, task) in stored or len(stored) < MAX_QUEUE_TASK_PAIRS
            pair = (queue, task) if fits else (OVERFLOW_LABEL, OVERFLOW_LABEL)
            stored[pair].append(stored_stats)
    return sum_stored_stats(stored)


def _serialize_counts(
    counts: StatsByQueueAndTask, with_fine_counts: bool = True
) -> Any:
    return [[*pair, stats.as_dict(with_fine_counts)] for pair, stats in counts.items()]


def _get_queryset(using: str) -> QuerySet[RunCount]:
    return QuerySet(RunCount, using=using)
