"""Show worker processes in the admin, and the jobs that each runs."""

from typing import Any

from django.contrib import admin
from django.db import router
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.utils.translation import gettext_lazy as _

from django_leasequeue import db, time_formats
from django_leasequeue.admin import display
from django_leasequeue.admin.base import (
    Links,
    ReadOnlyAdmin,
)
from django_leasequeue.admin.display import group
from django_leasequeue.admin.job_filters import ExactFilter
from django_leasequeue.jobs.queues import accepts
from django_leasequeue.models import Job, Worker
from django_leasequeue.models.worker import worker_state
from django_leasequeue.states import Status

# Running jobs that a worker's page lists.
MOST_JOBS = 100
QUEUES = display.column(Worker, "queues", display.names)
STATES = {
    "live": _("live"),
    "stalled": _("stalled"),
    "silent": _("dead or unreachable"),
}


class StateFilter(admin.SimpleListFilter):
    """Workers that are live, stalled or silent."""

    title = _("state")
    parameter_name = "state"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        return list(STATES.items())

    def queryset(self, request: HttpRequest, queryset: Any) -> Any:
        if self.value() is None:
            return queryset
        if self.value() == "stalled":
            return queryset.stalled()
        return queryset.live() if self.value() == "live" else queryset.silent()


class TakesFilter(ExactFilter):
    """Workers that take a queue, by a link from the dashboard."""

    title = _("queue")
    parameter_name = "takes"

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        queue = self.value()
        if queue is None:
            return queryset
        rows = queryset.values_list("pk", "queues", "exclude")
        ids = [pk for pk, queues, exclude in rows if accepts(queues, exclude, queue)]
        return queryset.filter(pk__in=ids)


class WorkerAdmin(ReadOnlyAdmin):
    """Worker processes that were seen lately, or that ended without saying so."""

    list_display = ("name", "state", "last_seen", QUEUES, "host", "pid", "age")
    list_filter = (StateFilter, TakesFilter)
    listed_fields = (
        "name",
        "host",
        "pid",
        "queues",
        "started_at",
        "last_seen_at",
        "stalled_at",
    )
    sortable_by = ("name",)

    fieldsets = (
        group(None, "name", ("state", "host", "pid")),
        group(
            _("Times"),
            display.columns(
                Worker,
                time_formats.local_time,
                "started_at",
                "last_seen_at",
                "stalled_at",
            ),
        ),
        group(
            _("Queues and tasks"),
            *display.columns(
                Worker, display.pretty, "queues", "exclude", "tasks", "versions"
            ),
        ),
    )

    def render_change_form(
        self, request: HttpRequest, context: dict[str, Any], *args: Any, **kwargs: Any
    ) -> HttpResponse:
        """Begin the page with the jobs that the worker runs, if the user may see jobs."""
        worker, links = context["original"], Links(self.admin_site, request)
        if url := links.list(Job, status__exact=Status.RUNNING, worker=worker.name):
            rows = Job.objects.using(router.db_for_write(Job))
            held = rows.filter(
                status=Status.RUNNING,
                processing_until__isnull=False,
                worker=worker.name,
            ).order_by("processing_until", "id")
            held = db.force_index(held, "leasequeue_lease")
            jobs = list(held.values_list("pk", "task", "queue", "last_attempted_at"))
            now = worker.read_at
            jobs.sort(key=lambda job: (job[3] or now, job[0]))
            context["jobs_url"] = url
            context["more_jobs"] = len(jobs[MOST_JOBS:])
            context["jobs"] = [
                (
                    display.link(links.page(Job, pk), pk),
                    display.short(task),
                    queue,
                    display.age(since or now, now),
                )
                for pk, task, queue, since in jobs[:MOST_JOBS]
            ]
        return super().render_change_form(request, context, *args, **kwargs)

    @admin.display(description=_("state"))
    def state(self, worker: Any) -> Any:
        """Whether it is live, stalled, or was not seen for a minute."""
        unseen = (worker.read_at - worker.last_seen_at).total_seconds()
        return STATES[worker_state(worker.last_seen_at, worker.stalled_at, unseen)]

    @admin.display(description=_("age"))
    def age(self, worker: Any) -> str:
        """How long ago it was started, by the database's clock."""
        return display.age(worker.started_at, worker.read_at)

    @admin.display(description=_("last seen"))
    def last_seen(self, worker: Any) -> str:
        """How long ago, by the database's clock."""
        return display.age(worker.last_seen_at, worker.read_at)
