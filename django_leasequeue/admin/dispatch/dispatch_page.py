"""The admin pages on which a user chooses a task and starts it by hand."""

from datetime import timedelta
from typing import Any
from uuid import UUID

from django.contrib import messages
from django.contrib.admin.models import ADDITION, CHANGE, LogEntry
from django.core.exceptions import PermissionDenied
from django.db import IntegrityError, router, transaction
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.utils.translation import gettext_lazy as _
from django.views.decorators.debug import sensitive_variables

from django_leasequeue import db
from django_leasequeue.admin import display
from django_leasequeue.admin.base import (
    ReadOnlyAdmin,
    discover_tasks,
    get_admin_user_label,
    user_has_perm,
)
from django_leasequeue.admin.dispatch.dispatch_form import DispatchForm
from django_leasequeue.dedup import DispatchOutcome
from django_leasequeue.models import Job
from django_leasequeue.models.submission import Submission
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.manual import DispatchRefused, ManualTask, get_manual_tasks
from django_leasequeue.tasks.origins import dispatched_by

# How long a form that has started a task is refused if it is submitted again.
SUBMISSION_RETENTION = timedelta(days=7)
_MAX_SUBMISSIONS_PER_DELETE = 100
_RETRY_SECONDS = 5.0
_TITLE = _("Start a task")
_OUTCOME_MESSAGES = {
    DispatchOutcome.ADDED: _("Job %(job)s was dispatched."),
    DispatchOutcome.SKIPPED: _("No job was added: job %(job)s holds the dedup id."),
    DispatchOutcome.EXTENDED: _(
        "No job was added: job %(job)s holds the dedup id, and now keeps it longer."
    ),
    DispatchOutcome.REPLACED: _(
        "No job was added: job %(job)s holds the dedup id, and now has these arguments."
    ),
    DispatchOutcome.RERUN: _(
        "No job was added: job %(job)s holds the dedup id, and will run once more."
    ),
}


class DispatchPageAdmin(ReadOnlyAdmin):
    """Adds the view that starts a task by hand to JobAdmin."""

    def has_dispatch_permission(self, request: HttpRequest) -> bool:
        """Return whether the user may start tasks by hand."""
        return self.has_view_permission(request) and user_has_perm(
            request, "leasequeue.dispatch_job"
        )

    @sensitive_variables()
    def dispatch_page(self, request: HttpRequest) -> HttpResponse:
        """List the tasks, or show and process the form of the one given by `?task=`."""
        if not self.has_dispatch_permission(request):
            raise PermissionDenied
        name = request.GET.get("task")
        if not name:
            return self._render_task_choice(request)
        options = registry.find(name)
        if options is None or not options.manual:
            text = (
                _("There is no task “%(name)s”.")
                if options is None
                else _("The task “%(name)s” can't be started by hand.")
            )
            name = display.truncate_and_escape(name, 255)
            self.message_user(request, text % {"name": name}, messages.ERROR)
            return HttpResponseRedirect(self._url("job_dispatch"))
        task = ManualTask(options)
        form = DispatchForm(task, request.POST if request.method == "POST" else None)
        if form.is_valid():
            using = router.db_for_write(Job)
            try:
                # On InnoDB, requests that wait for the same token deadlock with each
                # other if the first one is rolled back.
                return db.retry_transient(
                    using, _RETRY_SECONDS, self._dispatch_once, request, task, form
                )
            except DispatchRefused as error:
                form.add_error(None, str(error))
        if form.is_bound:
            form.forget_hidden_values()
        context = self.get_page_context(
            request, task.name, (str(_TITLE), self._url("job_dispatch"))
        )
        context |= {"summary": task.summary, "form": form}
        template = "admin/leasequeue/job/dispatch.html"
        # Render now, while sensitive_variables() still covers the entered values.
        return TemplateResponse(request, template, context).render()

    def _render_task_choice(self, request: HttpRequest) -> HttpResponse:
        discover_tasks()
        search = request.GET.get("q", "").strip()
        tasks = [
            {
                "name": display.truncate_name(task.name),
                "summary": task.summary,
                "url": self._url("job_dispatch", task=task.name),
            }
            for task in get_manual_tasks()
            if search.casefold() in f"{task.name}\n{task.summary}".casefold()
        ]
        context = self.get_page_context(request, str(_TITLE))
        context |= {"tasks": tasks, "search": search}
        template = "admin/leasequeue/job/dispatch_choice.html"
        return TemplateResponse(request, template, context)

    def _dispatch_once(
        self, request: HttpRequest, task: ManualTask, form: DispatchForm
    ) -> HttpResponse:
        """Dispatch the task unless this form has already done so, and redirect to the job."""
        using, token = router.db_for_write(Job), form.cleaned_data["token"]
        submission = Submission.objects.using(using).filter(pk=token)
        jobs = Job.objects.using(using)
        with db.write_transaction(jobs):
            if not _record_submission(using, token):
                text = _(
                    "No job was added: this form was already submitted. To start the task "
                    "again, open a new form."
                )
                self.message_user(request, text, messages.WARNING)
                pk = submission.values_list("job", flat=True).first()
                return self._redirect_to_job(using, pk)
            with dispatched_by(get_admin_user_label(request)):
                job, outcome = task.dispatch(jobs, form.args, form.kwargs, form.options)
            # A backend of django.tasks may store its jobs in a database that the admin
            # doesn't show. Their ids would lead to other jobs here.
            pk = job.pk if job._state.db in (using, None) else None
            submission.update(job=pk)
            if pk is not None and outcome is not DispatchOutcome.SKIPPED:
                _log_dispatch(request, job, outcome)
            _delete_old_submissions(using)
        level = (
            messages.SUCCESS if outcome is DispatchOutcome.ADDED else messages.WARNING
        )
        self.message_user(request, _OUTCOME_MESSAGES[outcome] % {"job": job.pk}, level)
        return self._redirect_to_job(using, pk)

    def _redirect_to_job(self, using: str, pk: int | None) -> HttpResponse:
        """Redirect to a job's page, or to the list if the job has already been removed."""
        if pk is not None and Job.objects.using(using).filter(pk=pk).exists():
            return HttpResponseRedirect(self._url("job_change", pk))
        return HttpResponseRedirect(self._url("job_changelist"))


def _record_submission(using: str, token: UUID) -> bool:
    """Store a form's token. Return False if an earlier request has stored it."""
    try:
        with transaction.atomic(using=using):
            Submission.objects.using(using).create(
                pk=token, created_at=db.DatabaseNow()
            )
    except IntegrityError:
        return False
    return True


def _delete_old_submissions(using: str) -> None:
    """Delete expired submissions. The table stays small, so `created_at` needs no index."""
    submissions = Submission.objects.using(using)
    old = submissions.filter(created_at__lt=db.DatabaseNow(-SUBMISSION_RETENTION))
    # Delete by id, since InnoDB would otherwise lock the rows of concurrent requests too.
    if ids := [*old.values_list("pk", flat=True)[:_MAX_SUBMISSIONS_PER_DELETE]]:
        submissions.filter(pk__in=ids).delete()


def _log_dispatch(request: HttpRequest, job: Job, outcome: DispatchOutcome) -> None:
    # request.user is never anonymous here, since the admin requires a login.
    user: Any = request.user
    if outcome is DispatchOutcome.ADDED:
        flag, text = ADDITION, str(_("Started by hand."))
    else:
        flag, text = CHANGE, _OUTCOME_MESSAGES[outcome] % {"job": job.pk}
    LogEntry.objects.log_actions(user.pk, [job], flag, change_message=text)
