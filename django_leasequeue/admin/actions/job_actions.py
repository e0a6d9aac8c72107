"""Views for the admin actions on jobs, offered in the change list and on a job's page.

Each action asks for confirmation, changes the jobs, logs the changes and reports the
result. The confirmation form contains the ids and the states of the jobs, so an action
only changes what the user has seen. `action_descriptions` defines the individual actions.
"""

import copy
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

from django import forms
from django.contrib import admin, messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.models import LogEntry
from django.contrib.admin.views.main import PAGE_VAR, SEARCH_VAR
from django.core.exceptions import BadRequest
from django.db import DatabaseError, Error, connections, router, transaction
from django.db.models import Q, QuerySet
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect, QueryDict
from django.template.response import TemplateResponse
from django.utils.decorators import method_decorator
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy
from django.views.decorators.debug import sensitive_post_parameters

from django_leasequeue.admin import display
from django_leasequeue.admin.actions.action_descriptions import (
    CANCEL_ACTION,
    MODIFY_ACTION,
    RELEASE_ACTION,
    REMOVE_ACTION,
    RESUME_ACTION,
    RETRY_ACTION,
    RUN_NOW_ACTION,
    START_OVER_ACTION,
    JobAction,
    JobIdsByOutcome,
)
from django_leasequeue.admin.actions.change_form import JobChangeForm
from django_leasequeue.admin.base import (
    AnnotatedJob,
    ReadOnlyAdmin,
    can_view_summaries,
    get_admin_user_label,
    get_job_table,
    logger,
    user_has_perm,
)
from django_leasequeue.admin.errors.cause_descriptions import describe_selected_causes
from django_leasequeue.admin.job_list.job_list import START_ID_VAR
from django_leasequeue.admin.job_list.job_search import MAX_JOB_ID
from django_leasequeue.exceptions import EndRun
from django_leasequeue.extensions import will_commit
from django_leasequeue.jobs.actions import retry
from django_leasequeue.jobs.actions.outdated import find_outdated_jobs
from django_leasequeue.jobs.actions.selection import allow_lock_waits, iter_batches
from django_leasequeue.jobs.actions.shown_states import (
    STATE_COLUMNS,
    find_stale_ids,
    get_fingerprint,
)
from django_leasequeue.jobs.actions.wording import TERMINATION_WARNING, only_reschedules
from django_leasequeue.jobs.errors.error_filter import ErrorFilter
from django_leasequeue.jobs.rows.batching import sorted_id_batches
from django_leasequeue.jobs.steps.reports import describe_loops
from django_leasequeue.jobs.steps.resuming import (
    list_completed_step_names,
    list_jobs_with_steps,
)
from django_leasequeue.jobs.workflows import dependencies, followers
from django_leasequeue.jobs.workflows.resume_warnings import get_resume_warnings
from django_leasequeue.models import Job
from django_leasequeue.states import FINAL, Status
from django_leasequeue.tasks.origins import dispatched_by
from django_leasequeue.tasks.refusals import describe_refusal

# A larger selection is confirmed in parts of this size, so that no request times out. It
# equals the size limit of the job list.
MAX_JOBS_PER_CONFIRMATION = 10_000
# Maximum number of entries in a summary: job ids in a result message, or rows in the
# confirmation page's table of tasks.
MAX_ITEMS_IN_SUMMARY = 20

# What the confirmation page says about the jobs that a retry in the list leaves out.
_UNNAMED_EFFECT = gettext_lazy(
    "not retried, except as a follower: select it, or filter the list by its status"
)
_OUTDATED_EFFECT = gettext_lazy(
    "not changed: it expired or was replaced by a newer job, so it can only be retried on "
    "its own page"
)
_hide_arguments_in_error_reports = method_decorator(
    sensitive_post_parameters("args", "kwargs")
)


class JobCancelForm(forms.Form):
    """Offers to terminate running jobs when they are cancelled."""

    terminate = forms.BooleanField(
        label=gettext_lazy("Terminate running jobs that don't stop"),
        help_text=gettext_lazy(TERMINATION_WARNING),
        required=False,
    )

    @property
    def changes(self) -> dict[str, Any]:
        """The keyword arguments for cancel()."""
        return {"terminate": True} if self.cleaned_data["terminate"] else {}


type ActionForm = JobCancelForm | JobChangeForm


class RestOfSelection(NamedTuple):
    """The part of a large selection that the next confirmation pages will offer."""

    query: str
    # The comma-separated ids of the jobs that `query` finds, but that the first part had.
    excluded: str


def _make_changelist_action(
    job_action: JobAction,
) -> Callable[["JobActionsAdmin", HttpRequest, QuerySet[Job]], HttpResponse | None]:
    """Return a ModelAdmin action method that runs `job_action` from the change list."""

    @admin.action(
        description=job_action.action_menu_label, permissions=[job_action.name]
    )
    def run_action(
        self: "JobActionsAdmin", request: HttpRequest, queryset: QuerySet[Job]
    ) -> HttpResponse | None:
        return self._handle_changelist_action(request, queryset, job_action)

    return run_action


def _make_permission_check(
    name: str,
) -> Callable[["JobActionsAdmin", HttpRequest], bool]:
    """Return a ModelAdmin method that checks the permission `leasequeue.<name>`."""
    return lambda self, request: user_has_perm(request, f"leasequeue.{name}")


class JobActionsAdmin(ReadOnlyAdmin):
    """Adds the job actions to JobAdmin. Each one asks for confirmation first."""

    verbs = (
        CANCEL_ACTION,
        RETRY_ACTION,
        RUN_NOW_ACTION,
        MODIFY_ACTION,
        RELEASE_ACTION,
        START_OVER_ACTION,
        REMOVE_ACTION,
    )
    actions = tuple(verb.name for verb in verbs)

    # --- Permissions

    has_cancel_permission = _make_permission_check("cancel_job")
    has_retry_permission = _make_permission_check("retry_job")
    has_run_permission = _make_permission_check("run_job")
    has_modify_permission = _make_permission_check("modify_job")
    has_release_permission = _make_permission_check("release_job")

    def has_start_over_permission(self, request: HttpRequest) -> bool:
        """Return whether the user may start jobs over, which is a kind of retry."""
        return self.has_retry_permission(request)

    def has_remove_permission(self, request: HttpRequest) -> bool:
        """Return whether the user may delete jobs with the "remove" action.

        This checks Django's standard delete permission. has_delete_permission() stays
        False, because Django's own delete view would also delete running jobs.
        """
        return user_has_perm(request, "leasequeue.delete_job")

    def _has_action_permission(
        self, request: HttpRequest, job_action: JobAction
    ) -> bool:
        return getattr(self, f"has_{job_action.name}_permission")(request)

    # --- Actions in the change list

    cancel = _make_changelist_action(CANCEL_ACTION)
    retry = _make_changelist_action(RETRY_ACTION)
    run = _make_changelist_action(RUN_NOW_ACTION)
    modify = _make_changelist_action(MODIFY_ACTION)
    release = _make_changelist_action(RELEASE_ACTION)
    start_over = _make_changelist_action(START_OVER_ACTION)
    remove = _make_changelist_action(REMOVE_ACTION)

    def delete_queryset(self, request: HttpRequest, queryset: QuerySet[Job]) -> None:
        """Delete the jobs, except running ones.

        Django calls this only if a subclass enables the standard "delete selected"
        action.
        """
        jobs: Any = queryset
        jobs.remove()

    def delete_model(self, request: HttpRequest, obj: Job) -> None:
        """Delete the job unless it is running.

        Django calls this only if a subclass enables the standard delete view.
        """
        Job.objects.using(obj._state.db).filter(pk=obj.pk).remove()

    @_hide_arguments_in_error_reports
    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show the list or run an action. Then offer it for the rest of a large selection."""
        rest = request.POST.get("rest", "")
        if not (rest and "skip" in request.POST):
            response = super().changelist_view(request, extra_context)
            is_redirect = isinstance(response, HttpResponseRedirect)
            if not (rest and "jobs" in request.POST and is_redirect):
                return response
        next_request: Any = copy.copy(request)
        next_request.GET, next_request.POST = QueryDict(rest), request.POST.copy()
        for name in "jobs", "states":
            next_request.POST.pop(name, None)
        return super().changelist_view(next_request, extra_context)

    def _handle_changelist_action(
        self, request: HttpRequest, queryset: QuerySet[Job], job_action: JobAction
    ) -> HttpResponse | None:
        """Show the confirmation page for an action, or run the action once the user has
        confirmed.
        """
        form = None
        if "jobs" in request.POST:
            ids = parse_job_ids(request.POST["jobs"], MAX_JOBS_PER_CONFIRMATION)
            form = self._get_action_form(request, job_action, ids, request.POST)
            if self._validate_action_form(request, form):
                # A job may have changed while the confirmation page was open, so skip
                # jobs that no longer match the list's filters. Don't repeat the text
                # search, though: it has a time limit and might miss jobs that the user
                # confirmed.
                matching, _ids = getattr(queryset, "rows_and_ids", (None, None))
                if matching is None and request.GET:
                    matching = queryset  # Another ChangeList may have filtered it.
                changelist = getattr(queryset, "changelist", None)
                errors = changelist and changelist.error_filter
                self._run_action(request, job_action, ids, form, matching, errors)
                return None
            queryset = self.get_queryset(request).filter(pk__in=ids)
        jobs_by_id, rest = self._fetch_selected_jobs(request, queryset)
        # The next part of a large selection keeps the values that the user has entered.
        data = request.POST if "rest" in request.POST else None
        # The confirmation page must not count the jobs that a retry leaves out.
        unnamed = _find_unnamed_cancelled_ids(request, job_action, jobs_by_id)
        ids = [pk for pk in jobs_by_id if pk not in unnamed]
        outdated = _find_outdated_ids(
            job_action, {i: jobs_by_id[i].status for i in ids}
        )
        skipped = dict.fromkeys(unnamed, _UNNAMED_EFFECT)
        skipped |= dict.fromkeys(outdated, _OUTDATED_EFFECT)
        return self._render_confirmation(
            request,
            job_action,
            jobs_by_id,
            form=form
            or self._get_action_form(request, job_action, [*jobs_by_id], data),
            rest=rest,
            skipped=skipped,
            back_url=request.get_full_path(),
            hidden_fields={
                "action": job_action.name,
                "select_across": "1",
                ACTION_CHECKBOX_NAME: str(next(iter(jobs_by_id), "")),
                "jobs": ",".join(str(pk) for pk in ids if pk not in skipped),
                "states": format_shown_states(job_action, jobs_by_id.values()),
            },
        )

    def _fetch_selected_jobs(
        self, request: HttpRequest, queryset: QuerySet[Job]
    ) -> tuple[dict[int, Any], RestOfSelection | None]:
        """Return one part of the list's selection by id, and the rest if more jobs can match.

        The first part has all listed jobs, including those that an index has found beyond
        the point where the search stopped. A later part leaves out these jobs, and ends
        where its own search has stopped. So no job is in two parts.
        """
        if request.GET.get(SEARCH_VAR) and request.POST.get("select_across") != "1":
            # Fetch the selected jobs by id instead of repeating the text search, which
            # has a time limit and might stop before it finds them.
            selected_ids = request.POST.getlist(ACTION_CHECKBOX_NAME)
            queryset = self.get_queryset(request).filter(pk__in=selected_ids)
        changelist = getattr(queryset, "changelist", None)
        columns = (*STATE_COLUMNS, "task", "queue", "current_wait")
        limit = MAX_JOBS_PER_CONFIRMATION
        rows = list(queryset.values_list(*columns, named=True)[: limit + 1])
        early = changelist.get_ids_found_early() if changelist else set()
        if "jobs" in request.POST:  # The form was invalid, and is shown again.
            rest = request.POST.get("rest", "")
        elif len(rows) > limit:
            params = request.GET.copy()
            params.pop(PAGE_VAR, None)  # The rest may not have that many pages.
            params[START_ID_VAR] = str(rows.pop().pk)
            rest = params.urlencode()
        else:
            rest = (changelist and changelist.continue_search_url) or ""
        jobs_by_id = {row.pk: row for row in rows}
        excluded = request.POST.get("excluded", ",".join(map(str, sorted(early))))
        if "rest" in request.POST:
            for pk in early.union(parse_job_ids(excluded, limit) if excluded else ()):
                jobs_by_id.pop(pk, None)
        rest = rest.removeprefix("?")
        return jobs_by_id, RestOfSelection(rest, excluded) if rest else None

    # --- Actions on a job's page

    def render_change_form(
        self,
        request: HttpRequest,
        context: dict[str, Any],
        add: bool = False,
        change: bool = False,
        form_url: str = "",
        obj: AnnotatedJob | None = None,
    ) -> HttpResponse:
        """Render the job's page, with a button for each action that the user can apply to it."""
        if obj is not None:
            context["job_actions"] = self._get_action_buttons(request, obj)
        return super().render_change_form(request, context, add, change, form_url, obj)

    def _get_action_buttons(
        self, request: HttpRequest, job: AnnotatedJob
    ) -> list[dict[str, Any]]:
        """Return the label and URL of each button on a job's page."""
        can_retry = job.status in FINAL and not _would_be_cancelled_again(job)
        return [
            {
                "label": job_action.label,
                "url": self._url(f"job_{job_action.name}", job.pk),
                "dangerous_name": job_action.is_dangerous and job_action.name,
            }
            for job_action in self.verbs
            if job.status in job_action.allowed_statuses
            and (can_retry or not job_action.retries_jobs)
            and job_action.is_applicable_to_job(job)
            and self._has_action_permission(request, job_action)
        ]

    @_hide_arguments_in_error_reports
    def _single_job_action_view(
        self, request: HttpRequest, pk: int, job_action: JobAction
    ) -> HttpResponse:
        """Confirm (GET) or run (POST) an action on a single job."""
        # Read the state first, so that it is no newer than the job on the page.
        row = get_job_table().filter(pk=pk).values_list(*STATE_COLUMNS, named=True)
        states = format_shown_states(job_action, row)
        job = self.get_object(request, str(pk))
        self._check_access(request, job, permission=job_action.name)
        if job is None:
            self._show_result_messages(request, job_action, {"gone": {pk: None}})
            return HttpResponseRedirect(self._url("job_changelist"))
        back_url = self._url("job_change", pk)
        data = request.POST if request.method == "POST" else None
        form = self._get_action_form(request, job_action, [pk], data, job)
        if data is None or not self._validate_action_form(request, form):
            return self._render_confirmation(
                request,
                job_action,
                {pk: job},
                form=form,
                back_url=back_url,
                subtitle=job,
                hidden_fields={"states": states},
            )
        # A job's own page retries it even if it is outdated, provided that it said so.
        is_outdated = job_action.retries_jobs and "outdated" in request.POST
        options: dict[str, Any] = {"outdated": True} if is_outdated else {}
        results = self._run_action(request, job_action, [pk], form, **options)
        if pk in results.get("removed", ()):
            back_url = self._url("job_changelist")
        return HttpResponseRedirect(back_url)

    # --- Confirming, running and reporting an action

    def _get_action_form(
        self,
        request: HttpRequest,
        job_action: JobAction,
        ids: list[int],
        data: QueryDict | None = None,
        job: AnnotatedJob | None = None,
    ) -> ActionForm | None:
        """Return the action's input form, or None if it needs no input.

        `data` is the POST data, if any. `job` is given when the action applies to a
        single job.
        """
        # Terminating a job may release the other jobs of its process, so it needs the
        # permission to release jobs too.
        if job_action is CANCEL_ACTION and self.has_release_permission(request):
            return JobCancelForm(data)
        if job_action.form is None:
            return None
        can_view_data = self.has_see_arguments_permission(request)
        jobs = self.get_queryset(request)
        return job_action.form(data, jobs, ids, job=job, can_view_data=can_view_data)

    def _validate_action_form(
        self, request: HttpRequest, form: ActionForm | None
    ) -> bool:
        """Return True if there is no form or it is valid. Otherwise show an error message."""
        if form is None or form.is_valid():
            return True
        text = _("Nothing was changed: see below.")
        self.message_user(request, text, messages.ERROR)
        return False

    def _render_confirmation(
        self,
        request: HttpRequest,
        job_action: JobAction,
        jobs_by_id: dict[int, Any],
        *,
        form: ActionForm | None,
        back_url: str,
        rest: RestOfSelection | None = None,
        skipped: Mapping[int, Any] | None = None,
        subtitle: Job | None = None,
        hidden_fields: dict[str, Any] | None = None,
    ) -> TemplateResponse:
        """Render the confirmation page, which shows what the action would do to the jobs.

        `skipped` describes the effect on each job that is left out despite its status.
        """
        skipped, hidden_fields = skipped or {}, hidden_fields or {}
        if "states" in request.POST:
            # The form was invalid. Its input refers to the jobs as they were first shown.
            hidden_fields["states"] = request.POST["states"]
        unknown = _("not changed: its status is from a newer release")
        effects = job_action.effect_descriptions_by_status
        status_counts = Counter(job.status for job in jobs_by_id.values())
        effect_counts = Counter(
            (job.status, skipped.get(pk)) for pk, job in jobs_by_id.items()
        )
        changeable_ids = [
            pk
            for pk, job in jobs_by_id.items()
            if job.status in job_action.allowed_statuses and pk not in skipped
        ]
        task_counts = Counter(
            (jobs_by_id[pk].task, jobs_by_id[pk].queue) for pk in changeable_ids
        ).most_common()
        order = [*(value for value in Status.values if value in status_counts)]
        order += sorted(status_counts.keys() - set(order))
        if job_action is CANCEL_ACTION and not status_counts[Status.RUNNING]:
            form = None
        crumbs = self._get_breadcrumbs(subtitle)
        context = {
            **self.get_page_context(request, job_action.title, *crumbs),
            "subtitle": subtitle,
            "label": job_action.label,
            "is_dangerous": job_action.is_dangerous,
            "rows": [
                {
                    "status": display.render_status_badge(status),
                    "count": count,
                    "effect": effect or effects.get(status, unknown),
                }
                for (status, effect), count in sorted(
                    effect_counts.items(),
                    key=lambda item: (order.index(item[0][0]), bool(item[0][1])),
                )
            ],
            "changeable_count": len(changeable_ids),
            "suspended_warning": job_action is RUN_NOW_ACTION
            and _get_suspended_jobs_warning(jobs_by_id.values()),
            "form": form,
            "rest": rest,
            "task_counts": [
                (display.truncate_name(task), display.truncate_name(queue), count)
                for (task, queue), count in task_counts[:MAX_ITEMS_IN_SUMMARY]
            ],
            "other_tasks_count": sum(
                count for _pair, count in task_counts[MAX_ITEMS_IN_SUMMARY:]
            ),
            "hidden_fields": hidden_fields.items(),
            "back_url": back_url,
            **describe_selected_causes(self, request, changeable_ids),
        }
        if job_action.retries_jobs and changeable_ids:
            context |= self._describe_retry(request, job_action, changeable_ids)
        if isinstance(form, JobChangeForm):
            form.forget_hidden_values()
            context |= self._describe_steps(request, form.ids_with_steps)
        if job_action.follower_warning:
            context["follower_warning"] = job_action.follower_warning
            statuses = {pk: jobs_by_id[pk].status for pk in changeable_ids}
            context["followers"] = self._find_followers(request, job_action, statuses)
        return TemplateResponse(request, "admin/leasequeue/job/confirm.html", context)

    def _find_followers(
        self, request: HttpRequest, job_action: JobAction, statuses: dict[int, str]
    ) -> dict[str, Any] | None:
        """Return some of the visible followers that can't run after an action on these jobs."""
        stopped, leaving = [Status.PENDING], set[int]()
        if job_action is REMOVE_ACTION:
            stopped.append(Status.CANCELLED)
            # A group carries on without an unsuccessful job that was removed.
            leaving = {pk for pk in statuses if statuses[pk] != Status.SUCCEEDED}
        # A follower that has run before no longer needs its predecessors.
        is_lost = Q(job__status__in=stopped, job__claims=0, even_if_failed=False)
        found = dependencies.find_followers(
            get_job_table(), statuses, is_lost, MAX_ITEMS_IN_SUMMARY, leaving
        )
        visible = self.get_queryset(request).filter(pk__in=found)
        return summarize_ids(visible.values_list("pk", flat=True))

    def _describe_retry(
        self, request: HttpRequest, job_action: JobAction, ids: list[int]
    ) -> dict[str, Any]:
        """Return the context of job/retry_notices.html for retrying these jobs."""
        rows = get_job_table()
        context: dict[str, Any] = {
            "starts_over": job_action is START_OVER_ACTION,
            # The list skips outdated jobs, so only a job's own page includes one.
            "is_outdated": len(ids) == 1 and find_outdated_jobs(rows, ids),
            "has_cancelled_followers": can_view_summaries(self.admin_site, request)
            and dependencies.get_cancelled_dependent_ids(rows, ids, 1),
            "warnings": describe_resume_warnings(rows, ids),
        }
        if context["starts_over"]:
            context |= self._describe_steps(request, list_jobs_with_steps(rows, ids))
        return context

    def _describe_steps(self, request: HttpRequest, ids: list[int]) -> dict[str, Any]:
        """Return the context that names these jobs and their finished steps."""
        rows, limit = get_job_table(), MAX_ITEMS_IN_SUMMARY
        context: dict[str, Any] = {"jobs_with_steps": summarize_ids(ids)}
        # A step's name may contain the task's data.
        if ids and self.has_see_arguments_permission(request):
            context["step_names"] = [
                *describe_loops(rows, ids[:limit], limit),
                *list_completed_step_names(rows, ids[:limit], limit),
            ]
        return context

    def _run_action(
        self,
        request: HttpRequest,
        job_action: JobAction,
        ids: list[int],
        form: ActionForm | None,
        matching: QuerySet[Job] | None = None,
        error_filter: ErrorFilter | None = None,
        **options: Any,
    ) -> JobIdsByOutcome:
        """Run the action, log each changed job, and show the user the result.

        `matching` is the filtered queryset of the change list. Jobs that no longer
        match it or `error_filter` are skipped. `options` are passed to the action's
        method. Return the job ids grouped by outcome, such as "cancelled".
        """
        alias = router.db_for_write(Job)
        if job_action is CANCEL_ACTION and will_commit(alias):
            # A running job is only asked to stop after the commit, so the result isn't
            # known before. Messages that are added then still reach the response.
            arguments = request, job_action, ids, form, matching, error_filter
            transaction.on_commit(partial(self._run_action, *arguments), using=alias)
            return {}
        results: JobIdsByOutcome = {}
        rescheduled: list[Job] = []
        options |= {} if form is None else form.changes
        shown = parse_shown_states(request)
        table = Job.objects.using(alias)
        id_batches = (
            retry.split_into_retry_batches(table, ids)
            if job_action.retries_jobs
            else list(sorted_id_batches(ids))
        )
        selected, busy = set(ids), set[int]()
        for index, (batch, may_wait) in enumerate(iter_batches(id_batches, busy)):
            rows = self.get_queryset(request).using(alias).order_by()
            rows = rows.filter(pk__in=batch).only("task", *STATE_COLUMNS[1:])
            jobs = {job.pk: job for job in rows}
            # For a job in another status, the action itself gives a more precise reason.
            statuses = job_action.allowed_statuses
            stale = find_stale_ids(
                (job for job in rows if job.status in statuses), shown
            )
            skipped: JobIdsByOutcome = {"stale": dict.fromkeys(stale)}
            chosen: Any = table.filter(pk__in=jobs.keys() - stale)
            if job_action.skips_succeeded_jobs:
                # As a filter, this also spares a job that succeeds during the action.
                chosen = chosen.exclude(status=Status.SUCCEEDED)
                skipped["succeeded"] = dict.fromkeys(
                    pk for pk, job in jobs.items() if job.status == Status.SUCCEEDED
                )
            if matching is not None:
                still_matching = matching.using(alias).order_by().filter(pk__in=batch)
                chosen = chosen.filter(pk__in=still_matching.values("pk"))
            if error_filter:
                chosen = error_filter.filter_batch(chosen, batch)
            chosen.shown_states = shown
            try:
                with (
                    dispatched_by(get_admin_user_label(request)),
                    allow_lock_waits(may_wait),
                ):
                    batch_results = job_action.apply(chosen, **options)
            except DatabaseError:
                if connections[alias].in_atomic_block:
                    raise
                logger.exception("Not all jobs could be changed (%s).", job_action.name)
                results["refused"] = dict.fromkeys(chain(batch, *id_batches[index:]))
                break
            except (Exception, EndRun) as error:
                if job_action is not MODIFY_ACTION or isinstance(error, Error):
                    raise
                # A job's expiry or arguments may have changed since the form was validated.
                self.message_user(request, describe_refusal(error), messages.ERROR)
                results["invalid"] = dict.fromkeys(chain(batch, *id_batches[index:]))
                break
            batch_results |= skipped
            if job_action.retries_jobs:
                self._separate_followers(request, batch_results, jobs, selected)
            batch_results["unmatched"] = dict.fromkeys(
                set(jobs).difference(*batch_results.values())
            )
            batch_results.setdefault("gone", {}).update(
                dict.fromkeys(set(batch) - jobs.keys())
            )
            busy.update(batch_results.pop("busy", ()))
            for outcome, outcome_ids in batch_results.items():
                results.setdefault(outcome, {}).update(outcome_ids)
                changed = [jobs[pk] for pk in outcome_ids if pk in jobs]
                self._log_changed_jobs(request, job_action, outcome, changed, **options)
                if only_reschedules(outcome, options):
                    rescheduled += changed
        # An action counts a job as busy if it has changed just before its row was locked.
        stale = find_stale_ids(read_job_states(busy), shown)
        results.setdefault("stale", {}).update(dict.fromkeys(stale))
        results["busy"] = dict.fromkeys(busy - stale)
        retried = {*results.get("retried", ()), *results.get("followers", ())}
        for outcome in results.keys() - {"retried", "followers"}:
            # A selected follower may have come back with another batch.
            for pk in retried.intersection(results[outcome]):
                del results[outcome][pk]
        self._show_result_messages(request, job_action, results)
        if warning := _get_suspended_jobs_warning(rescheduled):
            self.message_user(request, warning, messages.WARNING)
        if retried and "refused" not in results:
            cancelled = followers.get_dependents_still_cancelled(table, retried)
            self._warn_about_cancelled_dependents(request, cancelled)
        return results

    def _separate_followers(
        self,
        request: HttpRequest,
        results: JobIdsByOutcome,
        jobs: dict[int, Job],
        selected: set[int],
    ) -> None:
        """Give the followers that a retry has brought back an outcome of their own.

        `jobs` has the jobs of the batch. Add the followers that the user may see to it,
        and remove the others from `results`.
        """
        rows = self.get_queryset(request).using(get_job_table().db).order_by()
        others = set[int]().union(*results.values()) - jobs.keys()
        for batch in sorted_id_batches(others):
            jobs |= {job.pk: job for job in rows.filter(pk__in=batch).only("task")}
        for outcome, ids in results.items():
            results[outcome] = {pk: ids[pk] for pk in ids if pk in jobs}
        retried = results.get("retried", {})
        results["followers"] = {pk: retried.pop(pk) for pk in retried.keys() - selected}

    def _log_changed_jobs(
        self,
        request: HttpRequest,
        job_action: JobAction,
        outcome: str,
        jobs: list[Job],
        **options: Any,
    ) -> None:
        """Add an entry for each job to the admin's log, if the outcome is a change."""
        if jobs and (text := job_action.get_log_message(outcome, **options)):
            # request.user is never anonymous here, since the admin requires a login.
            user: Any = request.user
            LogEntry.objects.log_actions(
                user.pk, jobs, job_action.log_entry_action_flag, change_message=text
            )

    def _warn_about_cancelled_dependents(
        self, request: HttpRequest, cancelled: followers.CancelledDependentJobs
    ) -> None:
        """Warn that some jobs stay cancelled even though a job that they depend on was retried.

        Also warn about retried jobs that will be cancelled again, because a job that
        they depend on didn't succeed.
        """
        cancelled_again_message = _(
            "Cancelled again, since a job that they follow did not succeed: %(jobs)s. "
            "“Resume workflow” also retries that job, if it has failed."
        )
        left_cancelled_message = _(
            "These followers stay cancelled unless you resume the workflow or retry them too: "
            "%(jobs)s."
        )
        for text, ids in (
            (cancelled_again_message, cancelled.cancelled_again),
            (left_cancelled_message, cancelled.left_cancelled),
        ):
            if ids:
                jobs = ", ".join(map(str, ids[:MAX_ITEMS_IN_SUMMARY])) + (
                    " …" if ids[MAX_ITEMS_IN_SUMMARY:] else ""
                )
                self.message_user(request, text % {"jobs": jobs}, messages.WARNING)

    def _show_result_messages(
        self, request: HttpRequest, job_action: JobAction, results: JobIdsByOutcome
    ) -> None:
        """Show the user one message for each outcome of the action."""
        for outcome, template in job_action.result_messages.items():
            if ids := results.get(outcome):
                text = template % {"count": len(ids), "jobs": format_job_ids(ids)}
                level = (
                    messages.SUCCESS
                    if job_action.get_log_message(outcome)
                    else messages.WARNING
                )
                self.message_user(request, text, level)


def _find_outdated_ids(job_action: JobAction, statuses: Mapping[int, str]) -> set[int]:
    """Return the jobs that the action skips because they expired or were replaced."""
    # find_outdated_jobs() assumes that a successor among the ids is retried too.
    skipped = Status.SUCCEEDED if job_action.skips_succeeded_jobs else None
    ids = [pk for pk, status in statuses.items() if status != skipped]
    return find_outdated_jobs(get_job_table(), ids if job_action.retries_jobs else ())


def _find_unnamed_cancelled_ids(
    request: HttpRequest, job_action: JobAction, jobs_by_id: Mapping[int, Any]
) -> set[int]:
    """Return the cancelled jobs that a retry skips because only "Select all" included them.

    retry() can't tell, because the admin passes it the confirmed ids.
    """
    if (
        not job_action.retries_jobs
        or request.POST.get("select_across") != "1"
        or request.GET.get("status__exact") == Status.CANCELLED
    ):
        return set()
    return {pk for pk, job in jobs_by_id.items() if job.status == Status.CANCELLED}


def _would_be_cancelled_again(job: AnnotatedJob) -> bool:
    """Return whether a predecessor that is unsuccessful or missing would cancel a retry."""
    if not getattr(job, "has_dependencies", True):
        return False
    states = followers.get_awaited_job_states(get_job_table(), {job.pk: job.claims})
    return states[job.pk].must_cancel_dependent_job


def _get_suspended_jobs_warning(jobs: Iterable[Any]) -> str:
    """Return a warning about the jobs that are in a sleep or wait, or "" if there are none."""
    ids = dict.fromkeys(job.pk for job in jobs if job.current_wait is not None)
    text = _(
        "A new due time doesn't end a sleep or a wait for a signal. If these jobs run early, "
        "they go back to waiting: %(jobs)s."
    )
    return text % {"jobs": format_job_ids(ids)} if ids else ""


def format_job_ids(ids: dict[int, int | None]) -> str:
    """Format job ids for a message. If another job prevented a job's change, name that job too."""
    labels = [
        str(pk)
        if ids[pk] is None
        else _("%(job)s (job %(other)s has it)") % {"job": pk, "other": ids[pk]}
        for pk in sorted(ids)[:MAX_ITEMS_IN_SUMMARY]
    ]
    text = ", ".join(labels)
    if len(ids) <= MAX_ITEMS_IN_SUMMARY:
        return text
    return _("%(jobs)s and %(count)d more") % {
        "jobs": text,
        "count": len(ids) - MAX_ITEMS_IN_SUMMARY,
    }


def describe_resume_warnings(
    rows: QuerySet[Job], ids: Collection[int]
) -> list[tuple[str, Any]]:
    """Return each warning of other apps about running these jobs again, with its jobs."""
    warnings = get_resume_warnings(rows, ids)
    return [(_(text), summarize_ids(jobs)) for text, jobs in warnings.items()]


def summarize_ids(ids: Collection[int]) -> dict[str, Any] | None:
    """Return the template context of job/id_links.html, or None if there are no ids."""
    if not ids:
        return None
    return {
        "count": len(ids),
        "first": [str(pk) for pk in sorted(ids)[:MAX_ITEMS_IN_SUMMARY]],
        "more": max(0, len(ids) - MAX_ITEMS_IN_SUMMARY),
    }


# --- The hidden fields of the confirmation form


def parse_job_ids(text: str, limit: int) -> list[int]:
    """Parse comma-separated job ids into a sorted list.

    Raise BadRequest if an id is invalid, or if there are none or more than `limit`.
    """
    try:
        ids = sorted({int(part) for part in text.split(",")})
    except ValueError as error:
        raise BadRequest("Invalid job ids.") from error
    if not 0 < ids[0] <= ids[-1] <= MAX_JOB_ID:
        raise BadRequest("Invalid job ids.")
    if len(ids) > limit:
        raise BadRequest(f"More than {limit} jobs.")
    return ids


def read_job_states(ids: Iterable[int]) -> Iterator[Any]:
    """Yield the STATE_COLUMNS of these jobs."""
    for batch in sorted_id_batches(ids):
        jobs = get_job_table().filter(pk__in=batch).order_by()
        yield from jobs.values_list(*STATE_COLUMNS, named=True)


def format_shown_states(job_action: JobAction, jobs: Iterable[Any]) -> str:
    """Return the value of the field "states" for jobs that have the STATE_COLUMNS."""
    # Workers must not be able to outrun a cancel, or the resume of a waiting follower.
    ignores_runs = job_action in (CANCEL_ACTION, RESUME_ACTION)
    return ".".join(
        get_fingerprint(job, ignores_runs and job.status not in FINAL) for job in jobs
    )


def parse_shown_states(request: HttpRequest) -> set[str] | None:
    """Return the fingerprints of the confirmed jobs, or None if the request has none."""
    text = request.POST.get("states")
    return None if text is None else set(text.split("."))
