"""The admin page that shows the present stack and last log records of a running job."""

from typing import Any

from django.contrib import messages
from django.core.exceptions import BadRequest
from django.db import router
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.utils.translation import gettext as _

from django_leasequeue.admin.base import ReadOnlyAdmin
from django_leasequeue.admin.jobs.job_log import render_log
from django_leasequeue.models import Job
from django_leasequeue.monitoring import stack_requests
from django_leasequeue.states import StackProblem, Status
from django_leasequeue.utils.time_formats import format_local_time

# Seconds that a click on the button waits for SQLite's write lock.
_LOCK_TIMEOUT_SECONDS = 3.0


class StackPageAdmin(ReadOnlyAdmin):
    """Adds the button "Show stack" and its page to JobAdmin."""

    def render_change_form(
        self,
        request: HttpRequest,
        context: dict[str, Any],
        add: bool = False,
        change: bool = False,
        form_url: str = "",
        obj: Job | None = None,
    ) -> HttpResponse:
        """Render the job's page, with the button if the job is running."""
        if (
            obj
            and obj.status == Status.RUNNING
            and self.has_see_arguments_permission(request)
        ):
            context["stack_url"] = self._url("job_stack", obj.pk)
        return super().render_change_form(request, context, add, change, form_url, obj)

    def stack_page(self, request: HttpRequest, pk: int) -> HttpResponse:
        """Ask the worker for the stack (POST), or show the reply to `?request=` (GET).

        The view never waits for the worker. Instead, the page reloads until it has the reply.
        """
        job = self.get_object(request, str(pk))
        self._check_access(request, job, permission="see_arguments")
        if job is None:
            error = stack_requests.StackUnavailable(StackProblem.JOB_NOT_FOUND, pk)
            self.message_user(request, str(error), messages.WARNING)
            return HttpResponseRedirect(self._url("job_changelist"))
        job_url, using = self._url("job_change", pk), router.db_for_write(Job)
        context = self.get_page_context(
            request,
            _("Stack of job %(job)s") % {"job": pk},
            *self._get_breadcrumbs(job),
        )
        context |= {"job_url": job_url, "is_running": job.status == Status.RUNNING}
        try:
            if request.method == "POST":
                request_id = stack_requests.request_stack(
                    pk, using, _LOCK_TIMEOUT_SECONDS
                )
                return HttpResponseRedirect(
                    self._url("job_stack", pk, request=request_id)
                )
            if "request" in request.GET:
                context |= _get_reply_context(pk, request.GET["request"], using)
        except stack_requests.StackUnavailable as error:
            context["problem"] = str(error)
        headers = {"Refresh": "1"} if context.get("is_waiting") else None
        return TemplateResponse(
            request, "admin/leasequeue/job/stack.html", context, headers=headers
        )


def _get_reply_context(job_id: int, request_id: str, using: str) -> dict[str, Any]:
    try:
        request_pk = int(request_id)
    except ValueError as error:
        raise BadRequest("Invalid request id.") from error
    reply = stack_requests.read_reply(
        job_id, request_pk, using, stack_requests.DEFAULT_TIMEOUT_SECONDS
    )
    if reply is None:
        return {"is_waiting": True}
    return {
        "reply": reply,
        "at": format_local_time(reply.at),
        "log": render_log(reply.log),
    }
