"""The admin form that validates and saves a new or edited schedule."""

import json
import math
from copy import copy
from datetime import datetime
from typing import Any

from django import forms
from django.conf import settings
from django.core.exceptions import ValidationError
from django.db import Error, router
from django.utils import formats, timezone
from django.utils.crypto import salted_hmac
from django.utils.html import format_html, format_html_join
from django.utils.translation import gettext_lazy as _

from django_leasequeue import typed_json
from django_leasequeue.admin import hidden_data
from django_leasequeue.admin.actions.change_form import JSONField
from django_leasequeue.admin.base import discover_tasks
from django_leasequeue.admin.typed_secrets import forget_typed_secrets
from django_leasequeue.conf.schedule_times import (
    CRON,
    expand_cron_shortcut,
    get_time_zone,
)
from django_leasequeue.db import database_now
from django_leasequeue.exceptions import EndRun, UndiscoverableTask, UnknownTask
from django_leasequeue.jobs.schedules import editing, firing
from django_leasequeue.jobs.schedules.arguments import add_names, get_error_redactor
from django_leasequeue.jobs.schedules.warnings import (
    reject_mistakes,
    reject_padded_name,
)
from django_leasequeue.models import Schedule
from django_leasequeue.schedules.declarations import get_definition_digest
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.argument_types import check_argument_types
from django_leasequeue.tasks.manual import get_manual_tasks
from django_leasequeue.tasks.recurrence import MAX_SCHEDULE_NAME_LENGTH, Recurrence
from django_leasequeue.tasks.tracebacks import safe_str
from django_leasequeue.utils.bidi import escape_bidi_controls
from django_leasequeue.utils.parsing import (
    reject_ambiguous_day_month,
    reject_ambiguous_local_time,
)
from django_leasequeue.utils.time_formats import format_local_time

# The editable fields of a schedule, in the order of the form.
EDITABLE_FIELDS = (
    "name",
    "task",
    "kind",
    "expression",
    "tz",
    "args",
    "kwargs",
    "options",
    "missed",
    "cap",
    "overlap",
    "starts_at",
    "ends_at",
    "limit",
    "enabled",
)
# Schedule fields whose values are passed to Recurrence() as keyword arguments of the same name.
_RECURRENCE_FIELDS = ("name", "missed", "cap", "overlap", "limit")


class ScheduleForm(forms.ModelForm):  # type: ignore[type-arg]
    """A form that validates a schedule by the same rules as one declared in code."""

    # Don't strip whitespace, since schedule names are compared exactly.
    name = forms.CharField(
        label=_("Name"), max_length=MAX_SCHEDULE_NAME_LENGTH, strip=False
    )
    args = JSONField(label=_("Arguments"), required=False, initial=list)
    kwargs = JSONField(label=_("Keyword arguments"), required=False, initial=dict)
    options = JSONField(
        label=_("Options"),
        required=False,
        initial=dict,
        help_text=_(
            "Options for its jobs: queue, priority, max_attempts, timeout, expires, group, meta, "
            'dedup, concurrency, rate, share. Example: {"queue": "mail", "priority": 10}.'
        ),
    )

    # Someone else may save the schedule while this form is open. This hidden field
    # holds a hash of each value as it was first shown, so that this user's edits can be
    # told apart from the other person's.
    shown = forms.JSONField(label="", required=False, widget=forms.HiddenInput)

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if "task" in self.fields:
            _add_task_name_suggestions(self.fields["task"])
        if self.instance.pk is None:
            if "tz" in self.fields:
                self.fields["tz"].initial = settings.TIME_ZONE
        else:
            self.initial["shown"] = {
                name: _hash_field_value(getattr(self.instance, name))
                for name in EDITABLE_FIELDS
            }
            self.initial.update(hidden_data.get_editable_arguments(self.instance))
        # Show the time zone in the help text of the start and end times. Otherwise,
        # users may assume that they are in the cron expression's time zone.
        note = _("Time zone: %(zone)s") % {"zone": timezone.get_current_timezone_name()}
        for name in filter(self.fields.__contains__, ("starts_at", "ends_at")):
            field = self.fields[name]
            field.help_text = f"{field.help_text} {note}"
            at = self.initial.get(name)
            # With USE_TZ=False, Django would show the stored time without converting
            # it, but read it back as local time. Convert it to local time first, so
            # that saving doesn't shift it.
            if isinstance(at, datetime) and not settings.USE_TZ:
                zone = timezone.get_default_timezone()
                self.initial[name] = timezone.make_naive(at, zone)

    class Meta:
        model = Schedule
        fields = EDITABLE_FIELDS
        help_texts = {
            "expression": _(
                "For a cron line: minute, hour, day of month, month and day of week, as in 30 2 * "
                "* MON-FRI. For an interval: the number of seconds."
            ),
            "tz": _("The time zone of the cron line, such as Europe/Paris."),
            "cap": _("With “run all”: the maximum number of missed ticks to run."),
            "starts_at": _(
                "The schedule starts at this time. An interval counts from it."
            ),
            "ends_at": _("The schedule has no ticks at or after this time."),
            "limit": _("The schedule ends after this many jobs."),
        }

    def full_clean(self) -> None:
        """Validate the form. If it will be shown again, forget the secrets in it."""
        super().full_clean()
        if self.errors:
            task = self["task"].data if "task" in self.fields else self.instance.task
            forget_typed_secrets(self, [(task or "").strip()])

    def clean_expression(self) -> str:
        """Replace a cron shortcut such as "@daily" with its five fields."""
        text: str = self.cleaned_data["expression"]
        try:
            is_cron = self.cleaned_data.get("kind", self.instance.kind) == CRON
            return expand_cron_shortcut(text) if is_cron else text
        except ValueError as error:
            raise ValidationError(str(error)) from error

    def clean(self) -> dict[str, Any]:
        """Reject a schedule that would be unable to dispatch jobs.

        The error messages are the same as when cron(), every() or dispatch() is called
        in code.
        """
        data = super().clean() or self.cleaned_data
        for name, empty in (("args", []), ("kwargs", {}), ("options", {})):
            if name in data and data[name] is None:
                data[name] = empty
        for name in ("starts_at", "ends_at"):
            field: Any = Schedule._meta.get_field(name)
            try:
                if data.get(name) is not None and name in self.changed_data:
                    self._reject_ambiguous_datetime(name, data[name])
                data[name] = field.to_python(data.get(name))
            except ValueError as error:
                self.add_error(name, str(error))
            except OverflowError:
                text = _("%(value)s does not exist in UTC.")
                self.add_error(name, text % {"value": data[name]})
        if not self.errors and self.instance.pk is not None:
            hidden_data.restore_hidden_arguments(self.instance, data)
            self._merge_concurrent_changes(data)
        if not self.errors:
            try:
                self._validate_schedule(data)
            except (UnknownTask, UndiscoverableTask) as error:
                self.add_error("task", safe_str(error))
            except Error:
                raise
            except (Exception, EndRun) as error:
                edited = copy(self.instance)
                for name in data.keys() & {"task", "args", "kwargs"}:
                    setattr(edited, name, data[name])
                self.add_error(None, get_error_redactor(edited).describe(error))
        return data

    def _reject_ambiguous_datetime(self, name: str, value: datetime) -> None:
        """Raise ValueError if the entered date or time could be read in two ways."""
        # Reject a date such as 01/02/2049, which could be in January or February. Allow
        # it if the locale's own date format uses slashes, since the admin's calendar
        # widget then enters dates that way.
        if "/" not in formats.get_format("DATE_INPUT_FORMATS")[0]:
            reject_ambiguous_day_month(self.data.get(f"{self.add_prefix(name)}_0", ""))
        if timezone.is_naive(value):  # With USE_TZ=True, Django checks for ambiguity.
            reject_ambiguous_local_time(value)

    def _merge_concurrent_changes(self, data: dict[str, Any]) -> None:
        """Avoid overwriting changes that someone else saved while this form was open.

        - A field that this user didn't edit keeps the value now in the database.
        - A field that only this user edited gets the new value.
        - A field that both changed to different values gets an error. Submitting the
          form again overwrites the other person's value.
        """
        stored, submitted = self.initial["shown"], data.get("shown")
        shown = stored | (submitted if isinstance(submitted, dict) else {})
        self.changed_data = []
        for name in filter(self.fields.__contains__, EDITABLE_FIELDS):
            value = getattr(self.instance, name)
            if _hash_field_value(data[name]) in (shown[name], stored[name]):
                data[name] = value
            elif shown[name] == stored[name]:
                self.changed_data.append(name)
            else:
                text = _(
                    "This was changed to %(value)s after you opened the page. Save again to "
                    "replace that with your value."
                )
                if name in ("args", "kwargs"):
                    value = self.initial[name]  # Without the hidden values.
                self.add_error(name, text % {"value": _format_value(value)})
                shown[name] = stored[name]
        updated_data: Any = copy(self.data)
        updated_data[self.add_prefix("shown")] = json.dumps(shown)
        self.data = updated_data

    def _validate_schedule(self, data: dict[str, Any]) -> None:
        """Raise an exception if the schedule's timing, task, arguments or options are invalid."""
        if not isinstance(data["options"], dict):
            raise TypeError(_("Options must be a JSON object, as in {}."))
        if data["options"].get("timeout") == math.inf:
            data["options"]["timeout"] = None  # JSON can't store infinity.
        values = {name: data[name] for name in EDITABLE_FIELDS if name in data}
        schedule: Any = Schedule(**values)
        reject_padded_name(
            schedule.name, Schedule.objects.using(router.db_for_write(Schedule))
        )
        Recurrence(
            kind=schedule.kind,
            text=schedule.expression,
            # An interval doesn't use its time zone, but the table of its next ticks does.
            tz=get_time_zone(schedule.tz).key,
            starts=schedule.starts_at,
            ends=schedule.ends_at,
            **{name: getattr(schedule, name) for name in _RECURRENCE_FIELDS},
        )
        # resolve() imports the task if this web process has not imported it yet.
        task = registry.resolve(schedule.task)
        data["task"] = schedule.task = task.name
        # A schedule that the project has created may still get other times and options.
        if not task.manual and {"task", "args", "kwargs"} & {*self.changed_data}:
            text = _(
                "The task “%(name)s” has manual=False, so you can't schedule it or change its "
                "arguments here."
            )
            self.add_error("task", text % {"name": task.name})
        else:
            if {"task", "args", "kwargs"} & {*self.changed_data}:
                check_argument_types(task.name, schedule.args, schedule.kwargs)
            firing.validate_schedule(schedule)
            # Raises if the edit would give the number of a removed member a new meaning.
            edited = {
                name: values[name] for name in values if name in self.changed_data
            }
            add_names(self.instance, edited)
            reject_mistakes(schedule, self.instance if self.instance.pk else None)

    def validate_unique(self) -> None:
        """Check that the name is unique on the primary database, since a replica may lag."""
        rows = Schedule.objects.using(router.db_for_write(Schedule))
        named = rows.filter(name=self.instance.name).exclude(pk=self.instance.pk)
        if "name" in self.cleaned_data and named.exists():
            error = self.instance.unique_error_message(Schedule, ("name",))
            self.add_error("name", error)

    def save_schedule(self, schedule: Any) -> None:
        """Create the schedule, or update only its edited fields.

        Workers and other users may be updating the remaining fields at the same time.
        """
        rows = Schedule.objects.using(router.db_for_write(Schedule))
        values = {name: getattr(schedule, name) for name in EDITABLE_FIELDS}
        if schedule.pk is None:
            new = editing.build_schedule(rows, values, database_now(rows.db))
            new.save(using=rows.db)
            schedule.pk = new.pk
        else:
            # Detect edits on the model instance instead of the form data, since a
            # ModelAdmin subclass may set further values in save_model().
            stored = self.initial["shown"]
            edited = {
                name: value
                for name, value in values.items()
                if _hash_field_value(value) != stored[name]
            }
            editing.update_schedules(rows, [schedule.pk], edited)
        schedule.refresh_from_db(using=rows.db)


def _add_task_name_suggestions(field: forms.Field) -> None:
    """Make a form field suggest task names, using an HTML <datalist>.

    The field keeps its widget, so that admin themes can still style it.
    """
    discover_tasks()
    names = [(task.name,) for task in get_manual_tasks()]
    options = format_html_join("", '<option value="{}">', names)
    field.widget.attrs["list"] = "leasequeue-tasks"
    field.help_text = format_html(
        '{}<datalist id="leasequeue-tasks">{}</datalist>', field.help_text, options
    )


def _hash_field_value(value: Any) -> str:
    if isinstance(value, datetime):
        value = value.replace(microsecond=0)  # The form doesn't show microseconds.
    # With a plain hash, a hidden value could be found by trying all that are likely.
    return salted_hmac(
        __name__, get_definition_digest({"value": value}), algorithm="sha256"
    ).hexdigest()


def _format_value(value: Any) -> str:
    if isinstance(value, datetime):
        return format_local_time(value)
    return escape_bidi_controls(typed_json.dumps(value, ensure_ascii=False))
