"""The part of `manage.py jobs stats` that compares each task with the period before."""

from typing import Any

from django_leasequeue.management.job_selection import CommandContext
from django_leasequeue.monitoring.runs.run_counts import (
    MAX_QUEUE_TASK_PAIRS,
    OVERFLOW_LABEL,
)
from django_leasequeue.monitoring.runs.run_stats import RunStats
from django_leasequeue.monitoring.runs.task_history import (
    QUANTILES,
    TaskComparison,
    TaskHistory,
    count_failures,
)
from django_leasequeue.utils.time_formats import (
    format_estimated_duration,
    format_local_time,
)

_DEFAULT_LIMIT = 100
_TITLES = (
    "task",
    "runs",
    "failures",
    "run p50",
    "run p95",
    "wait p50",
    "wait p95",
    "trend",
)


def history_as_dict(history: TaskHistory, limit: int | None) -> dict[str, Any]:
    """Return the value of the key "times" in the JSON output."""
    tasks = history.tasks[: limit or _DEFAULT_LIMIT]
    return {
        "period": history.period.name,
        "start": history.start,
        "end": history.end,
        "previous_start": history.previous_start,
        "first_counted_at": history.first_counted_at,
        "complete": history.is_complete,
        "overflow": history.has_overflow,
        "tasks": [_task_as_dict(history, task) for task in tasks],
        "more_tasks": len(history.tasks) - len(tasks),
    }


def print_history(
    context: CommandContext, history: TaskHistory, limit: int | None
) -> None:
    """Print a table of the tasks, unless none has run in either period."""
    if not history.tasks and not history.has_overflow:
        return
    out, tasks = context.stdout, history.tasks[: limit or _DEFAULT_LIMIT]
    name = history.period.name
    out.write_blank_line()
    out.write_text(
        f"Runs in the last {name}, since {format_local_time(history.start)} "
        f"(in brackets: the {name} before)."
    )
    out.write_text(
        f"Counts may be lower, because this period lasts until {format_local_time(history.end)}."
    )
    out.write_table_or_lines(_TITLES, [*map(_build_table_row, tasks)])
    if len(tasks) < len(history.tasks):
        out.write_text(
            f"Showing {len(tasks):,} of {len(history.tasks):,} tasks. Use --limit or --task to "
            "see others."
        )
    if history.first_counted_at is not None and not history.is_complete:
        out.write_text(
            f"No runs are recorded before {format_local_time(history.first_counted_at)}, so "
            "the periods are not fully covered."
        )
    if history.has_overflow:
        out.write_text(
            f"Some of a task's runs may be missing: beyond {MAX_QUEUE_TASK_PAIRS} combinations "
            f"of queue and task, runs are counted as {OVERFLOW_LABEL}."
        )
    if not all(task.is_precise for task in tasks):
        out.write_text(
            "Some times are rough, because an earlier release counted their runs."
        )


def _task_as_dict(history: TaskHistory, task: TaskComparison) -> dict[str, Any]:
    values = task.as_dict()
    for name, rate in zip(
        ("current", "previous"), history.get_hourly_rates(task), strict=True
    ):
        values[name]["runs_per_hour"] = rate
    return values


def _build_table_row(task: TaskComparison) -> tuple[Any, ...]:
    pairs = zip(
        _format_figures(task.current), _format_figures(task.previous), strict=True
    )
    changes = ", ".join(text for _, text in task.describe_changes())
    if task.has_too_few_runs:
        changes = "too few runs"
    return task.task, *(f"{new} ({old})" for new, old in pairs), changes or None


def _format_figures(stats: RunStats) -> list[str]:
    return [
        f"{stats.run_times.count:,}",
        f"{count_failures(stats):,}",
        *(
            format_estimated_duration(times.quantile(fraction))
            for times in (stats.run_times, stats.wait_times)
            for fraction in QUANTILES.values()
        ),
    ]
