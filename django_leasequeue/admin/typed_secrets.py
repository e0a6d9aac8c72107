"""Keep the secrets that a user has typed into `args` and `kwargs` off the next page."""

from collections.abc import Iterable
from copy import copy
from json import JSONDecodeError
from typing import Any

from django import forms
from django.utils.translation import gettext as _

from django_leasequeue.admin.hidden_data import hide_whole_values
from django_leasequeue.admin.input_errors import as_validation_error
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.values.redaction import (
    REDACTED_PLACEHOLDER,
    Redaction,
    get_arguments_by_name,
)
from django_leasequeue.utils.parsing import parse_json

#: The JSON in place of a forgotten value. "[hidden]" would make a schedule keep its old value.
FORGOTTEN = '"[enter again]"'


def forget_typed_secrets(form: forms.BaseForm, task_names: Iterable[str]) -> None:
    """Replace what these tasks hide with FORGOTTEN, before a bound form is shown again."""
    texts = {
        name: text
        for name in ("args", "kwargs")
        if name in form.fields and (text := (form[name].data or "").strip())
    }
    if not texts:
        return
    typed: dict[str, Any] = {"args": [], "kwargs": {}}
    syntax_errors: dict[str, Exception] = {}
    for name, text in texts.items():
        try:
            value = parse_json(text)
        except ValueError as error:
            value = None
            if isinstance(error, JSONDecodeError):
                syntax_errors[name] = error
        typed[name] = value if isinstance(value, type(typed[name])) else None
    redactions = [*filter(None, (_get_redaction(n, **typed) for n in task_names))]
    shown = typed
    for redaction in redactions:
        shown = hide_whole_values(redaction, shown)
    errors, data = form.errors, copy(form.data)
    for name in texts if redactions else ():
        if typed[name] is None:
            # Nothing says which part is secret, and the error's message may quote it.
            errors.pop(name, None)
            text = FORGOTTEN
            hint = _("This hidden value is not valid. Enter it again.")
            form.add_error(name, as_validation_error(syntax_errors.get(name), hint))
        elif repr(shown[name]) != repr(typed[name]):
            text = form.fields[name].prepare_value(shown[name])
            text = text.replace(f'"{REDACTED_PLACEHOLDER}"', FORGOTTEN)
            if not form.has_error(name, "forgotten"):
                form.add_error(name, _("Enter this hidden value again."))
        else:
            continue
        data[form.add_prefix(name)] = text  # type: ignore[index]
    form.data = data


def _get_redaction(task_name: str, args: Any, kwargs: Any) -> Redaction | None:
    task = registry.find(task_name)
    if task is None and not registry.get_redacted_task_names():
        return None  # Whichever task was meant, it has no secrets.
    args, kwargs = args or [], kwargs or {}
    # Unlike a job, a form may lack arguments.
    if task and task.redaction and get_arguments_by_name(task.signature, args, kwargs):
        return task.redaction
    return registry.get_redaction(task, args, kwargs)
