"""Keep the meaning of a schedule's arguments when a deploy renumbers or reorders them.

A schedule stores the names of its enum members and named tuples' fields, as a job does (see
tasks/values/names.py). They are in `Schedule.former`, because processes of 0.7.0 ignore an
unknown entry there, but refuse to fire a schedule with an unknown option.

The entry also has the parameters that `args` stand for.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from django_leasequeue.fields import decode_json_column
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.refusals import ErrorRedactor
from django_leasequeue.tasks.values.names import (
    PARAMETERS_KEY,
    apply_names,
    check_parameters,
    record_names,
)

if TYPE_CHECKING:
    from django_leasequeue.models import Schedule

_PREFIX = "names:"


def get_names(schedule: Schedule) -> dict[str, Any]:
    """Return the names that a schedule has stored, in the form of a job's trace context."""
    for entry in schedule.former:
        if entry.startswith(_PREFIX):
            names = decode_json_column(entry.removeprefix(_PREFIX))
            if isinstance(names, dict) and not _is_outdated(names, schedule):
                return names
    return {}


def _is_outdated(names: dict[str, Any], schedule: Schedule) -> bool:
    """Return whether the running code declares the stored `args` for other parameters.

    A renamed parameter doesn't store a declared schedule again, and 0.6.0 stores no names.
    """
    task = registry.find(schedule.task)
    if not task or names.get(PARAMETERS_KEY) in (None, task.recorded_parameters):
        return False
    rules = (rule for rule in task.schedule if rule.name == schedule.name)
    return any(rule.columns(task.name)["args"] == schedule.args for rule in rules)


def get_error_redactor(schedule: Schedule) -> ErrorRedactor:
    """Return the object that removes a schedule's hidden arguments from errors."""
    task = registry.find(schedule.task)
    return ErrorRedactor(task, schedule.args, schedule.kwargs, get_names(schedule))


def get_arguments(
    schedule: Schedule, args: Any = None, kwargs: Any = None, task: str | None = None
) -> tuple[Any, Any]:
    """Return a schedule's args and kwargs, renumbered and reordered for the running code.

    `args`, `kwargs` and `task` replace the schedule's own. Raise TypeError if an argument
    that isn't replaced has an enum member or a field that no longer exists, or would go to
    another parameter.
    """
    own_args = schedule.args if args is None else []
    own_kwargs = schedule.kwargs if kwargs is None else {}
    names = get_names(schedule)
    if names and (found := registry.find(task or schedule.task)):
        if found is registry.find(schedule.task):
            check_parameters(found, own_args, names)
        own_args, own_kwargs = apply_names(found, own_args, own_kwargs, names)
    return own_args if args is None else args, own_kwargs if kwargs is None else kwargs


def add_names(
    schedule: Schedule, columns: dict[str, Any], is_declared: bool = False
) -> dict[str, Any]:
    """Add the names of enum members, fields and parameters to a schedule's new column values.

    Raise TypeError as get_arguments() does.
    """
    if not columns.keys() & {"task", "args", "kwargs"}:
        return columns
    task_name = columns.get("task", schedule.task)
    # The new names replace all old ones, so unchanged arguments must be renumbered too.
    args, kwargs = get_arguments(
        schedule, columns.get("args"), columns.get("kwargs"), task_name
    )
    task, names = registry.find(task_name), None
    # Each deploy that renumbers the arguments of a declared schedule stores it again.
    if task and not is_declared:
        names = record_names(task, args, kwargs)
    if task and task.recorded_parameters is not None and (args or task.redaction):
        names = {**(names or {}), PARAMETERS_KEY: task.recorded_parameters}
        if "args" not in columns and task is registry.find(schedule.task):
            stored = get_names(schedule)
            names[PARAMETERS_KEY] = stored.get(PARAMETERS_KEY, names[PARAMETERS_KEY])
    entries: Any = columns.get("former", schedule.former)
    former = [entry for entry in entries if not entry.startswith(_PREFIX)]
    if names:
        former.append(_PREFIX + json.dumps(names))
    return columns | {"args": args, "kwargs": kwargs, "former": former}
