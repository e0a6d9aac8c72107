"""The admin page on which a user sends a signal to a job."""

from typing import Any

from django import forms
from django.contrib import messages
from django.core.exceptions import ValidationError
from django.db import DatabaseError
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.utils.translation import gettext_lazy as _
from django.views.decorators.debug import sensitive_variables

from django_leasequeue import db
from django_leasequeue.admin.actions.job_actions import JobActionsAdmin
from django_leasequeue.admin.base import (
    AnnotatedJob,
    get_admin_user_label,
    get_job_table,
    logger,
    user_has_perm,
)
from django_leasequeue.admin.jobs.job_page import get_current_long_steps
from django_leasequeue.conf import conf
from django_leasequeue.exceptions import SignalRefused
from django_leasequeue.jobs.dispatch.immediate import continue_if_immediate
from django_leasequeue.jobs.rows.batching import RETRY_SECONDS
from django_leasequeue.jobs.rows.identity import get_job_lookup_kwargs
from django_leasequeue.jobs.steps.lookups import MAX_PREFIXED_NAME_LENGTH
from django_leasequeue.jobs.steps.reports import (
    load_awaited_signals,
    remove_kind_prefix,
)
from django_leasequeue.jobs.steps.send_signal import send_signal
from django_leasequeue.states import FINAL, StepKind
from django_leasequeue.tasks.origins import dispatched_by
from django_leasequeue.tasks.values import serialization
from django_leasequeue.utils.parsing import parse_json

_TITLE = _("Send signal")
_FINISHED_MESSAGE = _("The job has finished, so it can't receive a signal.")
_TOO_LATE_MESSAGE = _("The signal was not sent, since the wait for it has timed out.")
_RESTARTED_MESSAGE = _(
    "The signal was not sent, since the job was restarted after this form was opened."
)


class SignalForm(forms.Form):
    """The name and value of a signal."""

    name = forms.CharField(
        label=_("Name"), max_length=MAX_PREFIXED_NAME_LENGTH, strip=False
    )
    value = forms.CharField(
        label=_("Value"),
        required=False,
        widget=forms.Textarea({"rows": 4}),
        help_text=_(
            "Enter the JSON value that the task expects. An empty field sends None. If a "
            "wrong value fails the job, the job has to start over to get another."
        ),
    )
    # The job's round when the form was opened. A restarted job waits for a new signal,
    # which a form that is submitted again must not send.
    round = forms.IntegerField(widget=forms.HiddenInput)

    def clean_value(self) -> Any:
        try:
            value = parse_json(self.cleaned_data["value"] or "null")
            serialization.dump(
                value, label="value", max_bytes=conf.max_result_bytes, typed=True
            )
        except (TypeError, ValueError) as error:
            raise ValidationError(str(error), code="invalid") from None
        return value


class SignalPageAdmin(JobActionsAdmin):
    """Adds the button "Send signal" and its page to JobAdmin."""

    def has_signal_permission(self, request: HttpRequest) -> bool:
        """Return whether the user may send signals to jobs."""
        return user_has_perm(request, "leasequeue.signal_job")

    def _get_action_buttons(
        self, request: HttpRequest, job: AnnotatedJob
    ) -> list[dict[str, Any]]:
        buttons = super()._get_action_buttons(request, job)
        if (
            job.status not in FINAL
            and getattr(job, "has_open_steps", True)
            and self.has_signal_permission(request)
            and load_awaited_signals(job)
        ):
            buttons.insert(0, {"label": _TITLE, "url": self._url("job_signal", job.pk)})
        return buttons

    @sensitive_variables()
    def signal_page(self, request: HttpRequest, pk: int) -> HttpResponse:
        """Show the form (GET), or send the signal (POST)."""
        job = self.get_object(request, str(pk))
        self._check_access(request, job, permission="signal")
        if job is None:
            text = _("The job no longer exists, so it can't receive a signal.")
            self.message_user(request, text, messages.ERROR)
            return HttpResponseRedirect(self._url("job_changelist"))
        job_url = self._url("job_change", pk)
        data = request.POST if request.method == "POST" else None
        if data is None and job.status in FINAL:
            self.message_user(request, _FINISHED_MESSAGE, messages.ERROR)
            return HttpResponseRedirect(job_url)
        awaited = load_awaited_signals(job)
        initial = {"name": next(iter(awaited), ""), "round": job.round}
        form = SignalForm(data, initial=initial)
        if form.is_valid():
            try:
                text, level = self._send_signal(request, job, form, awaited)
            except DatabaseError:
                logger.exception("Could not send a signal to job %s.", pk)
                text = _(
                    "The signal may not have been sent because of a database error (see "
                    "the log). It is safe to send it again."
                )
                form.add_error(None, text)
            else:
                self.message_user(request, text, level)
                return HttpResponseRedirect(job_url)
        context = self.get_page_context(
            request, str(_TITLE), *self._get_breadcrumbs(job)
        )
        context |= {
            "subtitle": job,
            "form": form,
            "rows": [
                {"field": field, "is_required": field.field.required}
                for field in form.visible_fields()
            ],
        }
        template = "admin/leasequeue/job/signal.html"
        # Render now, while sensitive_variables() still covers the entered value.
        return TemplateResponse(request, template, context).render()

    def _send_signal(
        self,
        request: HttpRequest,
        job: AnnotatedJob,
        form: SignalForm,
        awaited: list[str],
    ) -> tuple[Any, int]:
        """Send the form's signal, and return the message for the user and its level."""
        name, value = form.cleaned_data["name"], form.cleaned_data["value"]
        if form.cleaned_data["round"] != job.round:
            return _RESTARTED_MESSAGE, messages.ERROR
        rows = get_job_table()
        lookup = {**get_job_lookup_kwargs(job), "round": job.round}

        def send_and_log() -> bool:
            with db.write_transaction(rows):
                if is_stored := send_signal(rows, lookup, name, value):
                    self.log_change(request, job, f"Sent the signal “{name}”.")
                return is_stored

        try:
            with dispatched_by(get_admin_user_label(request)):
                is_sent = db.retry_transient(rows.db, RETRY_SECONDS, send_and_log)
        except SignalRefused as error:
            if rows.filter(pk=job.pk, round__gt=job.round).exists():
                return _RESTARTED_MESSAGE, messages.ERROR
            if job.status in FINAL:
                return _FINISHED_MESSAGE, messages.ERROR
            if _has_timed_out(job, name):
                return _TOO_LATE_MESSAGE, messages.ERROR
            return str(error), messages.ERROR
        if not is_sent:
            text = _(
                "The job already has the signal “%(name)s”, and keeps its first value."
            )
            return text % {"name": name}, messages.WARNING
        continue_if_immediate(job, rows.db)
        if name in awaited:
            text = _("The signal “%(name)s” was sent.")
            return text % {"name": name}, messages.SUCCESS
        text = _(
            "The signal “%(name)s” was stored, but the job is not waiting for that name now."
        )
        return text % {"name": name}, messages.WARNING


def _has_timed_out(job: AnnotatedJob, name: str) -> bool:
    """Return whether the job, which lacks this signal, has stopped waiting for it."""
    return any(
        step.kind == StepKind.SIGNAL
        and step.ended_at
        and remove_kind_prefix(step.name) == name
        for step in get_current_long_steps(job)
    )
