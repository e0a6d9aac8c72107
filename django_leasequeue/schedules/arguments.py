"""Keep the meaning of a schedule's arguments when a deploy renumbers or reorders them.

A schedule stores the names of its enum members and named tuples' fields, as a job does (see
tasks/values/names.py). They are in `Schedule.former`, because processes of 0.6.0 ignore an
unknown entry there, but refuse to fire a schedule with an unknown option.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from django_leasequeue.tasks import registry
from django_leasequeue.tasks.values.names import apply_names, record_names

if TYPE_CHECKING:
    from django_leasequeue.models import Schedule

_PREFIX = "names:"


def get_names(schedule: Schedule) -> str | None:
    """Return the names that a schedule has stored, in the form that apply_names() takes."""
    for entry in schedule.former:
        if entry.startswith(_PREFIX):
            return str(entry.removeprefix(_PREFIX))
    return None


def get_arguments(
    schedule: Schedule, args: Any = None, kwargs: Any = None, task: str | None = None
) -> tuple[Any, Any]:
    """Return a schedule's args and kwargs, renumbered and reordered for the running code.

    `args`, `kwargs` and `task` replace the schedule's own. Raise TypeError if an argument
    that isn't replaced has an enum member or a field that no longer exists.
    """
    own_args = schedule.args if args is None else []
    own_kwargs = schedule.kwargs if kwargs is None else {}
    names = get_names(schedule)
    if names and (found := registry.find(task or schedule.task)):
        own_args, own_kwargs = apply_names(found, own_args, own_kwargs, names)
    return own_args if args is None else args, own_kwargs if kwargs is None else kwargs


def add_names(schedule: Schedule, columns: dict[str, Any]) -> dict[str, Any]:
    """Add the names of enum members and fields to a schedule's new column values.

    Raise TypeError as get_arguments() does.
    """
    if not columns.keys() & {"task", "args", "kwargs"}:
        return columns
    task_name = columns.get("task", schedule.task)
    # The new names replace all old ones, so unchanged arguments must be renumbered too.
    args, kwargs = get_arguments(
        schedule, columns.get("args"), columns.get("kwargs"), task_name
    )
    former = [entry for entry in schedule.former if not entry.startswith(_PREFIX)]
    task = registry.find(task_name)
    if task and (names := record_names(task, args, kwargs)):
        former.append(_PREFIX + json.dumps(names))
    return columns | {"args": args, "kwargs": kwargs, "former": former}
