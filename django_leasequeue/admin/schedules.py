"""Show schedules in the admin, with their next ticks and last jobs; make and change them there.

Schedules that the code declares can only be paused, resumed and run there.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

from django.contrib import admin, messages
from django.contrib.admin.utils import flatten_fieldsets
from django.db import router
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.loader import render_to_string
from django.urls import reverse
from django.utils.dateformat import format as date_format
from django.utils.text import Truncator
from django.utils.timezone import get_current_timezone_name
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext_lazy

from django_leasequeue import time_formats
from django_leasequeue.admin import display, hidden_data
from django_leasequeue.admin.base import ReadOnlyAdmin, may, of_admin
from django_leasequeue.admin.display import group
from django_leasequeue.admin.schedule_form import FIELDS, ScheduleForm
from django_leasequeue.models import Job, Schedule
from django_leasequeue.models.schedule import ScheduleQuerySet
from django_leasequeue.origins import dispatched_by
from django_leasequeue.schedules import firing
from django_leasequeue.schedules.declarations import is_declared
from django_leasequeue.schedules.editing import CODE
from django_leasequeue.schedules.listing import preview
from django_leasequeue.schedules.warnings import schedule_warnings
from django_leasequeue.tasks.errors import message_of

# Firings and jobs that are shown.
FIRINGS, JOBS = 20, 10
_FORM = "D Y-m-d H:i:s T"


_times = partial(display.columns, Schedule, time_formats.local_time)


def _decided(
    data: Sequence[Any], *window: Any, hidden: Sequence[str] = ()
) -> tuple[Any, ...]:
    """Return the fieldsets of what a person decides.

    `data`: the arguments and options. `window`: from when on and until when.
    """
    return (
        group(None, "name", "task", ("kind", "expression", "tz")),
        group(gettext_lazy("Jobs"), *data),
        group(
            gettext_lazy("Rules"),
            ("missed", "cap", "overlap"),
            window,
            ("limit", "enabled"),
            *hidden,
        ),
    )


class ScheduleAdmin(ReadOnlyAdmin):
    """Schedules: those of the code can be paused and run, the others changed as well."""

    list_display = (
        "name",
        "state",
        "expression_text",
        "tz",
        "next_firing",
        *_times("last_tick"),
        "last",
    )
    listed_fields = (
        *FIELDS,
        "origin",
        "paused_at",
        "created_at",
        "since",
        "last_tick",
        "next_tick",
        "fired",
        "last_job",
        "problem",
    )
    list_display_links = ("name",)
    sortable_by = ("name",)
    search_fields = ("name", "task")
    hidden = hidden_data.OF_SCHEDULE
    form = ScheduleForm
    actions = ("pause", "resume", "run_now")

    fieldsets = _decided(
        hidden_data.OF_SCHEDULE, "starts_at", "ends_at", hidden=["shown"]
    )
    # Of one that the user can't change.
    fixed = _decided(
        display.columns(Schedule, display.pretty, *hidden_data.OF_SCHEDULE),
        *_times("starts_at", "ends_at"),
    )
    seen: Any = (
        group(
            gettext_lazy("State"),
            ("state", "origin", "fired"),
            ("next_firing", *_times("last_tick")),
            (*_times("paused_at"), "paused_by"),
            (*_times("skipped_tick"), "skipped_why"),
            ("problem", *_times("problem_at")),
        ),
        group(gettext_lazy("Next ticks"), "next_firings"),
        group(gettext_lazy("Recent jobs"), "last_jobs"),
    )

    # --- Who may

    def has_add_permission(self, request: HttpRequest) -> bool:
        return admin.ModelAdmin.has_add_permission(self, request)

    def has_change_permission(
        self, request: HttpRequest, obj: Schedule | None = None
    ) -> bool:
        """False for a schedule of the code, which would undo the change."""
        is_ours = obj is None or obj.origin != CODE
        return is_ours and admin.ModelAdmin.has_change_permission(self, request, obj)

    def has_delete_permission(
        self, request: HttpRequest, obj: Schedule | None = None
    ) -> bool:
        """False for a schedule that the code still declares: it would come back."""
        is_ours = obj is None or not is_declared(obj)
        return is_ours and admin.ModelAdmin.has_delete_permission(self, request, obj)

    def has_pause_permission(self, request: HttpRequest) -> bool:
        """Whether the user may pause and resume."""
        return may(request, "leasequeue.pause_schedule")

    def has_run_permission(self, request: HttpRequest) -> bool:
        """Whether the user may run schedules now."""
        return may(request, "leasequeue.run_schedule")

    def has_view_permission(
        self, request: HttpRequest, obj: Schedule | None = None
    ) -> bool:
        """Whether the user may see schedules; all who may pause or run them may."""
        return (
            super().has_view_permission(request, obj)
            or self.has_pause_permission(request)
            or self.has_run_permission(request)
        )

    def get_deleted_objects(
        self, objs: Sequence[Schedule] | QuerySet[Schedule], request: HttpRequest
    ) -> tuple[list[str], dict[str, int], set[str], list[str]]:
        """Say of the code's schedules why they can't be deleted: see has_delete_permission()."""
        found = super().get_deleted_objects(objs, request)
        to_delete, counts, lacking, protected = found
        may_delete = admin.ModelAdmin.has_delete_permission(self, request)
        declared = [one for one in objs if not self.has_delete_permission(request, one)]
        if may_delete and declared:
            lacking = set(lacking) - {self.opts.verbose_name}
            text = gettext_lazy(
                "“%(name)s” comes from the code and would be created again. Pause it instead"
            )
            protected = [*protected, *(text % {"name": one.name} for one in declared)]
        return to_delete, counts, lacking, protected

    # --- To look

    def get_object(
        self, request: HttpRequest, object_id: str, from_field: str | None = None
    ) -> Any:
        """Return the schedule; for users who can't change it, with what they may see."""
        schedule = super().get_object(request, object_id, from_field)
        if schedule is not None and not self.has_change_permission(request, schedule):
            may_see = may(request, "leasequeue.view_job_arguments")
            hidden_data.draw_schedule(schedule, may_see)
        return schedule

    def get_fieldsets(self, request: HttpRequest, obj: Schedule | None = None) -> Any:
        if obj is None:
            return self.fieldsets
        may_change = self.has_change_permission(request, obj)
        decided: Any = self.fieldsets if may_change else self.fixed
        return (*decided, *self.seen)

    def get_readonly_fields(
        self, request: HttpRequest, obj: Schedule | None = None
    ) -> Any:
        if obj is None:
            return ()
        return flatten_fieldsets(self.seen)

    @admin.display(description=gettext_lazy("when"))
    def expression_text(self, schedule: Schedule) -> str:
        """The cron line or the interval."""
        return display.expression(schedule.kind, schedule.expression)

    @admin.display(description=gettext_lazy("state"))
    def state(self, schedule: Schedule) -> Any:
        """One word, see Schedule.state."""
        return display.state_of_schedule(schedule.state)

    # Capitalised, because the column "next tick" has another translation.
    @admin.display(description=gettext_lazy("Next tick"))
    def next_firing(self, schedule: "firing.TimedSchedule") -> str:
        """The next tick, in the viewer's zone; or what keeps it from making jobs."""
        if schedule.state == "broken":
            # The tick that it fails at is past.
            return Truncator(schedule.problem).chars(80)
        coming = firing.next_tick(schedule, schedule.read_at)
        return display.EMPTY if coming is None else time_formats.local_time(coming)

    @admin.display(description=gettext_lazy("last job"))
    def last(self, schedule: Schedule) -> str:
        """A link to it."""
        if schedule.last_job is None:
            return display.EMPTY
        site = self.admin_site.name
        url = reverse(f"{site}:leasequeue_job_change", args=[schedule.last_job])
        return display.link(url, schedule.last_job)

    @admin.display(description=gettext_lazy("Next ticks"))
    def next_firings(self, schedule: "firing.TimedSchedule") -> str:
        """A table of the next ticks, in the schedule's zone and in that of the page."""
        start = max(schedule.read_at, firing.counted_from(schedule))
        try:
            found = list(preview(schedule.ticks, schedule.tz, start, FIRINGS))
        except ValueError as error:
            return str(error)
        if not found:
            return _("There are no upcoming ticks.")
        firings = [
            {
                "local": date_format(one.local, _FORM),
                "here": time_formats.local_time(one.at),
                "clock_changes": one.clock_changes,
            }
            for one in found
        ]
        context = {
            "firings": firings,
            "warnings": schedule_warnings(schedule.kind, schedule.expression),
            "tz": schedule.tz,
            "zone": get_current_timezone_name(),
        }
        return render_to_string("admin/leasequeue/firings.html", context)

    @admin.display(description=gettext_lazy("recent jobs"))
    def last_jobs(self, schedule: Schedule) -> str:
        """A table of the last jobs, each a link."""
        site = self.admin_site.name
        jobs = Job.objects.using(schedule._state.db)
        mine = jobs.filter(schedule=schedule.name, tick__isnull=False).order_by("-tick")
        found = list(mine.only("pk", "tick", "status")[:JOBS])
        if schedule.last_job is not None and schedule.last_job not in {
            job.pk for job in found
        }:
            found[:0] = jobs.filter(pk=schedule.last_job).only("pk", "tick", "status")
        rows = [
            {
                "id": str(job.pk),
                "url": reverse(f"{site}:leasequeue_job_change", args=[job.pk]),
                "tick": _("manual")
                if job.tick is None
                else time_formats.local_time(job.tick),
                "status": display.badge(job.status),
            }
            for job in found
        ]
        context = {
            "jobs": rows,
            "all": reverse(f"{site}:leasequeue_job_changelist"),
            "name": schedule.name,
        }
        return render_to_string("admin/leasequeue/schedule_jobs.html", context)

    # --- To do

    def save_model(
        self, request: HttpRequest, obj: Schedule, form: Any, change: bool
    ) -> None:
        """Store what was typed, and warn of probable mistakes."""
        form.store(obj)
        for warning in obj.warnings():
            self._say(request, obj, warning, messages.WARNING)

    def response_add(
        self, request: HttpRequest, obj: Schedule, post_url_continue: str | None = None
    ) -> HttpResponse:
        """Show the new schedule, with its next ticks."""
        text = gettext_lazy(
            "The schedule “%(name)s” was saved; its next ticks are listed below."
        )
        self.message_user(request, text % {"name": obj.name}, messages.SUCCESS)
        site = self.admin_site.name
        url = reverse(f"{site}:leasequeue_schedule_change", args=[obj.pk])
        return HttpResponseRedirect(url)

    @admin.action(
        description=gettext_lazy("Pause the selected schedules"), permissions=["pause"]
    )
    def pause(self, request: HttpRequest, queryset: QuerySet[Schedule]) -> None:
        """Pause each that is not paused."""
        by = request.user.get_username()
        self.change_each(
            request,
            queryset,
            lambda schedule: _rows(schedule).pause(by=by),
            "Paused.",
            ngettext_lazy(
                "%(count)d schedule paused.", "%(count)d schedules paused.", "count"
            ),
        )

    @admin.action(
        description=gettext_lazy("Resume the selected schedules"), permissions=["pause"]
    )
    def resume(self, request: HttpRequest, queryset: QuerySet[Schedule]) -> None:
        """Resume each that is paused."""
        self.change_each(
            request,
            queryset,
            lambda schedule: _rows(schedule).resume(),
            "Resumed.",
            ngettext_lazy(
                "%(count)d schedule resumed.", "%(count)d schedules resumed.", "count"
            ),
        )

    @admin.action(
        description=gettext_lazy("Run the selected schedules now"), permissions=["run"]
    )
    def run_now(self, request: HttpRequest, queryset: QuerySet[Schedule]) -> None:
        """Make a job of each, and say which could not, and why."""
        for schedule in queryset:
            try:
                with dispatched_by(of_admin(request)):
                    [(job, outcome)] = _rows(schedule).run_now(
                        by=request.user.get_username()
                    )
            # The others are run whatever is wrong with one.
            except Exception as error:
                self._say(request, schedule, message_of(error), messages.ERROR)
                continue
            if outcome == "added":
                text = gettext_lazy("Job %(job)s was dispatched.") % {"job": job.pk}
                self._say(request, schedule, text, messages.SUCCESS)
                self.log_change(request, schedule, f"Run now: job {job.pk}.")
            else:
                text = gettext_lazy("Job %(job)s has not finished.") % {"job": job.pk}
                self._say(request, schedule, text, messages.WARNING)

    def _say(
        self, request: HttpRequest, schedule: Schedule, text: str, level: int
    ) -> None:
        # In quotes, or the page would write a name with a capital.
        self.message_user(request, f"“{schedule.name}”: {text}", level)


def _rows(schedule: Schedule) -> ScheduleQuerySet:
    alias = router.db_for_write(Schedule)
    return Schedule.objects.using(alias).filter(pk=schedule.pk)
