"""The filters in the sidebar of the job list. job_range.py keeps filtered lists fast."""

import contextlib
from datetime import UTC, datetime, timedelta
from typing import Any

from django.contrib import admin
from django.contrib.admin.options import IncorrectLookupParameters
from django.db.models import QuerySet
from django.http import HttpRequest
from django.utils import timezone
from django.utils.translation import gettext_lazy as _

from django_leasequeue.admin.job_range import instant, queues
from django_leasequeue.jobs.obstacles import (
    State,
    in_state,
)
from django_leasequeue.models import Job, Schedule
from django_leasequeue.tasks import registry
from django_leasequeue.time_formats import local_time

# Names that a filter offers.
MOST_NAMES = 200


class ExactFilter(admin.SimpleListFilter):
    """Jobs with just this value in a column; also one that is not offered."""

    parameter_name: Any

    def names(self, jobs: QuerySet[Job]) -> list[str]:
        """Return the values to offer."""
        return []

    def lookups(
        self, request: HttpRequest, model_admin: "admin.ModelAdmin[Any]"
    ) -> list[tuple[str, str]]:
        names = self.names(model_admin.get_queryset(request))[:MOST_NAMES]
        if len(names) == MOST_NAMES:
            cut = _("%(title)s (the first %(count)d)")
            self.title = cut % {"title": self.title, "count": MOST_NAMES}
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


class QueueFilter(ExactFilter):
    """The queues that have jobs, read from the index."""

    title = _("queue")
    parameter_name = "queue"

    def names(self, jobs: QuerySet[Job]) -> list[str]:
        return queues(jobs)


class TaskFilter(ExactFilter):
    """The tasks that this process knows: to ask the jobs would be to read them all."""

    title = _("task")
    parameter_name = "task"

    def names(self, jobs: QuerySet[Job]) -> list[str]:
        # A web process need not have imported all tasks, and may not be able to.
        with contextlib.suppress(Exception):
            registry.autodiscover()
        return registry.names()


class ScheduleFilter(ExactFilter):
    """The schedules that there are."""

    title = _("schedule")
    parameter_name = "schedule"

    def names(self, jobs: QuerySet[Job]) -> list[str]:
        names = Schedule.objects.using(jobs.db).order_by("name")
        return list(names.values_list("name", flat=True)[:MOST_NAMES])


class GroupFilter(ExactFilter):
    """A group, by a link from one of its jobs: there is no list of groups to offer."""

    title = _("group")
    parameter_name = "group"


class WorkerFilter(ExactFilter):
    """A worker, by a link from its page or from the dashboard."""

    title = _("worker")
    parameter_name = "worker"


class StateFilter(admin.SimpleListFilter):
    """Pending jobs by what they wait for."""

    title = _("state of pending jobs")
    parameter_name = "state"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        return list(State.choices)

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        state = self.value()
        if state is None:
            return queryset
        if state not in State.values:
            raise IncorrectLookupParameters(f"{state!r} is not a valid state.")
        return queryset.filter(in_state(state))


class EndedFilter(admin.SimpleListFilter):
    """Jobs that ended on one side of an instant."""

    lookup: str

    def offered(self) -> dict[str, Any]:
        """Return the labels of the instants to offer, by their ISO form."""
        return {}

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        offered = self.offered()
        if value := self.value():
            offered.setdefault(value, local_time(instant(value)))
        return list(offered.items())

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        value = self.value()
        return queryset.filter(**{self.lookup: instant(value)}) if value else queryset


class EndedSinceFilter(EndedFilter):
    """Jobs that ended at an instant or later."""

    title = _("finished since")
    parameter_name = "ended_since"
    lookup = "finished_at__gte"

    def offered(self) -> dict[str, Any]:
        # This process's clock will do: the instant is only offered, and stands in the address.
        now = datetime.now(UTC).replace(second=0, microsecond=0)
        instants = {
            now - timedelta(hours=1): _("An hour ago"),
            timezone.localtime(now).replace(hour=0, minute=0): _("Midnight"),
            now - timedelta(days=1): _("24 hours ago"),
            now - timedelta(days=7): _("7 days ago"),
        }
        return {at.isoformat(): label for at, label in instants.items()}


class EndedUntilFilter(EndedFilter):
    """Jobs that ended before an instant."""

    title = _("finished before")
    parameter_name = "ended_until"
    lookup = "finished_at__lt"
