"""Show on one page of the admin how all queues, workers and schedules are.

The open page asks for its changing region every few seconds. `monitoring.overview` reads the
figures, of which the functions below make the page's tables.
"""

import logging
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
from django.urls import URLPattern, path, reverse
from django.utils import timezone
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_leasequeue import db
from django_leasequeue.admin import display
from django_leasequeue.admin.base import HAS_LIST_OF_CRUMBS, Links, ReadOnlyAdmin, may
from django_leasequeue.admin.charts import Kind, chart
from django_leasequeue.admin.queues import ask_for_reason
from django_leasequeue.admin.workers import STATES
from django_leasequeue.models import Job, Queue, Schedule, Worker
from django_leasequeue.monitoring import (
    MOST_COUNTED,
    MOST_RUNNING,
    Failures,
    Figures,
    LastFailure,
    Overview,
    Problem,
    QueueFigures,
    RunningJob,
    ScheduleFigures,
    WorkerFigures,
    overview,
)
from django_leasequeue.monitoring.run_counts import OTHER, RunStats, task_times
from django_leasequeue.schedules.cron import CRON
from django_leasequeue.states import NOT_BLOCKED, Status
from django_leasequeue.time_formats import local_time, span

logger = logging.getLogger("django_leasequeue.admin")
# Seconds between two refreshes of an open page.
EVERY = 5
# Seconds for which failures are counted, as the page's words have it.
WINDOW = 3600.0
# The page's name among the site's addresses.
NAME = "leasequeue_dashboard"


class DashboardAdmin(ReadOnlyAdmin):
    """Adds the dashboard to the admin of jobs, so that each admin site with jobs has it."""

    def get_urls(self) -> list[URLPattern]:
        page = self.admin_site.admin_view(self.dashboard)
        return [
            path("dashboard/", page, name=NAME),
            # The name by which the start page links to DashboardEntry.
            path("dashboard/", page, name=f"{NAME}_changelist"),
            *super().get_urls(),
        ]

    def dashboard(self, request: HttpRequest) -> HttpResponse:
        """Show the page, or with `?region` only what changes. A POST pauses or resumes a queue."""
        if not self.has_view_permission(request):
            raise PermissionDenied
        if request.method == "POST":
            if "ask" in request.POST and may(request, "leasequeue.pause_queue"):
                name = request.POST.get("queue", "")
                fields = [("verb", "pause"), ("queue", name)]
                return ask_for_reason(self, request, [name], fields)
            self._pause_or_resume(request)
            return HttpResponseRedirect(reverse(f"{self.admin_site.name}:{NAME}"))
        request.current_app = self.admin_site.name
        is_region = "region" in request.GET
        context: dict[str, Any] = {"url": reverse(f"{self.admin_site.name}:{NAME}")}
        if not is_region:
            context |= {
                **self.admin_site.each_context(request),
                "title": _("Dashboard"),
                "opts": self.opts,
                "every": EVERY,
                "has_list_of_crumbs": HAS_LIST_OF_CRUMBS,
            }
        status = HTTPStatus.OK
        try:
            using = router.db_for_write(Job)
            found, now = overview(using, WINDOW), db.database_now(using)
            links = Links(self.admin_site, request)
            context |= rows_of(found, now, links) | _tasks(*task_times(using), links)
            context["may_pause"] = may(request, "leasequeue.pause_queue")
        except Error:
            logger.exception("Could not load the dashboard.")
            status = HTTPStatus.SERVICE_UNAVAILABLE
        name = "dashboard_region" if is_region else "dashboard"
        template = f"admin/leasequeue/{name}.html"
        return TemplateResponse(request, template, context, status=status)

    def _pause_or_resume(self, request: HttpRequest) -> None:
        if not may(request, "leasequeue.pause_queue"):
            raise PermissionDenied
        pause = partial(Queue.objects.pause, reason=request.POST.get("reason", ""))
        verbs: dict[str, tuple[Callable[..., bool], str, str]] = {
            "pause": (pause, "Paused.", _("“%(name)s” was paused.")),
            "resume": (Queue.objects.resume, "Resumed.", _("“%(name)s” was resumed.")),
        }
        name = request.POST.get("queue", "")
        try:
            verb, logged, message = verbs[request.POST.get("verb", "")]
            changed = verb(name, by=request.user.get_username())
        except (KeyError, ValueError) as error:
            raise BadRequest("Invalid queue name or action.") from error
        if changed:
            self.log_change(request, Queue(name=name), logged)
            self.message_user(request, message % {"name": name}, messages.SUCCESS)
        else:
            text = _("“%(name)s” was already in that state; nothing was changed.")
            self.message_user(request, text % {"name": name}, messages.WARNING)


class DashboardEntry(ReadOnlyAdmin):
    """Lists the dashboard on the admin's start page and in its sidebar. It has no pages."""

    def get_urls(self) -> list[URLPattern]:
        return []

    def has_view_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Whether the site has the dashboard, and the user may open it."""
        site = self.admin_site
        jobs = site.get_model_admin(Job) if site.is_registered(Job) else None
        return isinstance(jobs, DashboardAdmin) and jobs.has_view_permission(request)


# --- The tables of the page, made of the figures

# Rows that the page shows of each; of more it says how many there are.
MOST_WORKERS = 50
MOST_SCHEDULES = 30
MOST_FAILING = 20
MOST_TASKS = 30
# Jobs that are shown of one worker.
MOST_JOBS = 5
HOUR = Kind(
    "hour", gettext_lazy("Last hour, per minute"), lambda at: at.minute % 15 == 0
)
DAY = Kind(
    "day",
    gettext_lazy("Last day, per 15 minutes"),
    lambda at: at.minute == 0 and at.hour % 4 == 0,
)


def rows_of(found: Overview, now: datetime, links: Links) -> dict[str, Any]:
    """Return the template's context."""
    figures = found.figures
    runs = defaultdict(list)
    for job in found.running:
        runs[job.worker].append(job)
    workers = _workers(figures.workers, runs, links)
    last = {(one.queue, one.task): one for one in found.last_failures}
    failing = figures.failures[:MOST_FAILING]
    since = now - timedelta(seconds=figures.window)
    failed_url = partial(
        links.list, Job, status__exact=Status.FAILED, ended_since=since.isoformat()
    )
    return {
        "lists": [
            {"label": model._meta.verbose_name_plural, "url": links.list(model)}
            for model in (Job, Queue, Worker, Schedule)
            if links.list(model)
        ],
        "found": figures,
        "queues_url": links.list(Queue),
        "workers_url": links.list(Worker),
        "schedules_url": links.list(Schedule),
        "failed_url": failed_url(),
        "problems": [_notice(one, links) for one in found.health.problems],
        "warnings": [_notice(one, links) for one in found.health.warnings],
        "now": local_time(now),
        "zone": timezone.get_current_timezone_name(),
        "tiles": _tiles(found, links, failed_url()),
        "charts": [
            chart(HOUR, found.history.hour, links.list(Job), found.history.until),
            chart(DAY, found.history.day, links.list(Job), found.history.until),
        ],
        "counted_until": found.history.until and local_time(found.history.until),
        "queues": [_queue(one, links) for one in figures.queues],
        "more_queues": figures.more_queues,
        "workers": workers[:MOST_WORKERS],
        "more_workers": max(0, len(workers) - MOST_WORKERS) + figures.more_workers,
        "more_running": MOST_RUNNING if found.more_running else None,
        "failing": [
            _failing(one, last.get((one.queue, one.task)), links, failed_url)
            for one in failing
        ],
        "more_failing": len(figures.failures) - len(failing),
        "schedules": [
            _schedule(one, links) for one in found.schedules[:MOST_SCHEDULES]
        ],
        "more_schedules": max(0, len(found.schedules) - MOST_SCHEDULES)
        + found.more_schedules,
    }


def _notice(problem: Problem, links: Links) -> dict[str, str]:
    """Return a problem or a warning, with the address of the jobs that it is about."""
    filters = {
        "age": {"state": "ready"},
        "workers": {"state": "ready"},
        "blocked": {"state": "blocked"},
        "stuck": {"state": "blocked"},
        "paused": {"status__exact": Status.PENDING.value},
        "stranded": {"status__exact": Status.RUNNING.value},
    }.get(problem.kind)
    about = {
        key: problem.data[key] for key in problem.data.keys() & {"queue", "worker"}
    }
    url = links.list(Job, **about, **filters) if filters and about else ""
    return {"sentence": problem.sentence, "url": url}


def _tiles(found: Overview, links: Links, failed_url: str) -> list[dict[str, Any]]:
    figures = found.figures
    live = sum(worker.is_live for worker in figures.workers)
    ages = figures.oldest_ready.values()
    ready = {"state": "ready"}
    if any(one.paused for one in (*figures.queues, *figures.held_back)):
        # The tile does not count due jobs of paused queues.
        ready["queue__in"] = ",".join(one.name for one in figures.queues if one.ready)
    return [
        {
            "label": _("Ready"),
            "value": _sum(figures, "ready"),
            "url": links.list(Job, **ready) if ages else "",
        },
        {
            "label": _("Oldest ready"),
            "value": span(max(ages)) if ages else display.EMPTY,
        },
        {
            "label": _("Blocked"),
            "value": _sum(figures, "blocked"),
            "url": links.list(Job, state="blocked"),
        },
        {
            "label": _("Running"),
            "value": _sum(figures, "running"),
            "url": links.list(Job, status__exact=Status.RUNNING),
        },
        {
            "label": _("Live workers"),
            "value": live,
            "url": links.list(Worker, state="live"),
            "bad": not live and bool(ages),
        },
        {
            "label": _("Failed in the last hour"),
            "value": display.number(figures.failed, figures.failed_more),
            "bad": bool(figures.failed),
            "url": failed_url,
        },
    ]


def _queue(one: QueueFigures, links: Links) -> dict[str, Any]:
    query = {"queue": one.name}
    return {
        "name": one.name,
        "url": links.list(Job, **query),
        "paused": one.paused,
        "pause": _pause(one),
        "ready": display.EMPTY if one.ready is None else _counted(one, "ready"),
        "oldest": display.EMPTY if one.oldest_ready is None else span(one.oldest_ready),
        "waiting": _counted(one, "waiting"),
        "waiting_url": links.list(
            Job,
            **query,
            status__exact=Status.PENDING,
            blocked__in=",".join(map(str, NOT_BLOCKED)),
        ),
        "ready_url": "" if one.paused else links.list(Job, **query, state="ready"),
        "blocked_url": links.list(Job, **query, state="blocked"),
        "workers_url": links.list(Worker, state="live", takes=one.name),
        "blocked": _counted(one, "blocked"),
        "running": _counted(one, "running"),
        "running_url": links.list(Job, **query, status__exact=Status.RUNNING.value),
        "workers": one.workers,
        "unattended": bool(one.ready) and not one.workers,
    }


def _pause(one: QueueFigures) -> str:
    if one.paused_at is None:
        return ""
    words = {"by": one.paused_by, "at": local_time(one.paused_at)}
    text = _("by %(by)s, %(at)s") if one.paused_by else _("since %(at)s")
    return f"{text % words}: {one.reason}" if one.reason else text % words


def _workers(
    workers: list[WorkerFigures], runs: dict[str, list[RunningJob]], links: Links
) -> list[dict[str, Any]]:
    """Return the workers, first those that are silent or gone: people have to look after them."""
    known = {worker.name for worker in workers}
    gone = [
        {
            "name": name,
            "state": "gone",
            "label": _("no longer listed"),
            **_jobs(jobs, links),
        }
        for name, jobs in sorted(runs.items())
        if name not in known
    ]
    listed = [
        {
            "name": worker.name,
            "url": links.page(Worker, worker.pk),
            "state": worker.state,
            "label": STATES[worker.state],
            "seen": _("%(span)s ago") % {"span": span(worker.unseen)},
            "queues": display.names(worker.queues),
            **_jobs(runs.get(worker.name, []), links),
        }
        for worker in workers
    ]
    return gone + sorted(listed, key=lambda one: one["state"] == "live")


def _jobs(jobs: list[RunningJob], links: Links) -> dict[str, Any]:
    return {
        "jobs": [
            {
                "pk": str(job.job),  # else in the language's groups of digits
                "task": display.short(job.task),
                "url": links.page(Job, job.job),
                "since": span(job.seconds),
                "lease_past": job.lease_past,
            }
            for job in jobs[:MOST_JOBS]
        ],
        "more": max(0, len(jobs) - MOST_JOBS),
        "jobs_url": jobs
        and links.list(Job, status__exact=Status.RUNNING, worker=jobs[0].worker),
    }


def _failing(
    one: Failures,
    last: LastFailure | None,
    links: Links,
    failed_url: Callable[..., str],
) -> dict[str, Any]:
    return {
        "queue": one.queue,
        "task": display.short(one.task),
        "key": f"{one.queue} {one.task}",
        "count": display.number(one.count, one.more),
        "url": failed_url(queue=one.queue, task=one.task),
        "last": last
        and {
            "pk": str(last.job),
            "url": links.page(Job, last.job),
            "ago": _("%(span)s ago") % {"span": span(last.ago)},
            "error": last.exception_class,
        },
    }


def _tasks(
    hour: dict[str, RunStats], day: dict[str, RunStats], links: Links
) -> dict[str, Any]:
    """Return the times of tasks, first of those that kept the workers busy longest."""
    names = sorted(day, key=lambda name: (-day[name].run.sum, name))
    tasks = [
        {
            "key": name,
            "name": display.short(name),
            "url": "" if name == OTHER else links.list(Job, task=name),
            "hour": _times(hour.get(name, RunStats())),
            "day": _times(day[name]),
        }
        for name in names[:MOST_TASKS]
    ]
    return {"tasks": tasks, "more_tasks": len(names) - len(tasks)}


def _times(stats: RunStats) -> dict[str, str]:
    """Return median and 95th percentile of the wait and of the run."""
    return {
        name: " / ".join(display.estimate(times.quantile(part)) for part in (0.5, 0.95))
        for name, times in (("wait", stats.wait), ("run", stats.run))
    }


def _schedule(one: ScheduleFigures, links: Links) -> dict[str, Any]:
    in_other_tz = one.kind == CRON and one.tz != timezone.get_current_timezone_name()
    return {
        "name": one.name,
        "url": links.page(Schedule, one.pk),
        "expression": display.expression(one.kind, one.expression),
        "zone": one.tz if in_other_tz else "",
        "state": one.state,
        "label": display.state_of_schedule(one.state),
        "paused_by": one.paused_by,
        "next": display.EMPTY if one.next_tick is None else local_time(one.next_tick),
        "late": span(one.late) if one.is_bad and one.late else "",
        "last": display.EMPTY if one.last_tick is None else local_time(one.last_tick),
        "last_job": "" if one.last_job is None else str(one.last_job),
        "last_job_url": "" if one.last_job is None else links.page(Job, one.last_job),
        "problem": one.problem,
    }


def _sum(figures: Figures, name: str) -> str:
    total = sum(min(getattr(one, name) or 0, MOST_COUNTED) for one in figures.queues)
    more = figures.more_queues > 0 or any(name in one.more for one in figures.queues)
    return display.number(total, more)


def _counted(one: QueueFigures, name: str) -> str:
    return display.number(min(getattr(one, name), MOST_COUNTED), name in one.more)
