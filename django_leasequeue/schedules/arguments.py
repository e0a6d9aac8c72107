"""Keep the meaning of a schedule's arguments when a deploy renumbers or reorders them.

The names of tasks/values/names.py are an entry of `Schedule.former`. Processes of 0.6.0
ignore an unknown entry there, but refuse to fire a schedule with an unknown option.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from django_leasequeue.tasks import registry
from django_leasequeue.tasks.values.names import apply_names, record_names

if TYPE_CHECKING:
    from django_leasequeue.models import Schedule

_PREFIX = "names:"


def get_arguments(schedule: Schedule) -> tuple[Any, Any]:
    """Return a schedule's args and kwargs with the numbers and positions of today's code.

    Raise TypeError if a name no longer exists.
    """
    return _apply_names(schedule, schedule.task, schedule.args, schedule.kwargs)


def add_names(schedule: Schedule, columns: dict[str, Any]) -> dict[str, Any]:
    """Return a schedule's new column values, with names if its task or arguments are among them.

    Raise TypeError if an argument that isn't replaced has a name that no longer exists.
    """
    if not columns.keys() & {"task", "args", "kwargs"}:
        return columns
    task_name = columns.get("task", schedule.task)
    # The new names replace all old ones, so the remaining arguments need today's numbers.
    args, kwargs = _apply_names(
        schedule,
        task_name,
        [] if "args" in columns else schedule.args,
        {} if "kwargs" in columns else schedule.kwargs,
    )
    columns = {"args": args, "kwargs": kwargs} | columns
    former = [entry for entry in schedule.former if not entry.startswith(_PREFIX)]
    task = registry.find(task_name)
    if task and (names := record_names(task, columns["args"], columns["kwargs"])):
        former.append(_PREFIX + json.dumps(names))
    return columns | {"former": former}


def _apply_names(
    schedule: Schedule, task_name: str, args: Any, kwargs: Any
) -> tuple[Any, Any]:
    for entry in schedule.former:
        if entry.startswith(_PREFIX) and (task := registry.find(task_name)):
            return apply_names(task, args, kwargs, entry.removeprefix(_PREFIX))
    return args, kwargs
