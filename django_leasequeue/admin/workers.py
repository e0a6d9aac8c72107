"""Show worker processes in the admin, and the jobs that each runs."""

from typing import Any

from django.contrib import admin
from django.db import router
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.utils.html import escape
from django.utils.safestring import mark_safe
from django.utils.translation import gettext_lazy as _

from django_leasequeue.admin import display
from django_leasequeue.admin.base import AdminUrlBuilder, ReadOnlyAdmin, get_job_table
from django_leasequeue.admin.display import fieldset
from django_leasequeue.admin.job_list.job_filters import ExactValueFilter
from django_leasequeue.jobs.thread_usage import ThreadUsage, format_thread_usage
from django_leasequeue.jobs.timed_workers import TimedWorkerStatus, get_timed_workers
from django_leasequeue.models import Job, Worker
from django_leasequeue.models.worker import get_worker_state
from django_leasequeue.monitoring import WorkerFigures
from django_leasequeue.monitoring.current import scan_running_jobs
from django_leasequeue.states import Status
from django_leasequeue.tasks.queue_selection import worker_serves_queue
from django_leasequeue.utils import time_formats

# Maximum number of running jobs listed on a worker's page.
MAX_SHOWN_JOBS = 100
WORKER_STATE_LABELS = {
    "live": _("live"),
    "stalled": _("stalled"),
    "silent": _("dead or unreachable"),
}


def render_served_queues(worker: Worker | WorkerFigures | TimedWorkerStatus) -> str:
    """Render the queues that a worker serves, such as "* except exports"."""
    queues = display.render_name_list(worker.queues)
    if not worker.exclude:
        return queues
    params = {"queues": queues, "excluded": display.render_name_list(worker.exclude)}
    return mark_safe(escape(_("%(queues)s except %(excluded)s")) % params)


QUEUES_FIELD = display.make_row_display(Worker, "queues", render_served_queues)


class WorkerStateFilter(admin.SimpleListFilter):
    """Filter workers by state.

    A worker is "live", "stalled" (it has stopped claiming jobs or saving their
    results), or "silent" (it has sent no recent heartbeat).
    """

    title = _("state")
    parameter_name = "state"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        return list(WORKER_STATE_LABELS.items())

    def queryset(self, request: HttpRequest, queryset: Any) -> Any:
        if self.value() is None:
            return queryset
        if self.value() == "stalled":
            return queryset.stalled()
        return queryset.live() if self.value() == "live" else queryset.silent()


class WorkerQueueFilter(ExactValueFilter):
    """Filter for the workers that accept jobs from a queue. The dashboard links to it."""

    title = _("queue")
    parameter_name = "takes"

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        queue = self.value()
        if queue is None:
            return queryset
        rows = queryset.values_list("pk", "queues", "exclude")
        ids = [
            pk
            for pk, queues, exclude in rows
            if worker_serves_queue(queues, exclude, queue)
        ]
        return queryset.filter(pk__in=ids)


def _get_state(worker: Any) -> str:
    seconds_since_seen = (worker.read_at - worker.last_seen_at).total_seconds()
    return get_worker_state(worker.last_seen_at, worker.stalled_at, seconds_since_seen)


class WorkerAdmin(ReadOnlyAdmin):
    """The admin for workers that are running, or that exited without deregistering."""

    list_display = (
        "name",
        "state",
        "busy",
        "last_seen",
        QUEUES_FIELD,
        "host",
        "pid",
        "age",
    )
    list_filter = (WorkerStateFilter, WorkerQueueFilter)
    listed_fields = (
        "name",
        "host",
        "pid",
        "queues",
        "exclude",
        "started_at",
        "last_seen_at",
        "stalled_at",
        *ThreadUsage._fields,
    )
    sortable_by = ("name",)

    fieldsets = (
        fieldset(
            None,
            "name",
            ("state", "host", "pid"),
            display.make_field_displays(
                Worker, display.format_count, *ThreadUsage._fields, "idle_seconds"
            ),
        ),
        fieldset(
            _("Times"),
            display.make_field_displays(
                Worker,
                time_formats.format_local_time,
                "started_at",
                "last_seen_at",
                "stalled_at",
            ),
        ),
        fieldset(
            _("Queues and tasks"),
            *display.make_field_displays(
                Worker, display.render_name_list, "queues", "exclude", "tasks"
            ),
            display.make_field_display(Worker, "versions", display.render_json),
        ),
    )

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Also list the timed workers, which have no row between their starts."""

        # The template calls this, so nothing is read for a request that is refused.
        def describe_timed_workers() -> list[tuple[str, str]]:
            workers = get_timed_workers(router.db_for_write(Worker))
            return [(w.describe(), render_served_queues(w)) for w in workers]

        context = {"timed_workers": describe_timed_workers, **(extra_context or {})}
        return super().changelist_view(request, context)

    def get_fieldsets(self, request: HttpRequest, obj: Worker | None = None) -> Any:
        """Return the fieldsets, without the fields that are empty for this worker."""
        fieldsets = super().get_fieldsets(request, obj)
        if obj is None:
            return fieldsets
        optional = {name: (name,) for name in ("stalled_at", "exclude", "versions")}
        return list(display.omit_empty_fields(obj, fieldsets, optional))

    def render_change_form(
        self, request: HttpRequest, context: dict[str, Any], *args: Any, **kwargs: Any
    ) -> HttpResponse:
        """Add the worker's running jobs to its page, if the user may view summaries."""
        worker, urls = context["original"], AdminUrlBuilder(self.admin_site, request)
        if urls.can_view_summaries:
            running = scan_running_jobs(
                get_job_table(), processing_until__isnull=False, worker=worker.name
            )
            jobs = list(running.values_list("pk", "task", "queue", "last_attempted_at"))
            now = worker.read_at
            jobs.sort(key=lambda job: (job[3] or now, job[0]))
            context["jobs_url"] = urls.changelist_url(
                Job, status__exact=Status.RUNNING, worker=worker.name
            )
            context["more_jobs"] = len(jobs[MAX_SHOWN_JOBS:])
            context["jobs"] = [
                (
                    display.render_link(urls.change_url(Job, pk), pk),
                    display.truncate_name(task),
                    display.truncate_name(queue),
                    display.render_age(since or now, now),
                )
                for pk, task, queue, since in jobs[:MAX_SHOWN_JOBS]
            ]
        return super().render_change_form(request, context, *args, **kwargs)

    @admin.display(description=_("state"))
    def state(self, worker: Any) -> Any:
        """Show whether the worker is live, is stuck ("stalled"), or has sent no
        heartbeat for a minute.
        """
        state = _get_state(worker)
        colour = Status.SUCCEEDED if state == "live" else Status.FAILED
        return display.render_status_badge(colour, WORKER_STATE_LABELS[state])

    @admin.display(description=_("busy threads"))
    def busy(self, worker: Any) -> str:
        """Show how many threads of a live worker are running a job."""
        if _get_state(worker) != "live":
            return display.EMPTY_VALUE_DISPLAY
        return format_thread_usage(worker.usage)

    @admin.display(description=_("age"))
    def age(self, worker: Any) -> str:
        """Show how long ago the worker started, by the database's clock."""
        return display.render_age(worker.started_at, worker.read_at)

    @admin.display(description=_("last seen"))
    def last_seen(self, worker: Any) -> str:
        """Show the time since the worker's last heartbeat, by the database's clock."""
        return display.render_age(worker.last_seen_at, worker.read_at)
