"""The admin form that is made from a task's signature, to start the task by hand."""

import inspect
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any
from uuid import uuid4

from django import forms
from django.core.exceptions import ValidationError
from django.utils import timezone
from django.utils.text import Truncator, capfirst
from django.utils.translation import gettext_lazy as _

from django_leasequeue.admin.actions.change_form import ISODateTimeField
from django_leasequeue.admin.dispatch import argument_fields
from django_leasequeue.admin.dispatch.argument_fields import OMITTED, ArgumentField
from django_leasequeue.tasks.job_spec import clean_start_time
from django_leasequeue.tasks.manual import ManualTask
from django_leasequeue.tasks.options import MAX_PRIORITY, MIN_PRIORITY
from django_leasequeue.tasks.values.redaction import REDACTED_PLACEHOLDER
from django_leasequeue.utils.time_formats import format_seconds
from django_leasequeue.utils.validation import check_queue_name

Parameter = inspect.Parameter
_OPTION_FIELDS = ("queue", "priority", "delay", "run_at")
_MAX_DEFAULT_LENGTH = 200
_STARS: dict[Any, str] = {Parameter.VAR_POSITIONAL: "*", Parameter.VAR_KEYWORD: "**"}
# The values that are entered with a checkbox, each with the prefix of the checkbox's
# name and its label.
_CHECKBOXES = {None: ("none", _("Pass None")), "": ("empty", _("Pass an empty string"))}


@dataclass(frozen=True)
class _Argument:
    """The fields of one parameter."""

    parameter: Parameter
    field_name: str
    values_by_checkbox: dict[str, Any]

    @property
    def is_required(self) -> bool:
        return self.parameter.default is OMITTED and self.parameter.kind not in _STARS


class DispatchForm(forms.Form):
    """The arguments and options for one job. An empty field leaves its argument out."""

    # Identifies the rendered form, so that a second submission of it can be recognized.
    token = forms.UUIDField(widget=forms.HiddenInput, initial=uuid4)
    queue = forms.CharField(label=_("queue"), required=False)
    priority = forms.IntegerField(
        label=_("priority"),
        required=False,
        min_value=MIN_PRIORITY,
        max_value=MAX_PRIORITY,
    )
    delay = ArgumentField(
        argument_fields.DURATION,
        label=_("delay"),
        help_text=argument_fields.DURATION.hint,
    )
    run_at = ISODateTimeField(
        label=_("due at"),
        required=False,
        widget=forms.DateTimeInput({"type": "datetime-local"}),
    )

    def __init__(self, task: ManualTask, data: Mapping[str, Any] | None) -> None:
        super().__init__(data)
        self._task, self._redaction = task, task.options.redaction
        # The arguments of the job, once the form is valid.
        self.args: list[Any] = []
        self.kwargs: dict[str, Any] = {}
        self._arguments = [*map(self._add_fields, task.signature.parameters.values())]
        self.fields["run_at"].help_text = _describe_time_zone()
        for name in _OPTION_FIELDS:
            self.fields[name].label = capfirst(self.fields[name].label)
        # Another framework's own routing may choose the queue and priority.
        if task.options.sender is None:
            for name in ("queue", "priority"):
                self.fields[name].help_text = _describe_default(
                    str(getattr(task.options, name))
                )
        if task.options.delay:
            default = _describe_default(f"{format_seconds(task.options.delay)}s")
            field = self.fields["delay"]
            field.help_text = f"{field.help_text} {default}"

    def _add_fields(self, parameter: Parameter) -> _Argument:
        field, extra_values = argument_fields.build_argument_field(
            self._task, parameter
        )
        # The prefix keeps a parameter named `queue` or `token` from replacing that field.
        argument = _Argument(parameter, f"arg-{parameter.name}", {})
        field.label = _STARS.get(parameter.kind, "") + parameter.name
        field.help_text = " ".join(map(str, self._iter_help(argument, field.notation)))
        # A list of choices or a date picker can't be masked.
        if (
            isinstance(field.widget, forms.TextInput | forms.Textarea)
            and "type" not in field.notation.attrs
            and self._redaction is not None
            and self._redaction.always_hides(parameter.name)
        ):
            field.widget = forms.PasswordInput({"autocomplete": "new-password"})
        self.fields[argument.field_name] = field
        for value in extra_values:
            prefix, label = _CHECKBOXES[value]
            name = f"{prefix}-{parameter.name}"
            self.fields[name] = forms.BooleanField(label=label, required=False)
            argument.values_by_checkbox[name] = value
        return argument

    def _iter_help(
        self, argument: _Argument, notation: argument_fields.Notation
    ) -> Iterator[Any]:
        name, default = argument.parameter.name, argument.parameter.default
        if argument.is_required:
            yield _("Required.")
        annotation = argument.parameter.annotation
        # The other fields show their type, but JSON could be anything.
        if notation.is_json and annotation is not Parameter.empty:
            if not isinstance(annotation, str):
                annotation = inspect.formatannotation(annotation)
            yield _("Type: %(type)s.") % {"type": annotation}
        if notation.hint:
            yield notation.hint
        if notation is argument_fields.DATETIME:
            yield f"{_describe_time_zone()}."
        if default is OMITTED:
            return
        text = argument_fields.format_default(notation, default)
        if text is None:
            yield _("Leave it empty for the default.")
        elif self._redaction is not None and self._redaction.hides(name, default):
            yield _describe_default(REDACTED_PLACEHOLDER)
        else:
            yield _describe_default(text)

    # --- For the view and its template

    @property
    def argument_rows(self) -> list[dict[str, Any]]:
        """The bound fields of each parameter."""
        return [
            {
                "field": self[argument.field_name],
                "checkboxes": [self[name] for name in argument.values_by_checkbox],
                "is_required": argument.is_required,
            }
            for argument in self._arguments
        ]

    @property
    def option_rows(self) -> list[dict[str, Any]]:
        """The bound field of each dispatch option."""
        return [{"field": self[name]} for name in _OPTION_FIELDS]

    @property
    def has_options(self) -> bool:
        """Whether the user has entered a dispatch option."""
        return any(self.data.get(name) for name in _OPTION_FIELDS)

    @property
    def options(self) -> dict[str, Any]:
        """The entered dispatch options of a valid form."""
        values = {name: self.cleaned_data.get(name) for name in _OPTION_FIELDS}
        return {
            name: value
            for name, value in values.items()
            if value not in (None, "", OMITTED)
        }

    def forget_hidden_values(self) -> None:
        """Empty the fields that hold redacted values, before the form is shown again."""
        data: Any = self.data
        self.data = data = data.copy()
        for argument in self._arguments:
            name = argument.field_name
            if not data.get(name) or not self._may_be_hidden(argument):
                continue
            del data[name]
            # An error's message may quote the value. Without any message, the user might
            # not notice the empty field, and would start the task with its default.
            text = (
                _("This hidden value is not valid. Enter it again.")
                if self.errors.pop(name, None)
                else _("Enter this hidden value again.")
            )
            self.add_error(name, text)

    def _may_be_hidden(self, argument: _Argument) -> bool:
        if self._redaction is None:
            return False
        parameter = argument.parameter
        value = self.cleaned_data.get(argument.field_name, OMITTED)
        if value is OMITTED:
            return parameter.kind is Parameter.VAR_KEYWORD or self._redaction.may_hide(
                parameter.name
            )
        if parameter.kind is Parameter.VAR_KEYWORD:
            items = value.items()
        else:
            is_list = parameter.kind is Parameter.VAR_POSITIONAL
            items = [(parameter.name, item) for item in (value if is_list else [value])]
        return any(self._redaction.hides(*item) for item in items)

    # --- Validation

    def clean_queue(self) -> str:
        """Reject a name that dispatch() would reject."""
        if name := self.cleaned_data["queue"]:
            _validate(check_queue_name, name)
        return name

    def clean_run_at(self) -> Any:
        """Reject a time that dispatch() would reject, or that comes with a delay."""
        run_at = self.cleaned_data["run_at"]
        if run_at and self.cleaned_data.get("delay", OMITTED) is not OMITTED:
            raise ValidationError(_("Enter a delay or a time, not both."))
        _validate(clean_start_time, None, run_at)
        return run_at

    def clean(self) -> dict[str, Any]:
        """Collect `args` and `kwargs`, and report each invalid argument at its field."""
        # The positional parameters so far that have no argument.
        skipped: list[_Argument] = []
        for argument in self._arguments:
            value = OMITTED
            try:
                value = self._get_value(argument)
                if value is not OMITTED:
                    self._add_argument(argument.parameter, value, skipped)
            except ValidationError as error:
                self.add_error(argument.field_name, error)
            if value is OMITTED and argument.parameter.kind < Parameter.VAR_POSITIONAL:
                skipped.append(argument)
        return self.cleaned_data

    def _get_value(self, argument: _Argument) -> Any:
        if argument.field_name in self.errors:
            return OMITTED
        values = [
            value
            for name, value in argument.values_by_checkbox.items()
            if self.cleaned_data[name]
        ]
        if (entered := self.cleaned_data[argument.field_name]) is not OMITTED:
            values.append(entered)
        if len(values) > 1:
            raise ValidationError(_("Enter a value or tick one box, not both."))
        if not values and argument.is_required:
            raise ValidationError(forms.Field.default_error_messages["required"])
        return values[0] if values else OMITTED

    def _add_argument(
        self, parameter: Parameter, value: Any, skipped: list[_Argument]
    ) -> None:
        """Add a value to `args` if no parameter before it was skipped, or else to `kwargs`.

        Positions are preferred, since a dedup function may name its parameters differently.
        """
        kind = parameter.kind
        args: list[Any] = []
        kwargs: dict[str, Any] = {}
        if kind is Parameter.VAR_KEYWORD:
            kwargs = value
            self._reject_named_parameters(kwargs)
        elif kind is Parameter.KEYWORD_ONLY or (
            skipped and kind is Parameter.POSITIONAL_OR_KEYWORD
        ):
            kwargs = {parameter.name: value}
        else:
            args = value if kind is Parameter.VAR_POSITIONAL else [value]
        if args and skipped:
            for argument in skipped:
                if argument.field_name not in self.errors:
                    text = _("Enter a value, since %(name)s follows it by position.")
                    self.add_error(argument.field_name, text % {"name": parameter.name})
            return
        # Keep the positions, by which the annotations are found.
        positions = [None] * len(self.args)
        self.args += args
        self.kwargs |= kwargs
        _validate(self._task.check_values, positions + args, kwargs)

    def _reject_named_parameters(self, kwargs: dict[str, Any]) -> None:
        kinds = Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY
        for name, parameter in self._task.signature.parameters.items():
            if name in kwargs and parameter.kind in kinds:
                text = _("Enter %(name)s in its own field.")
                raise ValidationError(text % {"name": name})


def _validate(check: Callable[..., Any], *args: Any) -> None:
    """Call one of dispatch()'s checks, and convert its error into a ValidationError."""
    try:
        check(*args)
    except (TypeError, ValueError) as error:
        raise ValidationError(str(error)) from None


def _describe_default(text: str) -> str:
    return _("Default: %(value)s") % {
        "value": Truncator(text).chars(_MAX_DEFAULT_LENGTH)
    }


def _describe_time_zone() -> str:
    return _("Time zone: %(zone)s") % {"zone": timezone.get_current_timezone_name()}
