"""Let people act on jobs, from the list and from a job's page: ask, do it, log it, tell.

`actions` says what each of the actions does. The page that asks holds the ids of the jobs in its
form, and the action changes exactly these.
"""

import logging
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain
from typing import Any

from django.contrib import admin, messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.models import LogEntry
from django.contrib.admin.views.main import SEARCH_VAR
from django.core.exceptions import BadRequest, PermissionDenied
from django.db import DatabaseError, connections, router
from django.db.models import QuerySet
from django.http import (
    HttpRequest,
    HttpResponse,
    HttpResponseRedirect,
    QueryDict,
)
from django.template.response import TemplateResponse
from django.urls import URLPattern, path, reverse
from django.utils.text import capfirst
from django.utils.translation import gettext as _

from django_leasequeue.admin import display
from django_leasequeue.admin.action_descriptions import (
    CANCEL,
    CHANGE_JOBS,
    RELEASE,
    REMOVE,
    RETRY,
    RUN,
    Changed,
    JobAction,
)
from django_leasequeue.admin.base import (
    HAS_LIST_OF_CRUMBS,
    JobRow,
    ReadOnlyAdmin,
    may,
    of_admin,
)
from django_leasequeue.admin.change_form import ChangeForm
from django_leasequeue.admin.job_search import LARGEST_ID
from django_leasequeue.jobs import retry
from django_leasequeue.jobs.batching import batches
from django_leasequeue.models import Job
from django_leasequeue.origins import dispatched_by
from django_leasequeue.states import Status
from django_leasequeue.workflows import followers

logger = logging.getLogger("django_leasequeue.admin")
# Jobs that one action changes, as many as the list has; it can be done again.
MOST = 10_000
# Ids that are named in one message, and tasks in one confirmation.
NAMED = 20


def _action_of_list(
    verb: JobAction,
) -> Callable[["ActingAdmin", HttpRequest, QuerySet[Job]], HttpResponse | None]:
    """Return the method by which the list offers this to users who may do it."""

    @admin.action(description=verb.selected, permissions=[verb.name])
    def act(
        self: "ActingAdmin", request: HttpRequest, queryset: QuerySet[Job]
    ) -> HttpResponse | None:
        return self._from_list(request, queryset, verb)

    return act


def _permission(name: str) -> Callable[["ActingAdmin", HttpRequest], bool]:
    """Return the method that tells whether a user may do this to the jobs that they may see."""
    return lambda self, request: may(request, f"leasequeue.{name}")


class ActingAdmin(ReadOnlyAdmin):
    """The actions on jobs, each of which asks for confirmation first."""

    verbs = (CANCEL, RETRY, RUN, CHANGE_JOBS, RELEASE, REMOVE)
    actions = tuple(verb.name for verb in verbs)

    # --- Who may

    has_cancel_permission = _permission("cancel_job")
    has_retry_permission = _permission("retry_job")
    has_run_permission = _permission("run_job")
    has_modify_permission = _permission("modify_job")
    has_release_permission = _permission("release_job")

    def has_remove_permission(self, request: HttpRequest) -> bool:
        """Whether the user may delete the jobs that they may see.

        That is Django's own permission, but has_delete_permission() is False: Django's own way to
        delete would not ask whether a job runs.
        """
        return may(request, "leasequeue.delete_job")

    def _may(self, request: HttpRequest, verb: JobAction) -> bool:
        return getattr(self, f"has_{verb.name}_permission")(request)

    # --- From the list

    cancel = _action_of_list(CANCEL)
    retry = _action_of_list(RETRY)
    run = _action_of_list(RUN)
    modify = _action_of_list(CHANGE_JOBS)
    release = _action_of_list(RELEASE)
    remove = _action_of_list(REMOVE)

    def delete_queryset(self, request: HttpRequest, queryset: QuerySet[Job]) -> None:
        """Remove jobs but none that runs, should a subclass allow Django's own action."""
        jobs: Any = queryset
        jobs.remove()

    def delete_model(self, request: HttpRequest, obj: Job) -> None:
        """See delete_queryset()."""
        Job.objects.using(obj._state.db).filter(pk=obj.pk).remove()

    def _from_list(
        self, request: HttpRequest, queryset: QuerySet[Job], verb: JobAction
    ) -> HttpResponse | None:
        """Ask, with the ids in the form; act on exactly these once the form comes back."""
        form = None
        if "jobs" in request.POST:
            ids = parse_ids(request.POST["jobs"], MOST)
            form = self._form(request, verb, ids, request.POST)
            if self._is_complete(request, form):
                # The list's filters without its search, which may end elsewhere this time.
                matching, _ids = getattr(queryset, "found", (None, None))
                self._act(request, verb, ids, form, matching)
                return None
            queryset = self.get_queryset(request).filter(pk__in=ids)
        elif request.GET.get(SEARCH_VAR) and request.POST.get("select_across") != "1":
            # A search ends by the clock: done again, it may stop short of the ticked jobs.
            ticked = request.POST.getlist(ACTION_CHECKBOX_NAME)
            queryset = self.get_queryset(request).filter(pk__in=ticked)
        listing = getattr(queryset, "listing", None)
        columns = ("pk", "status", "claims", "task", "queue")
        rows = list(queryset.values_list(*columns, named=True)[: MOST + 1])
        found: dict[int, Any] = {row.pk: row for row in rows[:MOST]}
        return self._ask(
            request,
            verb,
            found,
            form=form or self._form(request, verb, [*found]),
            more=len(rows) > MOST or bool(listing and listing.is_cut),
            is_partial=bool(listing and listing.further),
            back=request.get_full_path(),
            hidden={
                "action": verb.name,
                "select_across": "1",
                ACTION_CHECKBOX_NAME: str(next(iter(found), "")),
                "jobs": ",".join(map(str, found)),
                **_of_runs(verb, {pk: row.claims for pk, row in found.items()}),
            },
        )

    # --- From a job's page

    def get_urls(self) -> list[URLPattern]:
        own = [
            path(
                f"<int:pk>/{verb.name}/",
                self.admin_site.admin_view(partial(self._of_one, verb=verb)),
                name=_address(verb),
            )
            for verb in self.verbs
        ]
        return own + super().get_urls()

    def render_change_form(
        self,
        request: HttpRequest,
        context: dict[str, Any],
        add: bool = False,
        change: bool = False,
        form_url: str = "",
        obj: JobRow | None = None,
    ) -> HttpResponse:
        """See ModelAdmin. Offers the verbs that are legal for the job."""
        context["verbs"] = [
            {
                "label": verb.label,
                "url": reverse(
                    f"{self.admin_site.name}:{_address(verb)}", args=[obj.pk]
                ),
            }
            for verb in self.verbs
            if obj is not None
            and obj.status in verb.action.legal
            and verb.fits(obj)
            and self._may(request, verb)
        ]
        return super().render_change_form(request, context, add, change, form_url, obj)

    def _of_one(self, request: HttpRequest, pk: int, verb: JobAction) -> HttpResponse:
        job = self.get_object(request, str(pk))
        if not (self.has_view_permission(request, job) and self._may(request, verb)):
            raise PermissionDenied
        site = self.admin_site.name
        if job is None:
            self._tell(request, verb, {"gone": {pk: None}})
            return HttpResponseRedirect(reverse(f"{site}:leasequeue_job_changelist"))
        back = reverse(f"{site}:leasequeue_job_change", args=[pk])
        data = request.POST if request.method == "POST" else None
        form = self._form(request, verb, [pk], data, job)
        if data is None or not self._is_complete(request, form):
            return self._ask(
                request,
                verb,
                {pk: job},
                form=form,
                back=back,
                subtitle=job,
                hidden=_of_runs(verb, {pk: job.claims}),
            )
        if pk in self._act(request, verb, [pk], form).get("removed", ()):
            back = reverse(f"{site}:leasequeue_job_changelist")
        return HttpResponseRedirect(back)

    # --- To ask, to do, to tell

    def _form(
        self,
        request: HttpRequest,
        verb: JobAction,
        ids: list[int],
        data: QueryDict | None = None,
        job: JobRow | None = None,
    ) -> ChangeForm | None:
        """Return the form of a verb that has one. `data`: what was sent. `job`: a single one."""
        if verb.form is None:
            return None
        may_see = may(request, "leasequeue.view_job_arguments")
        jobs = self.get_queryset(request)
        return verb.form(data, jobs, ids, job=job, may_see=may_see)

    def _is_complete(self, request: HttpRequest, form: ChangeForm | None) -> bool:
        """Whether there is nothing more to ask; else tell the user that there is."""
        if form is None or form.is_valid():
            return True
        text = _("Nothing was changed: see below.")
        self.message_user(request, text, messages.ERROR)
        return False

    def _ask(
        self,
        request: HttpRequest,
        verb: JobAction,
        found: dict[int, Any],
        *,
        form: ChangeForm | None,
        back: str,
        more: bool = False,
        is_partial: bool = False,
        subtitle: Job | None = None,
        hidden: dict[str, Any] | None = None,
    ) -> TemplateResponse:
        """Return the page that says what would be done to the jobs, `found` by id.

        `more`: whether more jobs match. `is_partial`: whether more may.
        """
        numbers = Counter(job.status for job in found.values())
        kinds = Counter(
            (job.task, job.queue)
            for job in found.values()
            if job.status in verb.action.legal
        ).most_common()
        order = [*(value for value in Status.values if value in numbers)]
        order += sorted(numbers.keys() - set(order))
        unknown = _("not changed: its status is from a newer release")
        context = {
            **self.admin_site.each_context(request),
            "title": verb.title,
            "subtitle": subtitle,
            "opts": self.opts,
            "crumbs": self._crumbs(subtitle),
            "has_list_of_crumbs": HAS_LIST_OF_CRUMBS,
            "label": verb.label,
            "rows": [
                {
                    "status": display.badge(status),
                    "count": numbers[status],
                    "fate": verb.effects.get(status, unknown),
                }
                for status in order
            ],
            "changeable": sum(numbers[status] for status in verb.action.legal),
            "form": form,
            "most": len(found) if more else None,
            "is_partial": is_partial,
            "kinds": [
                (display.short(task), display.short(queue), count)
                for (task, queue), count in kinds[:NAMED]
            ],
            "of_other_kinds": sum(count for _kind, count in kinds[NAMED:]),
            "hidden": (hidden or {}).items(),
            "back": back,
        }
        request.current_app = self.admin_site.name
        return TemplateResponse(request, "admin/leasequeue/job/confirm.html", context)

    def _crumbs(self, job: Job | None) -> Iterator[dict[str, Any]]:
        site = self.admin_site.name
        label = capfirst(self.opts.verbose_name_plural)
        yield {"url": reverse(f"{site}:leasequeue_job_changelist"), "label": label}
        if job is not None:
            url = reverse(f"{site}:leasequeue_job_change", args=[job.pk])
            yield {"url": url, "label": str(job)}

    def _act(
        self,
        request: HttpRequest,
        verb: JobAction,
        ids: list[int],
        form: ChangeForm | None,
        matching: QuerySet[Job] | None = None,
    ) -> Changed:
        """Act on the jobs, log each that has changed, tell the user, and return what happened.

        `matching`: the filtered list. Jobs that have left it since the question are skipped.
        """
        total: Changed = {}
        alias = router.db_for_write(Job)
        options = {} if form is None else form.wanted
        if verb.of_this_run:
            options["claims"] = claims(request.POST.get("runs", ""))
        table = Job.objects.using(alias)
        parts = retry.parts_of(table, ids) if verb is RETRY else list(batches(ids))
        for number, some in enumerate(parts):
            rows = self.get_queryset(request).using(alias).order_by()
            jobs = {job.pk: job for job in rows.filter(pk__in=some).only("task")}
            chosen = table.filter(pk__in=[*jobs])
            if matching is not None:
                still = matching.using(alias).order_by().filter(pk__in=some)
                chosen = chosen.filter(pk__in=still.values("pk"))
            try:
                with dispatched_by(of_admin(request)):
                    part = verb.do(chosen, **options)
            except DatabaseError:
                if connections[alias].in_atomic_block:
                    raise
                logger.exception("Not all jobs could be changed (%s).", verb.name)
                total["refused"] = dict.fromkeys(chain(*parts[number:]))
                break
            part["unmatched"] = dict.fromkeys(set(jobs).difference(*part.values()))
            part.setdefault("gone", {}).update(dict.fromkeys(set(some) - jobs.keys()))
            for kind, of_kind in part.items():
                total.setdefault(kind, {}).update(of_kind)
                changed = [jobs[pk] for pk in of_kind if pk in jobs]
                if changed and (text := verb.log(kind)):
                    user: Any = request.user  # the site lets no others in
                    LogEntry.objects.log_actions(
                        user.pk, changed, verb.flag, change_message=text
                    )
        self._tell(request, verb, total)
        if "retried" in total and "refused" not in total:
            stopped = followers.stopped_after_retry(table, total["retried"])
            self._report_stopped(request, stopped)
        return total

    def _report_stopped(self, request: HttpRequest, stopped: followers.Stopped) -> None:
        """Name the followers that a retry has not resumed."""
        again = _(
            "Cancelled again, since a job that they follow did not succeed: %(jobs)s."
        )
        left = _(
            "These followers stay cancelled unless you run them again too: %(jobs)s."
        )
        for text, ids in (
            (again, stopped.cancelled_again),
            (left, stopped.left_cancelled),
        ):
            if ids:
                jobs = ", ".join(map(str, ids[:NAMED])) + (" …" if ids[NAMED:] else "")
                self.message_user(request, text % {"jobs": jobs}, messages.WARNING)

    def _tell(self, request: HttpRequest, verb: JobAction, total: Changed) -> None:
        for kind, answer in verb.answers.items():
            if ids := total.get(kind):
                text = answer % {"count": len(ids), "jobs": _named(ids)}
                level = messages.SUCCESS if verb.log(kind) else messages.WARNING
                self.message_user(request, text, level)


def _address(verb: JobAction) -> str:
    return f"leasequeue_job_{verb.name}"


def _of_runs(verb: JobAction, claims: dict[int, int]) -> dict[str, str]:
    """Return the field of the form that names the runs which the user sees, for claims()."""
    if not verb.of_this_run:
        return {}
    return {"runs": ",".join(f"{pk}:{number}" for pk, number in claims.items())}


def _named(ids: dict[int, int | None]) -> str:
    some = [
        str(pk)
        if ids[pk] is None
        else _("%(job)s (job %(other)s has it)") % {"job": pk, "other": ids[pk]}
        for pk in sorted(ids)[:NAMED]
    ]
    text = ", ".join(some)
    if len(ids) <= NAMED:
        return text
    return _("%(jobs)s and %(count)d more") % {
        "jobs": text,
        "count": len(ids) - NAMED,
    }


# --- What the form sends back: the ids of jobs, and which of their runs the user has seen


def parse_ids(text: str, most: int) -> list[int]:
    """Return the ids of jobs, sorted. Raise BadRequest for a text that has none, or too many."""
    try:
        found = sorted({int(part) for part in text.split(",")})
    except ValueError as error:
        raise BadRequest("Invalid job ids.") from error
    if not 0 < found[0] <= found[-1] <= LARGEST_ID:
        raise BadRequest("Invalid job ids.")
    if len(found) > most:
        raise BadRequest(f"More than {most} jobs.")
    return found


def claims(text: str) -> dict[int, int]:
    """Return the claims of the runs that the user has seen, by job id. Raise BadRequest."""
    try:
        pairs = [part.split(":") for part in text.split(",") if part]
        return {int(pk): int(number) for pk, number in pairs}
    except ValueError as error:
        raise BadRequest("Invalid job runs.") from error
