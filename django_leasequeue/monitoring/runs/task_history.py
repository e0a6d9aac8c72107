"""Compare the runs of each task in the last day or week with those in the one before.

The figures come from the stored run counts, so their cost doesn't depend on the number
of jobs, and they include jobs that were removed.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from math import sqrt
from typing import Any, NamedTuple

from django.utils.formats import number_format
from django.utils.translation import gettext as _

from django_leasequeue import db
from django_leasequeue.monitoring.runs import run_counts
from django_leasequeue.monitoring.runs.run_stats import (
    Histogram,
    RunStats,
    sum_stored_stats,
)

QUANTILES = {"p50": 0.5, "p95": 0.95}
# A quantile counts as changed only if it differs by this factor, which is well above the
# error of two estimates, and by enough seconds to matter. The bar is higher for waits,
# which vary with the polling of idle workers.
_MIN_CHANGE_FACTOR = 1.25
_MIN_RUN_CHANGE_SECONDS, _MIN_WAIT_CHANGE_SECONDS = 0.01, 0.5
# With fewer runs, the confidence interval of a median has no bounds.
_MIN_RUNS_TO_COMPARE = 5


class Period(NamedTuple):
    """A day or a week, made up of `step_count` steps. `kind` names their archived rows."""

    name: str
    step: timedelta
    step_count: int
    kind: str


DAY = Period("day", timedelta(hours=1), 24, run_counts.ARCHIVED_HOUR)
WEEK = Period("week", timedelta(hours=6), 28, run_counts.ARCHIVED_QUARTER_DAY)
PERIODS = {period.name: period for period in (DAY, WEEK)}


def count_failures(stats: RunStats) -> int:
    """Return the number of runs that failed, whether or not their job was retried."""
    return stats.outcome_counts["failed"] + stats.outcome_counts["retried"]


@dataclass(slots=True)
class TaskComparison:
    """The runs of one task in a period and in the period before.

    The changes map a name of QUANTILES to the current time divided by the previous one.
    They contain only the quantiles that have clearly changed.
    """

    task: str
    current: RunStats = field(default_factory=RunStats)
    previous: RunStats = field(default_factory=RunStats)
    run_changes: dict[str, float] = field(default_factory=dict)
    wait_changes: dict[str, float] = field(default_factory=dict)

    @property
    def has_runs(self) -> bool:
        """Whether the task ran in either period."""
        return bool(self.current.run_times.count or self.previous.run_times.count)

    @property
    def has_too_few_runs(self) -> bool:
        """Whether the task ran in both periods, but too rarely to find a change."""
        count = min(self.current.run_times.count, self.previous.run_times.count)
        return 0 < count < _MIN_RUNS_TO_COMPARE

    @property
    def run_change(self) -> float | None:
        """The factor by which runs got slower (above 1) or faster, if they clearly did."""
        return _get_main_change(self.run_changes)

    @property
    def wait_change(self) -> float | None:
        """The factor by which waits got longer (above 1) or shorter, if they clearly did."""
        return _get_main_change(self.wait_changes)

    @property
    def is_precise(self) -> bool:
        """Whether all quantiles are estimated from fine counts. See Histogram."""
        return all(
            times.is_precise(fraction)
            for stats in (self.current, self.previous)
            for times in (stats.wait_times, stats.run_times)
            for fraction in QUANTILES.values()
        )

    def describe_changes(self) -> Iterator[tuple[float, str]]:
        """Yield the factor and a description of `run_change` and `wait_change`, if set."""
        for changes, more, less in (
            (self.run_changes, _("%(factor)s× slower"), _("%(factor)s× faster")),
            (
                self.wait_changes,
                _("waits %(factor)s× longer"),
                _("waits %(factor)s× shorter"),
            ),
        ):
            if (change := _get_main_change(changes)) is not None:
                factor = max(change, 1 / change)
                digits = 1 if factor < 10 else 0
                text = number_format(f"{factor:.{digits}f}", force_grouping=True)
                text = (more if change > 1 else less) % {"factor": text}
                # Say so if only the slowest runs have changed, and not the median.
                yield change, text if "p50" in changes else f"{text} (p95)"

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable dict."""
        return {
            "task": self.task,
            "current": _stats_as_dict(self.current),
            "previous": _stats_as_dict(self.previous),
            "run_change": self.run_change,
            "wait_change": self.wait_change,
            "precise": self.is_precise,
        }


@dataclass(frozen=True, slots=True)
class TaskHistory:
    """The runs of the last day or week, from `start` to `now`, and of the period before.

    Both periods have the same number of steps. The last step is still in progress, so
    that the figures include the latest runs.

    - `first_counted_at`: about when the oldest stored run was counted, or None.
    - `tasks`: the tasks that ran in either period, those that got slower first.
    - `steps`: the runs in each step of both periods, if a single task was requested.
    - `has_overflow`: whether any runs lost their queue and task to MAX_QUEUE_TASK_PAIRS.
    """

    period: Period
    start: datetime
    now: datetime
    first_counted_at: datetime | None
    tasks: list[TaskComparison]
    steps: list[RunStats]
    has_overflow: bool

    @property
    def end(self) -> datetime:
        """The end of the last step, which is in the future."""
        return self.start + self.period.step * self.period.step_count

    @property
    def previous_start(self) -> datetime:
        """The start of the previous period, which ends at `start`."""
        return self.start - self.period.step * self.period.step_count

    @property
    def is_complete(self) -> bool:
        """Whether the stored counts reach back to the first step of the previous period."""
        first = self.first_counted_at
        return first is not None and first < self.previous_start + self.period.step

    def get_hourly_rates(self, task: TaskComparison) -> list[float | None]:
        """Return the runs per hour in the current and previous period, as far as counted."""
        rates: list[float | None] = []
        for stats, start, end in (
            (task.current, self.start, self.now),
            (task.previous, self.previous_start, self.start),
        ):
            hours = (end - max(start, self.first_counted_at or end)) / timedelta(
                hours=1
            )
            # A rate from a few minutes would be a guess.
            rates.append(stats.run_times.count / hours if hours >= 1 else None)
        return rates


def read_task_history(
    using: str, period: Period, task: str | None = None, queues: Collection[str] = ()
) -> TaskHistory:
    """Return the runs of all tasks or of one, in all queues or the given ones. Three queries."""
    rows = run_counts.read_archived_counts(using, period.kind)
    now = db.database_now(using)
    last_step = now - (now - datetime.fromtimestamp(0, UTC)) % period.step
    start = last_step - period.step * (period.step_count - 1)
    halves = [defaultdict[str, list[Any]](list) for _half in ("previous", "current")]
    steps = [] if task is None else [RunStats() for _ in range(2 * period.step_count)]
    has_overflow = False
    for row_start, counts in rows:
        index = (row_start - start) // period.step + period.step_count
        if not 0 <= index < 2 * period.step_count:
            continue
        for queue, name, stored in counts:
            has_overflow |= queue == run_counts.OVERFLOW_LABEL
            if task in (None, name) and (not queues or queue in queues):
                halves[index // period.step_count][name].append(stored)
                if steps:
                    steps[index].merge(stored)
    previous, current = map(sum_stored_stats, halves)
    names = {*current, *previous} if task is None else {task}
    tasks = [_compare(name, current[name], previous[name]) for name in names]
    tasks.sort(key=get_slowdown_sort_key)
    first_counted_at = run_counts.read_first_count_time(using)
    return TaskHistory(period, start, now, first_counted_at, tasks, steps, has_overflow)


def get_slowdown_sort_key(task: TaskComparison) -> tuple[float, float, float, str]:
    """Sort by how much slower runs got, then waits, and then by the total run time."""
    return (
        -max(task.run_change or 1, 1),
        -max(task.wait_change or 1, 1),
        -task.current.run_times.total_seconds,
        task.task,
    )


def _compare(task: str, current: RunStats, previous: RunStats) -> TaskComparison:
    return TaskComparison(
        task,
        current,
        previous,
        find_changes(current.run_times, previous.run_times, _MIN_RUN_CHANGE_SECONDS),
        find_changes(current.wait_times, previous.wait_times, _MIN_WAIT_CHANGE_SECONDS),
    )


def find_changes(
    current: Histogram, previous: Histogram, min_seconds: float
) -> dict[str, float]:
    """Return the factor of each quantile that has changed by more than chance would explain.

    That requires confidence intervals that don't overlap. For a 95th percentile, the
    faster period needs about eighty runs.
    """
    changes: dict[str, float] = {}
    if min(current.count, previous.count) < _MIN_RUNS_TO_COMPARE:
        return changes
    for name, fraction in QUANTILES.items():
        # A coarse and a fine estimate of the same durations can differ by a factor of two.
        is_precise = current.is_precise(fraction) and previous.is_precise(fraction)
        estimate = Histogram.quantile if is_precise else Histogram.coarse_quantile
        new, old = estimate(current, fraction), estimate(previous, fraction)
        if new is None or old is None or abs(new - old) < min_seconds:
            continue
        if max(new, old) < _MIN_CHANGE_FACTOR * min(new, old):
            continue
        faster, slower = (previous, current) if new > old else (current, previous)
        high = fraction + _get_margin(fraction, faster.count)
        low = fraction - _get_margin(fraction, slower.count)
        if high < 1 and (estimate(faster, high) or 0) < (estimate(slower, low) or 0):
            changes[name] = new / old
    return changes


def _get_margin(fraction: float, count: int) -> float:
    """Return two standard errors of the fraction of `count` runs below a true quantile."""
    return 2 * sqrt(fraction * (1 - fraction) / count)


def _get_main_change(changes: dict[str, float]) -> float | None:
    """Return the largest slowdown or, if there is none, the largest speedup."""
    if not changes:
        return None
    slowest = max(changes.values())
    return slowest if slowest > 1 else min(changes.values())


def _stats_as_dict(stats: RunStats) -> dict[str, Any]:
    return {
        "runs": stats.run_times.count,
        "failures": count_failures(stats),
        "outcomes": dict(stats.outcome_counts),
        **{
            f"{kind}_{name}": times.quantile(fraction)
            for kind, times in (("wait", stats.wait_times), ("run", stats.run_times))
            for name, fraction in QUANTILES.items()
        },
    }
