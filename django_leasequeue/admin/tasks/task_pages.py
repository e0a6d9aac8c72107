"""The list of tasks and each task's page, which compare a period with the one before."""

from collections.abc import Callable
from typing import Any
from urllib.parse import urlencode

from django.core.exceptions import BadRequest
from django.db import router
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.utils.formats import number_format
from django.utils.text import capfirst
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_leasequeue.admin import display
from django_leasequeue.admin.base import AdminUrlBuilder, ReadOnlyAdmin, discover_tasks
from django_leasequeue.admin.limits.limit_links import get_task_controls
from django_leasequeue.admin.tasks.task_charts import build_task_charts
from django_leasequeue.jobs.why.obstacles import PendingState
from django_leasequeue.models import Job
from django_leasequeue.monitoring.backlog import (
    MAX_SHOWN_ENTRIES,
    build_commands,
    read_backlog,
)
from django_leasequeue.monitoring.runs.run_counts import (
    MAX_QUEUE_TASK_PAIRS,
    OVERFLOW_LABEL,
)
from django_leasequeue.monitoring.runs.task_history import (
    DAY,
    PERIODS,
    QUANTILES,
    TaskComparison,
    TaskHistory,
    count_failures,
    get_slowdown_sort_key,
    read_task_history,
)
from django_leasequeue.tasks import registry
from django_leasequeue.utils.storable_text import find_unstorable_character
from django_leasequeue.utils.time_formats import (
    format_estimated_duration,
    format_local_time,
)

# The maximum number of rows in the list, in whichever order the user has chosen.
MAX_LISTED_TASKS = 500
_PERIOD_LABELS = {"day": gettext_lazy("Last day"), "week": gettext_lazy("Last week")}
_PREVIOUS_LABELS = {
    "day": gettext_lazy("Day before"),
    "week": gettext_lazy("Week before"),
}
_STEP_LABELS = {
    "day": gettext_lazy("hour by hour"),
    "week": gettext_lazy("in steps of six hours"),
}
# The list's columns by their value of `?sort=`, each with its title and its sort key.
_COLUMNS: dict[str, tuple[Any, Callable[[TaskComparison], Any]]] = {
    "task": (gettext_lazy("Task"), lambda task: task.task),
    "trend": (gettext_lazy("Trend"), get_slowdown_sort_key),
    "runs": (gettext_lazy("Runs"), lambda task: -task.current.run_times.count),
    "failures": (gettext_lazy("Failures"), lambda task: -count_failures(task.current)),
    "run_p50": (
        gettext_lazy("Run time, median"),
        lambda task: -(task.current.run_times.quantile(0.5) or 0),
    ),
    "run_p95": (
        gettext_lazy("Run time, p95"),
        lambda task: -(task.current.run_times.quantile(0.95) or 0),
    ),
    "wait_p50": (
        gettext_lazy("Wait, median"),
        lambda task: -(task.current.wait_times.quantile(0.5) or 0),
    ),
    "wait_p95": (
        gettext_lazy("Wait, p95"),
        lambda task: -(task.current.wait_times.quantile(0.95) or 0),
    ),
}


class TaskPagesAdmin(ReadOnlyAdmin):
    """Adds the list of tasks and the page of a task to JobAdmin."""

    def task_list_page(self, request: HttpRequest) -> HttpResponse:
        """List the tasks that are registered or have run, for `?period=`, ordered by `?sort=`."""
        self._check_access(request, permission="summary")
        period = PERIODS.get(request.GET.get("period", DAY.name))
        sort = request.GET.get("sort", "trend")
        if period is None or sort not in _COLUMNS:
            raise BadRequest("Invalid period or sort order.")
        history = read_task_history(router.db_for_write(Job), period)
        discover_tasks()
        counted = {task.task for task in history.tasks}
        idle = [name for name in registry.get_task_names() if name not in counted]
        tasks = [*history.tasks, *map(TaskComparison, idle)]
        tasks.sort(key=_COLUMNS[sort][1])
        urls = AdminUrlBuilder(self.admin_site, request)
        names = [task.task for task in tasks[:MAX_LISTED_TASKS]]
        controls = get_task_controls(self.admin_site.name, request, names)
        fragment = "" if period is DAY else f"#leasequeue-{period.name}"
        context = {
            **self.get_page_context(request, capfirst(_("tasks"))),
            **_get_backlog_context(self.get_queryset(request), urls),
            "period": _get_period_context(history),
            "periods": [
                {
                    "label": label,
                    "url": urls.task_list_url(period=name, sort=sort),
                    "is_selected": name == period.name,
                }
                for name, label in _PERIOD_LABELS.items()
            ],
            "columns": [
                {
                    "label": label,
                    "url": urls.task_list_url(period=period.name, sort=name),
                    "is_selected": name == sort,
                }
                for name, (label, _key) in _COLUMNS.items()
            ],
            "tasks": [
                {
                    "name": display.truncate_name(task.task),
                    "url": urls.task_url(task.task) + fragment,
                    "control": controls.get(task.task),
                    "has_runs": task.has_runs,
                    "has_too_few_runs": task.has_too_few_runs,
                    "changes": _describe_changes(task),
                    "cells": _build_cells(task),
                }
                for task in tasks[:MAX_LISTED_TASKS]
            ],
            "more_tasks": len(tasks[MAX_LISTED_TASKS:]),
            "max_pairs": OVERFLOW_LABEL in counted and MAX_QUEUE_TASK_PAIRS,
        }
        return TemplateResponse(request, "admin/leasequeue/tasks.html", context)

    def task_page(self, request: HttpRequest) -> HttpResponse:
        """Render the last day and week of the task given by `?name=`, registered or not."""
        self._check_access(request, permission="summary")
        name = request.GET.get("name", "")
        if not name or find_unstorable_character(name):
            raise BadRequest("Invalid task name.")
        using = router.db_for_write(Job)
        urls = AdminUrlBuilder(self.admin_site, request)
        options = registry.find(name)
        controls = get_task_controls(self.admin_site.name, request, [name])
        title = _("Task “%(name)s”") % {"name": display.truncate_and_escape(name, 255)}
        context = {
            **self.get_page_context(
                request, title, (capfirst(_("tasks")), urls.task_list_url())
            ),
            "query": urlencode({"task": name}),
            "control": controls.get(name),
            "is_registered": options is not None,
            "is_manual": options is not None and options.manual,
            "max_pairs": name == OVERFLOW_LABEL and MAX_QUEUE_TASK_PAIRS,
            "sections": [
                _build_section(read_task_history(using, period, name))
                for period in PERIODS.values()
            ],
        }
        return TemplateResponse(request, "admin/leasequeue/task.html", context)


def _get_backlog_context(jobs: QuerySet[Job], urls: AdminUrlBuilder) -> dict[str, Any]:
    backlog, is_exact = read_backlog(jobs)
    tables = [
        {
            "label": label,
            "rows": [
                {
                    "name": display.truncate_name(entry.name),
                    "queue": display.truncate_name(entry.queue),
                    "state": PendingState(entry.state).label,
                    "jobs": display.format_count(
                        entry.jobs, entry.accuracy == "at_least"
                    ),
                    "accuracy": entry.accuracy,
                    "url": urls.changelist_url(
                        Job, **{by: entry.name}, queue=entry.queue, state=entry.state
                    ),
                }
                for entry in entries[:MAX_SHOWN_ENTRIES]
            ],
            "more": len(entries[MAX_SHOWN_ENTRIES:]),
            "commands": build_commands(by, entries, jobs.db),
        }
        for by, label in (("task", _("task")), ("share", _("share")))
        if (entries := backlog[by])
    ]
    return {"backlog": tables, "is_backlog_exact": is_exact}


def _get_period_context(history: TaskHistory) -> dict[str, Any]:
    name, first = history.period.name, history.first_counted_at
    return {
        "name": name,
        "label": _PERIOD_LABELS[name],
        "previous_label": _PREVIOUS_LABELS[name],
        "step_label": _STEP_LABELS[name],
        "start": format_local_time(history.start),
        "end": format_local_time(history.end),
        "overflow_limit": history.has_overflow and MAX_QUEUE_TASK_PAIRS,
        "counted_since": first and not history.is_complete and format_local_time(first),
        "is_precise": all(task.is_precise for task in history.tasks),
    }


def _build_section(history: TaskHistory) -> dict[str, Any]:
    [task] = history.tasks
    runs, failures, *times = _build_cells(task)
    rates = [*map(_format_rate, history.get_hourly_rates(task))]
    final = [
        display.format_count(stats.outcome_counts["failed"])
        for stats in (task.current, task.previous)
    ]
    return {
        **_get_period_context(history),
        "has_runs": task.has_runs,
        "changes": _describe_changes(task),
        "cells": [
            runs,
            _build_cell(_("Runs per hour"), rates),
            failures,
            _build_cell(_("Failed permanently"), final),
            *times,
        ],
        "charts": build_task_charts(history),
    }


def _format_rate(rate: float | None) -> str:
    if rate is None:
        return display.EMPTY_VALUE_DISPLAY
    # One run in a week is 0.006 per hour.
    digits = 3 if 0 < rate < 1 else 1
    return number_format(f"{rate:.{digits}f}", force_grouping=True)


def _build_cell(
    label: Any, texts: list[str], change: float | None = None
) -> dict[str, Any]:
    current, previous = texts
    trend = change and ("slower" if change > 1 else "faster")
    return {"label": label, "current": current, "previous": previous, "trend": trend}


def _build_cells(task: TaskComparison) -> list[dict[str, Any]]:
    """Return a task's figures, in the order of the list's columns."""
    both = task.current, task.previous
    counts = {
        "runs": [stats.run_times.count for stats in both],
        "failures": [count_failures(stats) for stats in both],
    }
    cells = [
        _build_cell(_COLUMNS[name][0], [*map(display.format_count, numbers)])
        for name, numbers in counts.items()
    ]
    for kind, histograms, changes in (
        ("run", [stats.run_times for stats in both], task.run_changes),
        ("wait", [stats.wait_times for stats in both], task.wait_changes),
    ):
        for name, fraction in QUANTILES.items():
            texts = [
                format_estimated_duration(one.quantile(fraction)) for one in histograms
            ]
            cells.append(
                _build_cell(_COLUMNS[f"{kind}_{name}"][0], texts, changes.get(name))
            )
    return cells


def _describe_changes(task: TaskComparison) -> list[dict[str, Any]]:
    return [
        {"text": text, "is_slower": change > 1}
        for change, text in task.describe_changes()
    ]
