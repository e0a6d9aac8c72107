"""Check and store a schedule that is made or changed in the admin."""

import contextlib
import json
from copy import copy
from datetime import datetime
from typing import Any

from django import forms
from django.conf import settings
from django.core.exceptions import ValidationError
from django.db import router
from django.utils import formats, timezone
from django.utils.html import format_html, format_html_join
from django.utils.translation import gettext_lazy as _

from django_leasequeue.admin.change_form import JSONField
from django_leasequeue.admin.display import without_directions
from django_leasequeue.db import database_now
from django_leasequeue.exceptions import UndiscoverableTask, UnknownTask
from django_leasequeue.models import Schedule
from django_leasequeue.parsing import check_day_and_month, check_local_time
from django_leasequeue.schedules import editing, firing
from django_leasequeue.schedules.cron import CRON
from django_leasequeue.schedules.declarations import digest_of
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.errors import message_of
from django_leasequeue.tasks.recurrence import LONGEST_SCHEDULE, Recurrence
from django_leasequeue.time_formats import local_time

# The columns that the user decides, in the form's order.
FIELDS = (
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
# Those of them that a Recurrence takes by the same names.
_SHARED = ("name", "args", "kwargs", "missed", "cap", "overlap", "limit")


class ScheduleForm(forms.ModelForm):  # type: ignore[type-arg]
    """A schedule, checked like one that the code declares."""

    # As it is typed: names compare exactly.
    name = forms.CharField(label=_("Name"), max_length=LONGEST_SCHEDULE, strip=False)
    args = JSONField(label=_("Arguments"), required=False, initial=list)
    kwargs = JSONField(label=_("Keyword arguments"), required=False, initial=dict)
    options = JSONField(
        label=_("Options"),
        required=False,
        initial=dict,
        help_text=_(
            "Options for its jobs: queue, priority, max_attempts, timeout, expires, group, meta, "
            'dedup, concurrency, rate. Example: {"queue": "mail", "priority": 10}.'
        ),
    )

    # A digest of each value as the page showed it, by which the user's edits are told from
    # changes that others have made since.
    shown = forms.JSONField(label="", required=False, widget=forms.HiddenInput)

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if "task" in self.fields:
            _suggest_tasks(self.fields["task"])
        if self.instance.pk is None:
            if "tz" in self.fields:
                self.fields["tz"].initial = settings.TIME_ZONE
        else:
            self.initial["shown"] = {
                name: _digest(getattr(self.instance, name)) for name in FIELDS
            }
        # Beside the cron line's own zone, a user could take these times to be in that one.
        note = _("Time zone: %(zone)s") % {"zone": timezone.get_current_timezone_name()}
        for name in filter(self.fields.__contains__, ("starts_at", "ends_at")):
            field = self.fields[name]
            field.help_text = f"{field.help_text} {note}"
            at = self.initial.get(name)
            # Without USE_TZ Django shows a time as it stands, and reads it as local.
            if isinstance(at, datetime) and not settings.USE_TZ:
                zone = timezone.get_default_timezone()
                self.initial[name] = timezone.make_naive(at, zone)

    class Meta:
        model = Schedule
        fields = FIELDS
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

    def clean(self) -> dict[str, Any]:
        """Refuse what could make no job, with the messages of `cron`, `every` and dispatch."""
        data = super().clean() or self.cleaned_data
        for name, empty in (("args", []), ("kwargs", {}), ("options", {})):
            if name in data and data[name] is None:
                data[name] = empty
        for name in ("starts_at", "ends_at"):
            field: Any = Schedule._meta.get_field(name)
            try:
                if data.get(name) is not None and name in self.changed_data:
                    self._check_unambiguous(name, data[name])
                data[name] = field.to_python(data.get(name))
            except ValueError as error:
                self.add_error(name, str(error))
            except OverflowError:
                text = _("%(value)s does not exist in UTC.")
                self.add_error(name, text % {"value": data[name]})
        if not self.errors and self.instance.pk is not None:
            self._merge(data)
        if not self.errors:
            try:
                self._check(data)
            except (TypeError, ValueError) as error:
                raise ValidationError(message_of(error)) from error
            except (UnknownTask, UndiscoverableTask) as error:
                self.add_error("task", message_of(error))
        return data

    def _check_unambiguous(self, name: str, value: datetime) -> None:
        """Raise ValueError for a time that Django has read in one of two possible ways."""
        # In a locale whose own format has slashes, the calendar widget writes such dates.
        if "/" not in formats.get_format("DATE_INPUT_FORMATS")[0]:
            check_day_and_month(self.data.get(f"{self.add_prefix(name)}_0", ""))
        if timezone.is_naive(value):  # with USE_TZ, Django checks this itself
            check_local_time(value)

    def _merge(self, data: dict[str, Any]) -> None:
        """Take the stored value of each field that the user left alone; tell of conflicts."""
        stored, sent = self.initial["shown"], data.get("shown")
        shown = stored | (sent if isinstance(sent, dict) else {})
        self.changed_data = []
        for name in filter(self.fields.__contains__, FIELDS):
            value = getattr(self.instance, name)
            if _digest(data[name]) in (shown[name], stored[name]):
                data[name] = value
            elif shown[name] == stored[name]:
                self.changed_data.append(name)
            else:
                text = _(
                    "This was changed to %(value)s after you opened the page. Save again to "
                    "replace that with your value."
                )
                self.add_error(name, text % {"value": _as_text(value)})
                shown[name] = stored[name]
        resent: Any = copy(self.data)
        resent[self.add_prefix("shown")] = json.dumps(shown)
        self.data = resent

    def _check(self, data: dict[str, Any]) -> None:
        if not isinstance(data["options"], dict):
            raise TypeError(_("Options must be a JSON object, as in {}."))
        values = {name: data[name] for name in FIELDS if name in data}
        schedule: Any = Schedule(**values)
        Recurrence(
            kind=schedule.kind,
            text=schedule.expression,
            tz=schedule.tz if schedule.kind == CRON else None,
            starts=schedule.starts_at,
            ends=schedule.ends_at,
            **{name: getattr(schedule, name) for name in _SHARED},
        )
        # A web process need not have imported all tasks.
        data["task"] = schedule.task = registry.resolve(schedule.task).name
        firing.check(schedule)

    def validate_unique(self) -> None:
        """See ModelForm. Asked where schedules are written: a replica may be late."""
        rows = Schedule.objects.using(router.db_for_write(Schedule))
        named = rows.filter(name=self.instance.name).exclude(pk=self.instance.pk)
        if "name" in self.cleaned_data and named.exists():
            error = self.instance.unique_error_message(Schedule, ("name",))
            self.add_error("name", error)

    def store(self, schedule: Any) -> None:
        """Store what the user has edited: workers and other users may write the rest meanwhile."""
        rows = Schedule.objects.using(router.db_for_write(Schedule))
        values = {name: getattr(schedule, name) for name in FIELDS}
        if schedule.pk is None:
            new = editing.new_schedule(rows, values, database_now(rows.db))
            new.save(using=rows.db)
            schedule.pk = new.pk
        else:
            # By the instance's values, which a project's save_model() may have set as well.
            stored = self.initial["shown"]
            edited = {
                name: value
                for name, value in values.items()
                if _digest(value) != stored[name]
            }
            editing.change(rows, [schedule.pk], edited)
        schedule.refresh_from_db(using=rows.db)


def _suggest_tasks(field: forms.Field) -> None:
    """Let the browser suggest the names of tasks. The widget stays, since themes have their own."""
    with contextlib.suppress(Exception):  # the system checks report a broken module
        registry.autodiscover()
    options = format_html_join("", '<option value="{}">', zip(registry.names()))
    field.widget.attrs["list"] = "leasequeue-tasks"
    field.help_text = format_html(
        '{}<datalist id="leasequeue-tasks">{}</datalist>', field.help_text, options
    )


def _digest(value: Any) -> str:
    if isinstance(value, datetime):
        value = value.replace(microsecond=0)  # as the form shows it
    return digest_of({"value": value})


def _as_text(value: Any) -> str:
    if isinstance(value, datetime):
        return local_time(value)
    return without_directions(json.dumps(value, ensure_ascii=False))
