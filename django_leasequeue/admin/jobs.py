"""JobAdmin, which combines the job list, the job page, the actions and the dashboard."""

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
from django_leasequeue.admin.base import CappedPaginator, JobRow, user_has_perm
from django_leasequeue.admin.dashboard import DashboardAdmin
from django_leasequeue.admin.display import fieldset
from django_leasequeue.admin.group_page import GroupPageAdmin
from django_leasequeue.admin.job_actions import JobActionsAdmin
from django_leasequeue.admin.job_filters import (
    FinishedBeforeFilter,
    FinishedSinceFilter,
    GroupFilter,
    PendingStateFilter,
    QueueFilter,
    ScheduleFilter,
    TaskFilter,
    WorkerFilter,
)
from django_leasequeue.admin.job_list import IdListPaginator, JobChangeList
from django_leasequeue.admin.job_page import (
    describe_dedup_holder,
    get_current_round_steps,
    render_causes,
    render_errors,
    render_timing,
    steps,
    timeline,
)
from django_leasequeue.models import Job
from django_leasequeue.workflows import dependencies

STATUS_FIELD = display.display_from_row(Job, "status", job_page.render_status)
TASK_FIELD = display.display_field(Job, "task", display.truncate_name)
DEDUP_ID_FIELD = display.display_field(Job, "dedup_id", display.truncate_name)
ERRORS_FIELD = display.display_field(Job, "errors", render_errors)
EVENTS_FIELD = display.display_field(Job, "events", job_page.render_events)
STEPS_FIELD: Any = steps
TIMELINE_FIELD: Any = timeline
_DEDUP_ID_COLUMNS = ("dedup_id", "released_dedup_id")
# Fields that are empty for most jobs. Each is shown if any of its columns is set.
OPTIONAL_FIELDS = {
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
        *_DEDUP_ID_COLUMNS,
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
    "dedup_holder": _DEDUP_ID_COLUMNS,
    "timeout": ("timeout",),
    "suppressed": (*_DEDUP_ID_COLUMNS, "suppressed"),
    "awaited_group": ("blocked",),
    "dispatched_by": ("dispatched_by",),
    "neighbours": job_page.RELATION_COLUMNS,
    "events": ("events",),
}


_datetime_fields = partial(display.display_fields, Job, time_formats.format_local_time)
_text_fields = partial(display.display_fields, Job, display.truncate_and_escape)
_json_fields = partial(display.display_fields, Job, display.render_json)


def render_arguments(job: JobRow) -> str:
    """Render the job's arguments by name, or only `args` if they don't fit the task."""
    named_arguments = hidden_data.get_named_arguments(job)
    return display.render_json(job.args if named_arguments is None else named_arguments)


def format_timeout(job: JobRow) -> str:
    """Format the timeout that the job was dispatched with."""
    return f"{job.timeout:g} s" if job.timeout else str(_("no limit"))


ARGS_FIELD = display.display_from_row(Job, "args", render_arguments)
TIMEOUT_FIELD = display.display_from_row(Job, "timeout", format_timeout)


class JobAdmin(DashboardAdmin, GroupPageAdmin, JobActionsAdmin):
    """The admin for jobs. Jobs are changed only through actions, never through a model form."""

    list_display = (
        "id",
        STATUS_FIELD,
        TASK_FIELD,
        "timing",
        "queue",
        "attempts_made",
        DEDUP_ID_FIELD,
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
    list_display_links = ("id", TASK_FIELD)
    paginator = CappedPaginator
    hidden = hidden_data.HIDDEN_JOB_FIELDS
    list_filter = (
        "status",
        PendingStateFilter,
        FinishedSinceFilter,
        FinishedBeforeFilter,
        QueueFilter,
        TaskFilter,
        ScheduleFilter,
        GroupFilter,
        WorkerFilter,
    )
    # Sorting by any other column would sort the whole table.
    sortable_by = ("id", "age")
    # This only makes Django show the search box. `job_search` implements the search.
    search_fields = ("id",)
    search_help_text = _(
        "Enter a job id, or text from a task name, group, dedup id or argument. To match one "
        "argument, write args.customer_id:42. Arguments are not searched if the task hides any, "
        "or is no longer in the code."
    )

    fieldsets = (
        fieldset(
            None,
            "why",
            "task_link",
            (STATUS_FIELD, "queue_link", "priority", *_text_fields("group")),
            "neighbours",
        ),
        fieldset(_("Timeline"), TIMELINE_FIELD),
        fieldset(
            _("Times"),
            (
                "dispatched_by",
                *_datetime_fields("created_at", "run_at", "cancel_requested_at"),
            ),
            _datetime_fields("started_at", "last_attempted_at", "finished_at"),
            (*_datetime_fields("unblocked_at", "expires_at"), TIMEOUT_FIELD),
            (*_datetime_fields("run_started_at"), "run_seconds"),
        ),
        fieldset(
            _("Arguments"),
            ARGS_FIELD,
            *_json_fields(
                "kwargs", "next_args", "next_kwargs", "meta", "trace_context"
            ),
        ),
        fieldset(_("Outcome"), *_json_fields("result", "progress"), ERRORS_FIELD),
        fieldset(_("Steps"), STEPS_FIELD),
        fieldset(
            _("Attempts"),
            ("attempts_made", "recoveries", "round", "claims"),
            ("lost_alone", "suspect"),
            EVENTS_FIELD,
        ),
        fieldset(
            _("Lease"),
            ("worker_link", *_datetime_fields("processing_until")),
            "worker_ids",
        ),
        fieldset(
            _("Dedup"),
            _text_fields(*_DEDUP_ID_COLUMNS),
            "dedup_holder",
            ("dedup_hold", "dedup_ttl", *_datetime_fields("dedup_until"), "rerun"),
            ("suppressed", *_datetime_fields("last_suppressed_at")),
        ),
        fieldset(
            _("Concurrency and schedule"),
            (
                *_text_fields("concurrency_key"),
                "concurrency_limit",
                "superseded_by",
                "blocked",
                "awaited_group",
            ),
            *_json_fields("limits"),
            ("schedule", *_datetime_fields("tick")),
        ),
        fieldset(_("Lease tokens"), ("processing_token", "last_token", "nonce")),
    )

    def has_see_arguments_permission(self, request: HttpRequest) -> bool:
        """Return whether the user may view the arguments and results of jobs."""
        return user_has_perm(request, "leasequeue.view_job_arguments")

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        """Return the jobs. On a job's page, annotate them with `has_dependencies`."""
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
        """Return the job with the data that the user may not see hidden, or None if not found."""
        job = super().get_object(request, object_id, from_field)
        if job is not None:
            hidden_data.hide_job_data(job, self.has_see_arguments_permission(request))
        return job

    def get_fieldsets(self, request: HttpRequest, obj: JobRow | None = None) -> Any:
        """Return the fieldsets, without the optional fields that are empty for this job."""
        fieldsets: Any = self.fieldsets
        if obj is None:
            return fieldsets
        optional = OPTIONAL_FIELDS
        if hidden_data.get_named_arguments(obj) is not None:
            # Hide "kwargs", since the "args" field already shows all arguments by name.
            optional = {**OPTIONAL_FIELDS, "kwargs": ()}
        if getattr(obj, "has_dependencies", False):
            optional = {**optional, "neighbours": ("id",)}
        return [
            (title, options)
            for title, options in display.omit_empty_fields(obj, fieldsets, optional)
            if options["fields"] != ((STEPS_FIELD,),) or get_current_round_steps(obj)
        ]

    def get_search_results(
        self, request: HttpRequest, queryset: QuerySet[Job], search_term: str
    ) -> tuple[QuerySet[Job], bool]:
        return job_search.search_queryset(queryset, search_term), False

    def get_changelist_instance(self, request: HttpRequest) -> ChangeList:
        with db.force_index_scans(self.get_queryset(request).db):
            return super().get_changelist_instance(request)

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[ChangeList]:
        return JobChangeList

    def get_paginator(
        self,
        request: HttpRequest,
        queryset: QuerySet[Any],
        per_page: int,
        *args: Any,
        **kwargs: Any,
    ) -> "Paginator[Any]":
        """Return a paginator that fetches each page by id, if the matching ids are known."""
        rows_and_ids = getattr(queryset, "rows_and_ids", None)
        if rows_and_ids is not None:
            return IdListPaginator(*rows_and_ids, per_page, *args, **kwargs)
        return super().get_paginator(request, queryset, per_page, *args, **kwargs)

    @admin.display(description=_("age"), ordering="-id")
    def age(self, job: JobRow) -> str:
        """Show how long ago the job was dispatched, by the database's clock."""
        return display.render_age(job.created_at, job.read_at)

    @admin.display(description=_("details"))
    def timing(self, job: JobRow) -> Any:
        """Show the job's last error, worker or blocker, and how long it has waited or run."""
        return format_html("{}{}", job_page.render_details(job), render_timing(job))

    @admin.display(description=_("task"))
    def task_link(self, job: JobRow) -> str:
        """Show the task name as a link to all jobs of that task."""
        return job_page.link_to_similar_jobs(job, "task", self.admin_site.name)

    @admin.display(description=_("queue"))
    def queue_link(self, job: JobRow) -> str:
        """Show the queue name as a link to all jobs in that queue."""
        return job_page.link_to_similar_jobs(job, "queue", self.admin_site.name)

    @admin.display(description=_("worker"))
    def worker_link(self, job: JobRow) -> str:
        """Show the worker that last claimed the job, as a link to its page."""
        return job_page.worker_link(job, self.admin_site.name)

    @admin.display(description=_("why"))
    def why(self, job: JobRow) -> str:
        """Explain why the job is not running, or what it is currently doing."""
        return render_causes(job)

    @admin.display(description=_("related jobs"))
    def neighbours(self, job: JobRow) -> str:
        """Show links to the related jobs, schedule and groups."""
        return job_page.render_related_jobs(job, self.admin_site.name)

    @admin.display(description=_("held by"))
    def dedup_holder(self, job: JobRow) -> str:
        """Show which job holds this job's dedup id, and for how long."""
        return describe_dedup_holder(job, self.admin_site.name)

    @admin.display(description=_("waiting for the group"))
    def awaited_group(self, job: JobRow) -> str:
        """Show the group that must finish before the job can start."""
        return job.after_group or display.EMPTY

    @admin.display(description=_("attempts"))
    def attempts_made(self, job: JobRow) -> str:
        """Show the attempts used and allowed, and the number of recoveries from lost workers."""
        attempts = f"{job.attempts} / {job.max_attempts}"
        if not job.recoveries:
            return attempts
        recoveries = ngettext("%(n)d recovery", "%(n)d recoveries", job.recoveries)
        return f"{attempts}, {recoveries % {'n': job.recoveries}}"
