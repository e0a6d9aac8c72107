"""Keep the secrets that a user has typed into `args` and `kwargs` off the next page."""

from collections.abc import Iterable
from copy import copy
from typing import Any

from django import forms
from django.utils.translation import gettext as _

from django_leasequeue.admin.hidden_data import hide_whole_values
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.values.redaction import Redaction, get_arguments_by_name
from django_leasequeue.utils.parsing import parse_json


def forget_typed_secrets(form: forms.BaseForm, task_names: Iterable[str]) -> None:
    """Replace what these tasks hide with the placeholder, before a bound form is shown again."""
    texts = {
        name: text
        for name in ("args", "kwargs")
        if name in form.fields and (text := (form[name].data or "").strip())
    }
    if not texts:
        return
    typed: dict[str, Any] = {"args": [], "kwargs": {}}
    for name, text in texts.items():
        try:
            value = parse_json(text)
        except ValueError:
            value = None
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
            value = form.initial.get(name)
            text = _("This hidden value is not valid. Enter it again.")
        elif repr(value := shown[name]) != repr(typed[name]):
            text = _("Enter this hidden value again.")
        else:
            continue
        data[form.add_prefix(name)] = form.fields[name].prepare_value(value)  # type: ignore[index]
        form.add_error(name, text)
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
