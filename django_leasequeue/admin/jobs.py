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
from django_leasequeue.admin.base import AnnotatedJob, CappedPaginator, user_has_perm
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
    describe_job_holding_dedup_id,
    get_current_round_steps,
    render_errors,
    render_wait_or_run_time,
    render_why_not_running,
    steps,
    timeline,
)
from django_leasequeue.models import Job
from django_leasequeue.workflows import dependencies

STATUS_FIELD = display.make_row_display(Job, "status", job_page.render_status)
TASK_FIELD = display.make_field_display(Job, "task", display.truncate_name)
DEDUP_ID_FIELD = display.make_field_display(Job, "dedup_id", display.truncate_name)
ERRORS_FIELD = display.make_field_display(Job, "errors", render_errors)
EVENTS_FIELD = display.make_field_display(Job, "events", job_page.render_events)
STEPS_FIELD: Any = steps
TIMELINE_FIELD: Any = timeline
_DEDUP_ID_COLUMNS = ("dedup_id", "released_dedup_id")
# Fields that are empty for most jobs, and are left off a job's page when they are. Each
# field name maps to the model columns that decide this: the field is shown if any of
# them differs from its default.
FIELDS_OMITTED_WHEN_EMPTY = {
    name: (name,)
    for name in (
        "next_args",
        "next_kwargs",
        "progress",
        "lost_alone",
        "suspect",
        "redelivered",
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
    "neighbours": job_page.RELATED_JOB_COLUMNS,
    "events": ("events",),
}


_make_datetime_displays = partial(
    display.make_field_displays, Job, time_formats.format_local_time
)
_make_text_displays = partial(
    display.make_field_displays, Job, display.truncate_and_escape
)
_make_json_displays = partial(display.make_field_displays, Job, display.render_json)


def render_arguments(job: AnnotatedJob) -> str:
    """Render the job's arguments as JSON, keyed by parameter name.

    If they don't match the task's signature, render only the positional arguments.
    """
    named_arguments = hidden_data.get_named_arguments(job)
    return display.render_json(job.args if named_arguments is None else named_arguments)


def format_timeout(job: AnnotatedJob) -> str:
    """Format the timeout that the job was dispatched with."""
    return f"{job.timeout:g} s" if job.timeout else str(_("no limit"))


ARGS_FIELD = display.make_row_display(Job, "args", render_arguments)
TIMEOUT_FIELD = display.make_row_display(Job, "timeout", format_timeout)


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
    # Allow sorting only by the primary key ("age" uses it too). Any other order would
    # make the database sort the whole table.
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
            (STATUS_FIELD, "queue_link", "priority", *_make_text_displays("group")),
            "neighbours",
        ),
        fieldset(_("Timeline"), TIMELINE_FIELD),
        fieldset(
            _("Times"),
            (
                "dispatched_by",
                *_make_datetime_displays("created_at", "run_at", "cancel_requested_at"),
            ),
            _make_datetime_displays("started_at", "last_attempted_at", "finished_at"),
            (*_make_datetime_displays("unblocked_at", "expires_at"), TIMEOUT_FIELD),
            (*_make_datetime_displays("run_started_at"), "run_seconds"),
        ),
        fieldset(
            _("Arguments"),
            ARGS_FIELD,
            *_make_json_displays(
                "kwargs", "next_args", "next_kwargs", "meta", "trace_context"
            ),
        ),
        fieldset(
            _("Outcome"), *_make_json_displays("result", "progress"), ERRORS_FIELD
        ),
        fieldset(_("Steps"), STEPS_FIELD),
        fieldset(
            _("Attempts"),
            ("attempts_made", "recoveries", "round", "claims"),
            ("lost_alone", "suspect", "redelivered"),
            EVENTS_FIELD,
        ),
        fieldset(
            _("Lease"),
            ("worker_link", *_make_datetime_displays("processing_until")),
            "worker_ids",
        ),
        fieldset(
            _("Dedup"),
            _make_text_displays(*_DEDUP_ID_COLUMNS),
            "dedup_holder",
            (
                "dedup_hold",
                "dedup_ttl",
                *_make_datetime_displays("dedup_until"),
                "rerun",
            ),
            ("suppressed", *_make_datetime_displays("last_suppressed_at")),
        ),
        fieldset(
            _("Concurrency and schedule"),
            (
                *_make_text_displays("concurrency_key"),
                "concurrency_limit",
                "superseded_by",
                "blocked",
                "awaited_group",
            ),
            *_make_json_displays("limits"),
            ("schedule", *_make_datetime_displays("tick")),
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
        linked = Q(dependencies.has_dependencies_condition(rows)) | Q(
            dependencies.has_dependents_condition(rows)
        )
        return rows.annotate(has_dependencies=linked)

    def get_object(
        self, request: HttpRequest, object_id: str, from_field: str | None = None
    ) -> AnnotatedJob | None:
        """Return the job, or None if it doesn't exist. Hide any data that the user may not see."""
        job = super().get_object(request, object_id, from_field)
        if job is not None:
            hidden_data.hide_job_data(job, self.has_see_arguments_permission(request))
            job_page.prefetch_paused_queues([job], job._state.db)
        return job

    def get_fieldsets(
        self, request: HttpRequest, obj: AnnotatedJob | None = None
    ) -> Any:
        """Return the fieldsets, without the optional fields that are empty for this job."""
        fieldsets: Any = self.fieldsets
        if obj is None:
            return fieldsets
        optional = FIELDS_OMITTED_WHEN_EMPTY
        if hidden_data.get_named_arguments(obj) is not None:
            # Hide "kwargs", since the "args" field already shows all arguments by name.
            optional = {**FIELDS_OMITTED_WHEN_EMPTY, "kwargs": ()}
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
    def age(self, job: AnnotatedJob) -> str:
        """Show how long ago the job was dispatched, by the database's clock."""
        return display.render_age(job.created_at, job.read_at)

    @admin.display(description=_("details"))
    def timing(self, job: AnnotatedJob) -> Any:
        """Show the "details" column of the job list.

        It has the job's last error, its worker, or what is blocking it. It also says
        how long the job has waited or run.
        """
        return format_html(
            "{}{}", job_page.render_details_column(job), render_wait_or_run_time(job)
        )

    @admin.display(description=_("task"))
    def task_link(self, job: AnnotatedJob) -> str:
        """Show the task name as a link to all jobs of that task."""
        return job_page.render_filtered_job_list_link(job, "task", self.admin_site.name)

    @admin.display(description=_("queue"))
    def queue_link(self, job: AnnotatedJob) -> str:
        """Show the queue name as a link to all jobs in that queue."""
        return job_page.render_filtered_job_list_link(
            job, "queue", self.admin_site.name
        )

    @admin.display(description=_("worker"))
    def worker_link(self, job: AnnotatedJob) -> str:
        """Show the worker that last claimed the job, as a link to its page."""
        return job_page.render_worker_link(job, self.admin_site.name)

    @admin.display(description=_("why"))
    def why(self, job: AnnotatedJob) -> str:
        """Explain why the job is not running, or what it is currently doing."""
        return render_why_not_running(job)

    @admin.display(description=_("related jobs"))
    def neighbours(self, job: AnnotatedJob) -> str:
        """Show links to the related jobs, schedule and groups."""
        return job_page.render_related_jobs(job, self.admin_site.name)

    @admin.display(description=_("held by"))
    def dedup_holder(self, job: AnnotatedJob) -> str:
        """Show which job is blocking duplicates with this job's deduplication id, and
        for how long.
        """
        return describe_job_holding_dedup_id(job, self.admin_site.name)

    @admin.display(description=_("waiting for the group"))
    def awaited_group(self, job: AnnotatedJob) -> str:
        """Show the group that must finish before the job can start."""
        return job.after_group or display.EMPTY_VALUE_DISPLAY

    @admin.display(description=_("attempts"))
    def attempts_made(self, job: AnnotatedJob) -> str:
        """Show the attempts used and allowed, such as "2 / 5".

        If the job was requeued because its worker was lost, also show how often that
        happened.
        """
        attempts = f"{job.attempts} / {job.max_attempts}"
        if not job.recoveries:
            return attempts
        recoveries = ngettext("%(n)d recovery", "%(n)d recoveries", job.recoveries)
        return f"{attempts}, {recoveries % {'n': job.recoveries}}"
