"""Ask for the details of a pause, and report it. Queues, keys and tasks share this."""

from collections.abc import Callable, Iterable
from datetime import datetime
from typing import Any

from django import forms
from django.contrib import messages
from django.core.exceptions import ValidationError
from django.db.models import Model
from django.http import HttpRequest
from django.utils.translation import gettext_lazy as _

from django_leasequeue.admin.base import ReadOnlyAdmin, get_job_table
from django_leasequeue.limits.queue_pauses import clean_pause_end
from django_leasequeue.models import Queue
from django_leasequeue.utils.parsing import parse_pause_end
from django_leasequeue.utils.time_formats import format_local_time


class ParsedField(forms.CharField):
    """A field that reads its text as the commands do. Its empty value is None."""

    def __init__(self, parse: Callable[[str], Any], **kwargs: Any) -> None:
        super().__init__(empty_value=None, **kwargs)
        self.parse = parse

    def clean(self, value: Any) -> Any:
        text = super().clean(value)
        try:
            return text and self.parse(text)
        except ValueError as error:
            raise ValidationError(str(error)) from error


def _parse_future_time(text: str) -> datetime:
    end = clean_pause_end(parse_pause_end(text), get_job_table().db)
    if end is None:
        raise ValueError(_("The pause must end in the future."))
    return end


class PauseDetailsForm(forms.ModelForm):  # type: ignore[type-arg]
    """A form for the reason and the end of a pause."""

    duration = ParsedField(
        _parse_future_time,
        label=_("Duration"),
        help_text=_(
            "Such as 10m or 2h, or an end such as 2049-07-01 08:00. Leave it empty to "
            "pause until someone resumes."
        ),
        required=False,
    )

    class Meta:
        model = Queue
        fields: tuple[str, ...] = ("reason",)


def pause_each(
    model_admin: ReadOnlyAdmin,
    request: HttpRequest,
    pause: Callable[..., bool],
    rows: Iterable[tuple[str, Model]],
    until: datetime | None,
    reason: str,
) -> None:
    """Call `pause` for each (name, row), add it to the row's history, and tell the user."""
    end = until and format_local_time(until)
    entry = f"Paused until {end}." if end else "Paused."
    entry += f" Reason: {reason}" if reason else ""
    paused, unchanged = [], []
    for name, row in rows:
        if pause(name, until=until, by=request.user.get_username(), reason=reason):
            model_admin.log_change(request, row, entry)
            paused.append(f"“{name}”")
        else:
            unchanged.append(f"“{name}”")
    if paused:
        text = _("Paused %(names)s until %(end)s.") if end else _("Paused %(names)s.")
        params = {"names": ", ".join(paused), "end": end}
        model_admin.message_user(request, text % params, messages.SUCCESS)
    if unchanged:
        text = _(
            "Already paused for at least as long: %(names)s. To shorten a pause or to "
            "change its reason, end it first and pause again."
        )
        params = {"names": ", ".join(unchanged)}
        model_admin.message_user(request, text % params, messages.WARNING)
