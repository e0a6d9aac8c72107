"""Put the admin of jobs together: the list, a job's page, the actions and the dashboard."""

from functools import partial
from typing import Any

from django.contrib import admin
from django.contrib.admin.views.main import ChangeList
from django.core.paginator import Paginator
from django.db.models import Q, QuerySet
from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.translation import gettext_lazy as _
from django.utils.translation import ngettext

from django_leasequeue import db, time_formats
from django_leasequeue.admin import display, hidden_data, job_page, job_search
from django_leasequeue.admin.base import JobRow, NewestPaginator, may
from django_leasequeue.admin.dashboard import DashboardAdmin
from django_leasequeue.admin.display import group
from django_leasequeue.admin.group_page import GroupPageAdmin
from django_leasequeue.admin.job_actions import ActingAdmin
from django_leasequeue.admin.job_filters import (
    EndedSinceFilter,
    EndedUntilFilter,
    GroupFilter,
    QueueFilter,
    ScheduleFilter,
    StateFilter,
    TaskFilter,
    WorkerFilter,
)
from django_leasequeue.admin.job_list import FoundPaginator, JobList
from django_leasequeue.admin.job_page import (
    causes,
    holder,
    show_errors,
    steps,
    steps_of,
    timeline,
    timing,
)
from django_leasequeue.models import Job
from django_leasequeue.workflows import dependencies

STATE = display.of_row(Job, "status", job_page.state)
TASK = display.column(Job, "task", display.short)
DEDUP = display.column(Job, "dedup_id", display.short)
ERRORS = display.column(Job, "errors", show_errors)
EVENTS = display.column(Job, "events", job_page.show_events)
STEPS: Any = steps
TIMELINE: Any = timeline
_ID = ("dedup_id", "released_dedup_id")
# Fields that are empty for most jobs. Each is shown if any of its columns is set.
OPTIONAL = {
    name: (name,)
    for name in (
        "next_args",
        "next_kwargs",
        "progress",
        "lost_alone",
        "suspect",
        "cancel_requested_at",
        "expires_at",
        "unblocked_at",
        *_ID,
        "dedup_hold",
        "dedup_ttl",
        "dedup_until",
        "rerun",
        "last_suppressed_at",
        "concurrency_key",
        "concurrency_limit",
        "superseded_by",
        "limits",
        "blocked",
        "schedule",
        "tick",
    )
} | {
    "dedup_holder": _ID,
    "timeout": ("timeout",),
    "suppressed": (*_ID, "suppressed"),
    "awaited_group": ("blocked",),
    "dispatched_by": ("dispatched_by",),
    "neighbours": job_page.COLUMNS,
    "events": ("events",),
}


_times = partial(display.columns, Job, time_formats.local_time)
_texts = partial(display.columns, Job, display.visible)
_values = partial(display.columns, Job, display.pretty)


def arguments(job: JobRow) -> str:
    """Return the arguments by name, or those by position if they don't fit the task."""
    found = hidden_data.named(job)
    return display.pretty(job.args if found is None else found)


def time_limit(job: JobRow) -> str:
    """Return the time limit that the job's dispatch gave."""
    return f"{job.timeout:g} s" if job.timeout else str(_("no limit"))


ARGS = display.of_row(Job, "args", arguments)
TIMEOUT = display.of_row(Job, "timeout", time_limit)


class JobAdmin(DashboardAdmin, GroupPageAdmin, ActingAdmin):
    """Jobs to look at, and to act on by the actions of ActingAdmin, never by Django's forms."""

    list_display = (
        "id",
        STATE,
        TASK,
        "timing",
        "queue",
        "attempts_made",
        DEDUP,
        "age",
        "priority",
    )
    listed_fields = (
        "status",
        "task",
        "queue",
        "dedup_id",
        "priority",
        "created_at",
        "run_at",
        "expires_at",
        "started_at",
        "last_attempted_at",
        "run_started_at",
        "run_seconds",
        "finished_at",
        "blocked",
        "unblocked_at",
        "concurrency_key",
        "attempts",
        "max_attempts",
        "recoveries",
        "worker",
        "cancel_requested_at",
    )
    list_display_links = ("id", TASK)
    paginator = NewestPaginator
    hidden = hidden_data.OF_JOB
    list_filter = (
        "status",
        StateFilter,
        EndedSinceFilter,
        EndedUntilFilter,
        QueueFilter,
        TaskFilter,
        ScheduleFilter,
        GroupFilter,
        WorkerFilter,
    )
    # By any other column the whole table would be sorted.
    sortable_by = ("id", "age")
    search_fields = ("id",)  # for the box to be there; `search` decides what is found
    search_help_text = _(
        "Enter a job id, or text from a task name, group, dedup id or argument. To match one "
        "argument, write args.customer_id:42. Arguments are not searched if the task hides any, "
        "or is no longer in the code."
    )

    fieldsets = (
        group(
            None,
            "why",
            "task_link",
            (STATE, "queue_link", "priority", *_texts("group")),
            "neighbours",
        ),
        group(_("Timeline"), TIMELINE),
        group(
            _("Times"),
            ("dispatched_by", *_times("created_at", "run_at", "cancel_requested_at")),
            _times("started_at", "last_attempted_at", "finished_at"),
            (*_times("unblocked_at", "expires_at"), TIMEOUT),
            (*_times("run_started_at"), "run_seconds"),
        ),
        group(
            _("Arguments"),
            ARGS,
            *_values("kwargs", "next_args", "next_kwargs", "meta", "trace_context"),
        ),
        group(_("Outcome"), *_values("result", "progress"), ERRORS),
        group(_("Steps"), STEPS),
        group(
            _("Attempts"),
            ("attempts_made", "recoveries", "round", "claims"),
            ("lost_alone", "suspect"),
            EVENTS,
        ),
        group(
            _("Lease"),
            ("worker_link", *_times("processing_until")),
            "worker_ids",
        ),
        group(
            _("Dedup"),
            _texts(*_ID),
            "dedup_holder",
            ("dedup_hold", "dedup_ttl", *_times("dedup_until"), "rerun"),
            ("suppressed", *_times("last_suppressed_at")),
        ),
        group(
            _("Concurrency and schedule"),
            (
                *_texts("concurrency_key"),
                "concurrency_limit",
                "superseded_by",
                "blocked",
                "awaited_group",
            ),
            *_values("limits"),
            ("schedule", *_times("tick")),
        ),
        group(_("Lease tokens"), ("processing_token", "last_token", "nonce")),
    )

    def has_see_arguments_permission(self, request: HttpRequest) -> bool:
        """Whether the user may see what jobs were given and have yielded."""
        return may(request, "leasequeue.view_job_arguments")

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        """Return the jobs; for a job's page, with whether it follows or is followed."""
        rows = super().get_queryset(request)
        match = request.resolver_match
        if match is None or match.url_name != "leasequeue_job_change":
            return rows
        linked = Q(dependencies.is_follower(rows)) | Q(
            dependencies.is_predecessor(rows)
        )
        return rows.annotate(has_dependencies=linked)

    def get_object(
        self, request: HttpRequest, object_id: str, from_field: str | None = None
    ) -> JobRow | None:
        """Return the job with what the user may see of it; None if there is none."""
        job = super().get_object(request, object_id, from_field)
        if job is not None:
            hidden_data.hide_data(job, self.has_see_arguments_permission(request))
        return job

    def get_fieldsets(self, request: HttpRequest, obj: JobRow | None = None) -> Any:
        """Return the groups of fields, without those that are empty for this job."""
        groups: Any = self.fieldsets
        if obj is None:
            return groups
        optional = OPTIONAL
        if hidden_data.named(obj) is not None:
            # The page shows all arguments by name, in the field "args".
            optional = {**OPTIONAL, "kwargs": ()}
        if getattr(obj, "has_dependencies", False):
            optional = {**optional, "neighbours": ("id",)}
        return [
            (title, options)
            for title, options in display.without_empty(obj, groups, optional)
            if options["fields"] != ((STEPS,),) or steps_of(obj)
        ]

    def get_search_results(
        self, request: HttpRequest, queryset: QuerySet[Job], search_term: str
    ) -> tuple[QuerySet[Job], bool]:
        return job_search.anywhere(queryset, search_term), False

    def get_changelist_instance(self, request: HttpRequest) -> ChangeList:
        with db.indexes_only(self.get_queryset(request).db):
            return super().get_changelist_instance(request)

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[ChangeList]:
        return JobList

    def get_paginator(
        self,
        request: HttpRequest,
        queryset: QuerySet[Any],
        per_page: int,
        *args: Any,
        **kwargs: Any,
    ) -> "Paginator[Any]":
        """See ModelAdmin. If the ids of the list are known, each page is read by its own ids."""
        found = getattr(queryset, "found", None)
        if found is not None:
            return FoundPaginator(*found, per_page, *args, **kwargs)
        return super().get_paginator(request, queryset, per_page, *args, **kwargs)

    @admin.display(description=_("age"), ordering="-id")
    def age(self, job: JobRow) -> str:
        """How long ago the job was dispatched, by the database's clock."""
        return display.age(job.created_at, job.read_at)

    @admin.display(description=_("details"))
    def timing(self, job: JobRow) -> Any:
        """How long it waits, runs or ran, or when it is due, by the database's clock."""
        return format_html("{}{}", job_page.details(job), timing(job))

    @admin.display(description=_("task"))
    def task_link(self, job: JobRow) -> str:
        """The task, as a link to its jobs."""
        return job_page.jobs_alike(job, "task", self.admin_site.name)

    @admin.display(description=_("queue"))
    def queue_link(self, job: JobRow) -> str:
        """The queue, as a link to its jobs."""
        return job_page.jobs_alike(job, "queue", self.admin_site.name)

    @admin.display(description=_("worker"))
    def worker_link(self, job: JobRow) -> str:
        """The worker that claimed the job last, as a link to its page."""
        return job_page.worker_link(job, self.admin_site.name)

    @admin.display(description=_("why"))
    def why(self, job: JobRow) -> str:
        """Why the job is not running, or what it does instead."""
        return causes(job)

    @admin.display(description=_("related jobs"))
    def neighbours(self, job: JobRow) -> str:
        """Jobs, schedules and groups that the job has to do with."""
        return job_page.related_jobs(job, self.admin_site.name)

    @admin.display(description=_("held by"))
    def dedup_holder(self, job: JobRow) -> str:
        """Who holds the job's dedup id, until when and how."""
        return holder(job, self.admin_site.name)

    @admin.display(description=_("waiting for the group"))
    def awaited_group(self, job: JobRow) -> str:
        """The group that has to be done before the job starts."""
        return job.after_group or display.EMPTY

    @admin.display(description=_("attempts"))
    def attempts_made(self, job: JobRow) -> str:
        """How many there were, of how many there may be, and how many workers it lost."""
        made = f"{job.attempts} / {job.max_attempts}"
        if not job.recoveries:
            return made
        lost = ngettext("%(n)d recovery", "%(n)d recoveries", job.recoveries)
        return f"{made}, {lost % {'n': job.recoveries}}"
