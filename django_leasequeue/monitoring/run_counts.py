"""Count runs by queue and task: their outcomes, and histograms of their wait and run times.

Rows of jobs are removed and run again, so a count of them would fall. Instead, each worker counts
in memory and now and then inserts one row, a report. One worker at a time adds the reports to a
few rows of sums and deletes them, in one transaction. Readers get sums and reports by one
statement, so they see each run once.
"""

from collections import defaultdict
from datetime import UTC, datetime
from typing import Any

from django.db.models import Q, QuerySet

from django_leasequeue import db
from django_leasequeue.fields import NOW
from django_leasequeue.models import Job, RunCount
from django_leasequeue.run_stats import BOUNDS, RunStats

__all__ = [
    "BOUNDS",
    "Report",
    "RunStats",
    "sum_reports",
    "task_times",
    "totals",
]

# So many pairs of queue and task are counted by name; later ones are counted as OTHER.
MOST_PAIRS = 500
OTHER = "(other)"
_DRAFT, _REPORT, _TOTAL = "draft", "report", "total"
# Seconds after which a draft is deleted, since its worker must be gone.
_ABANDONED = 86400
# By kind of sum, in seconds: the window that is read, and the period of one row.
_WINDOWS = {"hour": (3600, 600), "day": (86400, 3600)}
# Reports that are summed in one transaction.
_BATCH = 500


# By queue and task.
Counts = dict[tuple[str, str], RunStats]


class Report:
    """A report that counts once, however often `send()` fails or loses the database's answer.

    A second insert of a report would count again if the first had been summed and deleted. So the
    row is inserted as a draft, which no worker sums, and marked as a report once it is stored.
    """

    def __init__(self, using: str, counts: Counts) -> None:
        self._rows = _rows(using)
        self._row = RunCount(
            kind=_DRAFT, start=db.DatabaseNow(), counts=_as_stored(counts)
        )
        self._is_inserted = False

    def send(self) -> None:
        """Store the report. Raises the database's errors; then call it again."""
        if not self._is_inserted:
            self._rows.bulk_create([self._row], ignore_conflicts=True)
            self._is_inserted = True
        self._rows.filter(pk=self._row.pk).update(kind=_REPORT)


def totals(using: str) -> Counts:
    """Return the counts of all runs so far. None of them ever falls. One statement."""
    rows = list(_rows(using).filter(kind__in=[_TOTAL, _REPORT]))
    found = _summed([row for row in rows if row.kind == _TOTAL])
    reported = [one for row in rows if row.kind == _REPORT for one in row.counts]
    pairs = {(queue, task) for queue, task, _ in reported}
    all_fit = len(pairs | found.keys()) <= MOST_PAIRS
    for queue, task, numbers in reported:
        # If not all new pairs fit, sum_reports() decides which of them keep their names.
        if all_fit or (queue, task) in found:
            found[queue, task].merge(numbers)
    return dict(found)


def task_times(using: str) -> tuple[dict[str, RunStats], dict[str, RunStats]]:
    """Return the runs of the last hour and of the last day, by task. One statement.

    The hour may begin up to ten minutes earlier, and the day up to an hour.
    """
    found = {kind: defaultdict[str, RunStats](RunStats) for kind in _WINDOWS}
    rows = _rows(using).exclude(kind=_TOTAL).values_list("kind", "start", NOW, "counts")
    for own_kind, start, now, counts in rows:
        age = (now - start).total_seconds()
        for kind, (window, period) in _WINDOWS.items():
            if own_kind in (kind, _REPORT) and age < window + period:
                for _, task, numbers in counts:
                    found[kind][task].merge(numbers)
    return dict(found["hour"]), dict(found["day"])


def sum_reports(using: str) -> None:
    """Add all reports to the sums and delete them. Several processes may call it at once."""
    rows = _rows(using)
    if not rows.filter(kind=_REPORT).exists():
        return
    if not rows.filter(pk=_TOTAL).exists():
        total = RunCount(key=_TOTAL, kind=_TOTAL, start=db.DatabaseNow())
        rows.bulk_create([total], ignore_conflicts=True)
    while db.retry_transient(using, 5.0, _sum_batch, rows) == _BATCH:
        pass


def _sum_batch(rows: QuerySet[RunCount]) -> int:
    with db.write_transaction(Job.objects.using(rows.db)):
        # This lock keeps two processes from adding the same report.
        [total] = db.lock_rows(rows.filter(pk=_TOTAL))
        reports = list(rows.filter(kind=_REPORT).order_by("start")[:_BATCH])
        rows.filter(pk=_TOTAL).update(counts=_as_stored(_summed([total, *reports])))
        obsolete = Q(pk__in=[report.pk for report in reports])
        obsolete |= Q(kind=_DRAFT, start__lt=db.DatabaseNow(-_ABANDONED))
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
    for start, some in by_start.items():
        key = f"{kind} {start}"
        counts = _as_stored(_summed([*rows.filter(pk=key), *some]))
        if not rows.filter(pk=key).update(counts=counts):
            at = datetime.fromtimestamp(start, UTC)
            rows.create(key=key, kind=kind, start=at, counts=counts)


def _summed(rows: list[RunCount]) -> Counts:
    """Add up rows. The first MOST_PAIRS pairs of queue and task keep their names."""
    found: Counts = defaultdict(RunStats)
    for row in rows:
        for queue, task, numbers in row.counts:
            fits = (queue, task) in found or len(found) < MOST_PAIRS
            found[(queue, task) if fits else (OTHER, OTHER)].merge(numbers)
    return found


def _as_stored(counts: Counts) -> Any:
    return [[*pair, stats.as_stored()] for pair, stats in counts.items()]


def _rows(using: str) -> QuerySet[RunCount]:
    return QuerySet(RunCount, using=using)
