"""Ask in the admin what pending jobs are to be, and check it as a dispatch would."""

from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any

from django import forms
from django.core.exceptions import ValidationError
from django.db.models import QuerySet
from django.utils import timezone
from django.utils.text import capfirst
from django.utils.translation import gettext_lazy as _

from django_leasequeue.admin.base import JobRow
from django_leasequeue.admin.display import without_directions
from django_leasequeue.jobs.change import refusal
from django_leasequeue.models import Job
from django_leasequeue.parsing import Ambiguous, parse_json, parse_time

_DATA = ("args", "kwargs")


def _options(name: str) -> dict[str, Any]:
    """Return the options of the field of a column: what it held is sent along with it.

    So a value that the user has left alone is known as such, whatever the job has by then.
    """
    column: Any = Job._meta.get_field(name)
    label = capfirst(column.verbose_name)
    return {"label": label, "required": False, "show_hidden_initial": True}


class JSONField(forms.JSONField):
    """A JSON value with no character that turns its direction, or nothing in place of "null"."""

    def prepare_value(self, value: Any) -> Any:
        return "" if value is None else without_directions(super().prepare_value(value))

    def to_python(self, value: Any) -> Any:
        """See forms.JSONField. Refuse a repeated key, of which it would keep the last value."""
        parsed = super().to_python(value)
        if parsed and isinstance(value, str) and not self.disabled:
            _parsed(self, parse_json, value)
        return parsed


class ISODateTimeField(forms.DateTimeField):
    """A time in ISO 8601, as the browser's datetime-local input sends it."""

    def to_python(self, value: Any) -> Any:
        if isinstance(value, str) and value.strip():
            return _parsed(self, parse_time, value)
        return super().to_python(value if isinstance(value, datetime) else None)


def _parsed(field: forms.Field, parse: Callable[[str], Any], text: str) -> Any:
    try:
        return parse(text)
    except Ambiguous as error:
        raise ValidationError(str(error), code="ambiguous") from None
    except ValueError:
        raise ValidationError(field.error_messages["invalid"], code="invalid") from None


class ChangeForm(forms.Form):
    """What the chosen jobs are to be. Only what the user has changed of it is wanted."""

    priority = forms.IntegerField(**_options("priority"))
    queue = forms.CharField(**_options("queue"))
    run_at = ISODateTimeField(
        **_options("run_at"),
        widget=forms.DateTimeInput({"type": "datetime-local"}),
    )
    max_attempts = forms.IntegerField(**_options("max_attempts"))
    args = JSONField(
        **_options("args"),
        help_text=_(
            "These and the keyword arguments replace all arguments of the job."
        ),
    )
    kwargs = JSONField(**_options("kwargs"))

    def __init__(
        self,
        data: Mapping[str, Any] | None,
        jobs: QuerySet[Job],
        ids: list[int],
        *,
        job: JobRow | None,
        may_see: bool,
    ) -> None:
        """`ids`: of `jobs`. `job`: if it is a single one, as the user may see it.

        `may_see`: whether the user sees arguments; else these can't be changed.
        """
        shown = ["priority", "queue", "max_attempts"]
        if may_see and job is not None and job.redaction is None:
            shown += _DATA
        initial = {} if job is None else {name: getattr(job, name) for name in shown}
        super().__init__(data, initial=initial)
        zone = timezone.get_current_timezone_name()
        self.fields["run_at"].help_text = _("Time zone: %(zone)s") % {"zone": zone}
        if not may_see:
            for name in _DATA:
                del self.fields[name]
        self._jobs, self._ids = jobs, ids

    @property
    def wanted(self) -> dict[str, Any]:
        """What is to change, as Job.objects.change() takes it."""
        changed = set(self.changed_data)
        if changed.intersection(_DATA):
            changed.update(_DATA)
        found = {name: self.cleaned_data.get(name) for name in changed}
        return {name: value for name, value in found.items() if value not in (None, "")}

    def clean(self) -> dict[str, Any]:
        """Refuse what the jobs can't be, with the messages of a dispatch."""
        if not self.errors:
            if not self.wanted:
                raise ValidationError(_("Enter at least one value to change."))
            if (why := refusal(self._jobs, self._ids, **self.wanted)) is not None:
                raise ValidationError(why)
        return self.cleaned_data
