"""The admin dashboard: one page with the state of all queues, workers and schedules.

The page refreshes its content every few seconds. `monitoring.overview` queries the
statistics, and the functions here turn them into template context.
"""

from collections import defaultdict
from collections.abc import Callable
from datetime import datetime, timedelta
from functools import partial
from http import HTTPStatus
from typing import Any

from django.contrib import messages
from django.core.exceptions import BadRequest, PermissionDenied
from django.db import Error, router
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.utils import timezone
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_leasequeue import db
from django_leasequeue.admin import display
from django_leasequeue.admin.base import (
    AdminUrlBuilder,
    ReadOnlyAdmin,
    logger,
    user_has_perm,
)
from django_leasequeue.admin.dashboard.charts import ChartSpec, build_chart_context
from django_leasequeue.admin.queues.queue_admin import (
    confirm_and_pause,
    resume_queue,
    warn_about_global_pause,
)
from django_leasequeue.admin.queues.queue_rows import build_queue_rows
from django_leasequeue.admin.workers import WORKER_STATE_LABELS, render_served_queues
from django_leasequeue.conf.schedule_times import CRON
from django_leasequeue.jobs.thread_usage import format_thread_usage, sum_thread_usage
from django_leasequeue.jobs.why.obstacles import ALL_BLOCKED
from django_leasequeue.models import Job, Queue, Schedule, Worker
from django_leasequeue.monitoring import (
    MAX_JOB_COUNT,
    MAX_RUNNING_JOBS,
    Failures,
    Figures,
    LastFailure,
    Overview,
    Problem,
    RunningJob,
    ScheduleFigures,
    WorkerFigures,
    overview,
)
from django_leasequeue.monitoring.errors.error_candidates import count_retrying_jobs
from django_leasequeue.monitoring.runs.run_counts import read_task_stats
from django_leasequeue.monitoring.runs.run_stats import RunStats
from django_leasequeue.states import Status
from django_leasequeue.utils.time_formats import (
    format_duration,
    format_estimated_duration,
    format_local_time,
)
from django_leasequeue.utils.validation import check_queue_name

# Seconds between automatic refreshes of the dashboard.
REFRESH_INTERVAL_SECONDS = 5
# How far back the dashboard counts failed jobs. If this changes, also update the labels
# that say "last hour".
FAILURE_WINDOW_SECONDS = 3600.0


class DashboardAdmin(ReadOnlyAdmin):
    """Adds the dashboard view to JobAdmin, so any admin site that registers Job has it."""

    def dashboard(self, request: HttpRequest) -> HttpResponse:
        """Render the dashboard, or pause or resume a queue on POST.

        With `?region` in the URL, render only the part of the page that is refreshed
        automatically.
        """
        self._check_access(request, permission="summary")
        if request.method == "POST":
            page = self._pause_or_resume_queue(request)
            return page or HttpResponseRedirect(self._url("dashboard"))
        request.current_app = self.admin_site.name
        is_region = "region" in request.GET
        context: dict[str, Any] = {"url": self._url("dashboard")}
        if not is_region:
            context |= self.get_page_context(request, _("Dashboard"))
            context["refresh_seconds"] = REFRESH_INTERVAL_SECONDS
        status = HTTPStatus.OK
        try:
            using = router.db_for_write(Job)
            is_superuser = getattr(request.user, "is_superuser", False)
            snapshot, now = (
                overview(using, FAILURE_WINDOW_SECONDS, session_details=is_superuser),
                db.database_now(using),
            )
            urls = AdminUrlBuilder(self.admin_site, request)
            context |= get_overview_context(
                snapshot, now, urls
            ) | _build_task_timings_context(*read_task_stats(using), urls)
            context["may_pause"] = user_has_perm(request, "leasequeue.pause_queue")
        except Error:
            logger.exception("Could not load the dashboard.")
            status = HTTPStatus.SERVICE_UNAVAILABLE
        name = "dashboard_region" if is_region else "dashboard"
        template = f"admin/leasequeue/{name}.html"
        return TemplateResponse(request, template, context, status=status)

    def _pause_or_resume_queue(self, request: HttpRequest) -> HttpResponse | None:
        """Change a queue, or return the page that asks for the details of its pause."""
        if not user_has_perm(request, "leasequeue.pause_queue"):
            raise PermissionDenied
        try:
            name = check_queue_name(request.POST.get("queue", ""))
        except ValueError as error:
            raise BadRequest("Invalid queue name.") from error
        verb = request.POST.get("verb")
        if verb == "pause" or "ask" in request.POST:
            fields = [("verb", "pause"), ("queue", name)]
            return confirm_and_pause(
                self, request, [name], fields, is_confirmed="ask" not in request.POST
            )
        if verb != "resume":
            raise BadRequest("Invalid action.")
        changed = resume_queue(self, request, name)
        has_warned = warn_about_global_pause(request)
        if changed:
            self.log_change(request, Queue(name=name), "Resumed.")
            text = _("“%(name)s” was resumed.")
            self.message_user(request, text % {"name": name}, messages.SUCCESS)
        elif changed is not None and not has_warned:
            text = _("“%(name)s” was already in that state; nothing was changed.")
            self.message_user(request, text % {"name": name}, messages.WARNING)
        return None


# --- Template context for the dashboard's tables

# Maximum rows shown in each table. Further rows are summarized as "and N more".
MAX_SHOWN_WORKERS = 50
MAX_SHOWN_SCHEDULES = 30
MAX_SHOWN_FAILING_TASKS = 20
MAX_SHOWN_TASK_TIMINGS = 30
MAX_SHOWN_PAUSED_KEYS = 5
# Maximum number of running jobs shown for each worker.
MAX_SHOWN_JOBS_PER_WORKER = 5
LAST_HOUR_CHART = ChartSpec(
    "hour", gettext_lazy("Last hour, per minute"), lambda at: at.minute % 15 == 0
)
LAST_DAY_CHART = ChartSpec(
    "day",
    gettext_lazy("Last day, per 15 minutes"),
    lambda at: at.minute == 0 and at.hour % 4 == 0,
)


def get_overview_context(
    snapshot: Overview, now: datetime, urls: AdminUrlBuilder
) -> dict[str, Any]:
    """Return the template context for the dashboard's tiles, charts and tables."""
    figures, history = snapshot.figures, snapshot.history
    jobs_by_worker = defaultdict(list)
    for job in snapshot.running:
        jobs_by_worker[job.worker].append(job)
    workers = _build_worker_rows(figures.workers, jobs_by_worker, urls)
    last_failures = {(item.queue, item.task): item for item in snapshot.last_failures}
    failing = figures.failures[:MAX_SHOWN_FAILING_TASKS]
    since = now - timedelta(seconds=figures.window)
    failed_url = partial(
        urls.changelist_url,
        Job,
        status__exact=Status.FAILED,
        ended_since=since.isoformat(),
    )
    return {
        "figures": figures,
        "queues_url": urls.changelist_url(Queue),
        "workers_url": urls.changelist_url(Worker),
        "schedules_url": urls.changelist_url(Schedule),
        "failed_url": failed_url(),
        "problems": [
            _build_problem_context(item, urls) for item in snapshot.health.problems
        ],
        "warnings": [
            _build_problem_context(item, urls) for item in snapshot.health.warnings
        ]
        + _build_pause_warnings(figures.paused_keys, urls),
        "now": format_local_time(now),
        "zone": timezone.get_current_timezone_name(),
        "tiles": _build_summary_tiles(snapshot, urls, failed_url()),
        "charts": [
            build_chart_context(spec, bars, urls.changelist_url(Job), history.until)
            for spec, bars in (
                (LAST_HOUR_CHART, history.hour),
                (LAST_DAY_CHART, history.day),
            )
        ],
        "counted_until": history.until and format_local_time(history.until),
        "queues": build_queue_rows(figures.queues, figures.database, urls),
        "more_queues": figures.more_queues,
        "workers": workers[:MAX_SHOWN_WORKERS],
        "more_workers": max(0, len(workers) - MAX_SHOWN_WORKERS) + figures.more_workers,
        "more_running": MAX_RUNNING_JOBS if snapshot.more_running else None,
        "failing": [
            _build_failing_task_row(
                item, last_failures.get((item.queue, item.task)), urls, failed_url
            )
            for item in failing
        ],
        "more_failing": len(figures.failures) - len(failing),
        "schedules": [
            _build_schedule_row(item, urls)
            for item in snapshot.schedules[:MAX_SHOWN_SCHEDULES]
        ],
        "more_schedules": max(0, len(snapshot.schedules) - MAX_SHOWN_SCHEDULES)
        + snapshot.more_schedules,
    }


def _build_problem_context(problem: Problem, urls: AdminUrlBuilder) -> dict[str, str]:
    """Return the message of a problem or warning, and a URL that lists the affected jobs."""
    if problem.kind in ("long_run", "old_snapshot") and problem.data.get("job"):
        return {
            "sentence": problem.sentence,
            "url": urls.change_url(Job, problem.data["job"]),
            "label": _("Show job %(job)s") % problem.data,
        }
    if "key" in problem.data:
        return {
            "sentence": problem.sentence,
            "url": urls.limits_url(q=problem.data["key"]),
            "label": _("Show the limit"),
        }
    filters = {
        "age": {"state": "ready"},
        "workers": {"state": "ready"},
        "blocked": {"state": "blocked"},
        "stuck": {"state": "blocked"},
        "paused": {"status__exact": Status.PENDING.value},
        "stranded": {"status__exact": Status.RUNNING.value},
    }.get(problem.kind)
    subject_filters = {
        key: problem.data[key] for key in problem.data.keys() & {"queue", "worker"}
    }
    url = (
        urls.changelist_url(Job, **subject_filters, **filters)
        if filters and subject_filters
        else ""
    )
    return {"sentence": problem.sentence, "url": url}


def _build_pause_warnings(
    keys: list[str], urls: AdminUrlBuilder
) -> list[dict[str, str]]:
    """Name the paused tasks and keys, which the health check ignores until many jobs wait."""
    if not keys:
        return []
    sentence = ngettext(
        "%(count)d task or key is paused: %(names)s",
        "%(count)d tasks or keys are paused: %(names)s",
        len(keys),
    )
    names = ", ".join(keys[:MAX_SHOWN_PAUSED_KEYS])
    names += ", …" if len(keys) > MAX_SHOWN_PAUSED_KEYS else "."
    sentence %= {"count": len(keys), "names": names}
    return [
        {"sentence": sentence, "url": urls.limits_url(), "label": _("Show the limits")}
    ]


def _build_summary_tiles(
    snapshot: Overview, urls: AdminUrlBuilder, failed_url: str
) -> list[dict[str, Any]]:
    """Return the headline numbers shown at the top of the dashboard."""
    figures = snapshot.figures
    live = sum(worker.is_live for worker in figures.workers)
    ages = figures.oldest_ready.values()
    retrying = count_retrying_jobs(
        Job._base_manager.using(figures.database).order_by(),
        MAX_JOB_COUNT,
        [queue.name for queue in figures.queues if queue.paused and queue.waiting],
    )
    return [
        {
            "label": _("Ready"),
            "value": _format_total_job_count(figures, "ready"),
            "url": urls.changelist_url(Job, state="ready") if ages else "",
        },
        {
            "label": _("Oldest ready"),
            "value": format_duration(max(ages))
            if ages
            else display.EMPTY_VALUE_DISPLAY,
        },
        {
            "label": _("Blocked"),
            "value": _format_total_job_count(figures, "blocked"),
            "url": urls.changelist_url(Job, state=ALL_BLOCKED),
        },
        {
            "label": _("Retrying"),
            "value": display.format_count(*retrying),
            "url": urls.changelist_url(Job, state="retrying"),
        },
        {
            "label": _("Running"),
            "value": _format_total_job_count(figures, "running"),
            "url": urls.changelist_url(Job, status__exact=Status.RUNNING),
        },
        {
            "label": _("Live workers"),
            "value": live,
            "url": urls.changelist_url(Worker, state="live"),
            "bad": not live and bool(ages),
        },
        {
            "label": _("Busy threads"),
            "value": _format_total_usage(figures.workers),
            "url": urls.changelist_url(Worker, state="live"),
        },
        {
            "label": _("Still failed, last hour"),
            "value": display.format_count(figures.failed, figures.failed_more),
            "bad": bool(figures.failed),
            "url": failed_url,
        },
    ]


def _format_total_usage(workers: list[WorkerFigures]) -> str:
    """Format the busy threads of all live workers, and say if some don't report them."""
    usages = [worker.usage for worker in workers if worker.is_live]
    if not usages:
        return display.EMPTY_VALUE_DISPLAY
    text = format_thread_usage(sum_thread_usage(usages))
    if any(usages) and not all(usages):
        return _("%(usage)s, others unknown") % {"usage": text}
    return text


def _build_worker_rows(
    workers: list[WorkerFigures],
    jobs_by_worker: dict[str, list[RunningJob]],
    urls: AdminUrlBuilder,
) -> list[dict[str, Any]]:
    """Return the rows of the worker table, with workers that are not live first."""
    worker_names = {worker.name for worker in workers}
    gone = [
        {
            "name": name,
            "state": "gone",
            "label": _("no longer listed"),
            **_build_running_jobs_context(jobs, urls),
        }
        for name, jobs in sorted(jobs_by_worker.items())
        if name not in worker_names
    ]
    listed = [
        {
            "name": worker.name,
            "url": urls.change_url(Worker, worker.pk),
            "state": worker.state,
            "label": WORKER_STATE_LABELS[worker.state],
            "seen": _("%(span)s ago") % {"span": format_duration(worker.unseen)},
            "busy": worker.is_live and format_thread_usage(worker.usage),
            "queues": render_served_queues(worker),
            **_build_running_jobs_context(jobs_by_worker.get(worker.name, []), urls),
        }
        for worker in workers
    ]
    return gone + sorted(listed, key=lambda row: row["state"] == "live")


def _build_running_jobs_context(
    jobs: list[RunningJob], urls: AdminUrlBuilder
) -> dict[str, Any]:
    return {
        "jobs": [
            {
                # Pass the id as a string, so that the template adds no thousands separators.
                "pk": str(job.job),
                "task": display.truncate_name(job.task),
                "url": urls.change_url(Job, job.job),
                "since": format_duration(job.seconds),
                "lease_past": job.lease_past,
            }
            for job in jobs[:MAX_SHOWN_JOBS_PER_WORKER]
        ],
        "more": max(0, len(jobs) - MAX_SHOWN_JOBS_PER_WORKER),
        "jobs_url": jobs
        and urls.changelist_url(
            Job, status__exact=Status.RUNNING, worker=jobs[0].worker
        ),
    }


def _build_failing_task_row(
    failures: Failures,
    last: LastFailure | None,
    urls: AdminUrlBuilder,
    failed_url: Callable[..., str],
) -> dict[str, Any]:
    return {
        "queue": failures.queue,
        "task": display.truncate_name(failures.task),
        "key": f"{failures.queue} {failures.task}",
        "count": display.format_count(failures.count, failures.more),
        "url": failed_url(queue=failures.queue, task=failures.task),
        "last": last
        and {
            "pk": str(last.job),
            "url": urls.change_url(Job, last.job),
            "ago": _("%(span)s ago") % {"span": format_duration(last.ago)},
            "error": last.exception_class.rpartition(".")[2],
        },
    }


def _build_task_timings_context(
    hour: dict[str, RunStats], day: dict[str, RunStats], urls: AdminUrlBuilder
) -> dict[str, Any]:
    """Return the context for the table of task timings, sorted by total run time, descending."""
    names = sorted(day, key=lambda name: (-day[name].run_times.total_seconds, name))
    tasks = [
        {
            "key": name,
            "name": display.truncate_name(name),
            "url": urls.task_url(name),
            "hour": _format_percentiles(hour.get(name, RunStats())),
            "day": _format_percentiles(day[name]),
        }
        for name in names[:MAX_SHOWN_TASK_TIMINGS]
    ]
    return {
        "tasks": tasks,
        "tasks_url": urls.task_list_url(),
        "more_tasks": len(names) - len(tasks),
    }


def _format_percentiles(stats: RunStats) -> dict[str, str]:
    """Format the median and 95th percentile of the wait time and of the run time."""
    return {
        name: " / ".join(
            format_estimated_duration(times.quantile(part)) for part in (0.5, 0.95)
        )
        for name, times in (("wait", stats.wait_times), ("run", stats.run_times))
    }


def _build_schedule_row(
    schedule: ScheduleFigures, urls: AdminUrlBuilder
) -> dict[str, Any]:
    in_other_tz = (
        schedule.kind == CRON and schedule.tz != timezone.get_current_timezone_name()
    )
    return {
        "name": schedule.name,
        "url": urls.change_url(Schedule, schedule.pk),
        "expression": display.format_schedule_expression(
            schedule.kind, schedule.expression
        ),
        "zone": schedule.tz if in_other_tz else "",
        "state": schedule.state,
        "label": display.get_schedule_state_label(schedule.state),
        "paused_by": schedule.paused_by,
        "next": display.or_dash(format_local_time, schedule.next_tick),
        "late": format_duration(schedule.late)
        if schedule.is_bad and schedule.late
        else "",
        "last": display.or_dash(format_local_time, schedule.last_tick),
        "last_job": "" if schedule.last_job is None else str(schedule.last_job),
        "last_job_url": ""
        if schedule.last_job is None
        else urls.change_url(Job, schedule.last_job),
        "problem": schedule.problem,
    }


def _format_total_job_count(figures: Figures, name: str) -> str:
    """Format the total of one job count, such as "ready", over all queues."""
    total = sum(
        min(getattr(queue, name) or 0, MAX_JOB_COUNT) for queue in figures.queues
    )
    more = figures.more_queues > 0 or any(
        name in queue.more for queue in figures.queues
    )
    return display.format_count(total, more)
