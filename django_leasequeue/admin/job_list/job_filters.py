"""The filters in the sidebar of the admin's job list.

They only add conditions to the queryset. job_range.py decides how to run the query
efficiently.
"""

from datetime import UTC, datetime, timedelta
from typing import Any

from django.contrib import admin
from django.contrib.admin.options import IncorrectLookupParameters
from django.db.models import QuerySet
from django.http import HttpRequest
from django.utils import timezone
from django.utils.translation import gettext_lazy as _

from django_leasequeue.admin.base import can_view_summaries, discover_tasks
from django_leasequeue.admin.job_list.job_range import (
    get_queue_names,
    parse_url_datetime,
)
from django_leasequeue.jobs.errors.error_filter import MAY_HAVE_ERROR, ErrorFilter
from django_leasequeue.jobs.why.obstacles import (
    ALL_BLOCKED,
    PendingState,
    get_filter_for_pending_state,
)
from django_leasequeue.models import Job, Schedule
from django_leasequeue.monitoring.errors.known_errors import get_known_exception_classes
from django_leasequeue.tasks import registry
from django_leasequeue.utils.time_formats import format_local_time

# Maximum number of choices that a filter lists.
MAX_FILTER_CHOICES = 200


class ExactValueFilter(admin.SimpleListFilter):
    """A list filter that matches one column exactly.

    It accepts any value in the URL, even one that the sidebar doesn't list as a choice.
    """

    parameter_name: Any
    # Whether the choices are read from tables that get_queryset() doesn't limit.
    has_summary_choices = True

    def get_choice_values(self, jobs: QuerySet[Job]) -> list[str]:
        """Return the values to list as choices."""
        return []

    def lookups(
        self, request: HttpRequest, model_admin: "admin.ModelAdmin[Any]"
    ) -> list[tuple[str, str]]:
        names, site = [], model_admin.admin_site
        if not self.has_summary_choices or can_view_summaries(site, request):
            jobs = model_admin.get_queryset(request)
            names = self.get_choice_values(jobs)[:MAX_FILTER_CHOICES]
        if len(names) == MAX_FILTER_CHOICES:
            template = _("%(title)s (the first %(count)d)")
            self.title = template % {"title": self.title, "count": MAX_FILTER_CHOICES}
        value = self.value()
        if value is not None and value not in names:
            names.append(value)
        return [(name, name) for name in names]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        value = self.value()
        return (
            queryset
            if value is None
            else queryset.filter(**{self.parameter_name: value})
        )


class QueueFilter(ExactValueFilter):
    """Filter by queue. The choices are the queues that have jobs, read from an index."""

    title = _("queue")
    parameter_name = "queue"

    def get_choice_values(self, jobs: QuerySet[Job]) -> list[str]:
        return get_queue_names(jobs)


class TaskFilter(ExactValueFilter):
    """Filter by task. The choices come from the registry, to avoid scanning the job table."""

    title = _("task")
    parameter_name = "task"
    has_summary_choices = False

    def get_choice_values(self, jobs: QuerySet[Job]) -> list[str]:
        discover_tasks()
        return registry.get_task_names()


class ScheduleFilter(ExactValueFilter):
    """Filter by the schedule that dispatched the job."""

    title = _("schedule")
    parameter_name = "schedule"

    def get_choice_values(self, jobs: QuerySet[Job]) -> list[str]:
        names = Schedule.objects.using(jobs.db).order_by("name")
        return list(names.values_list("name", flat=True)[:MAX_FILTER_CHOICES])


class GroupFilter(ExactValueFilter):
    """Filter by group. It lists no choices, and is reached by a link on a job's page."""

    title = _("group")
    parameter_name = "group"


class ShareFilter(ExactValueFilter):
    """Filter by share. It lists no choices, and is reached by a link on a job's page."""

    title = _("share")
    parameter_name = "share"


class WorkerFilter(ExactValueFilter):
    """Filter by worker. It lists no choices; the worker page and the dashboard link to it."""

    title = _("worker")
    parameter_name = "worker"


class ErrorClassFilter(ExactValueFilter):
    """Filter by the current error's class or cause."""

    title = _("error")
    parameter_name = "error"
    # If false, the filter selects all jobs that can have an error.
    compares_errors = True

    def get_choice_values(self, jobs: QuerySet[Job]) -> list[str]:
        names = get_known_exception_classes(jobs.db, MAX_FILTER_CHOICES)
        return sorted({name.removeprefix("builtins.") for name in names})

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        if not (value := self.value()):
            return queryset
        jobs = queryset.filter(MAY_HAVE_ERROR)
        if not self.compares_errors:
            return jobs
        condition: dict[str, Any] = {self.parameter_name: value}
        ids = list(jobs.values_list("pk", flat=True))
        return jobs.filter(pk__in=ErrorFilter(**condition).filter_ids(jobs, ids))


class ErrorMessageFilter(ErrorClassFilter):
    """Filter by a part of the current error's message. It lists no choices."""

    title = _("error message")
    parameter_name = "message"

    def get_choice_values(self, jobs: QuerySet[Job]) -> list[str]:
        return []


class PendingStateFilter(admin.SimpleListFilter):
    """Filter pending jobs by their state, such as ready or blocked."""

    title = _("state of pending jobs")
    parameter_name = "state"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        # Only the counts of blocked jobs link to this choice.
        if self.value() == ALL_BLOCKED:
            return [*PendingState.choices, (ALL_BLOCKED, _("Blocked, even if paused"))]
        return list(PendingState.choices)

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        state = self.value()
        if state is None:
            return queryset
        if state not in (*PendingState.values, ALL_BLOCKED):
            raise IncorrectLookupParameters(f"{state!r} is not a valid state.")
        return queryset.filter(get_filter_for_pending_state(state, queryset.db))


class FinishedAtFilter(admin.SimpleListFilter):
    """Base class for filters that compare `finished_at` with a datetime from the URL."""

    lookup: str

    def get_preset_choices(self) -> dict[str, Any]:
        """Return the preset choices, as a mapping of ISO 8601 datetime to label."""
        return {}

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        presets = self.get_preset_choices()
        if value := self.value():
            presets.setdefault(value, format_local_time(parse_url_datetime(value)))
        return list(presets.items())

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        value = self.value()
        return (
            queryset.filter(**{self.lookup: parse_url_datetime(value)})
            if value
            else queryset
        )


class FinishedSinceFilter(FinishedAtFilter):
    """Filter for jobs that finished at or after a given time."""

    title = _("finished since")
    parameter_name = "ended_since"
    lookup = "finished_at__gte"

    def get_preset_choices(self) -> dict[str, Any]:
        # The web server's clock is used instead of the database's, since these preset
        # choices don't need to be exact.
        now = datetime.now(UTC).replace(second=0, microsecond=0)
        instants = {
            now - timedelta(hours=1): _("An hour ago"),
            timezone.localtime(now).replace(hour=0, minute=0): _("Midnight"),
            now - timedelta(days=1): _("24 hours ago"),
            now - timedelta(days=7): _("7 days ago"),
        }
        return {at.isoformat(): label for at, label in instants.items()}


class FinishedBeforeFilter(FinishedAtFilter):
    """Filter for jobs that finished before a given time."""

    title = _("finished before")
    parameter_name = "ended_until"
    lookup = "finished_at__lt"
