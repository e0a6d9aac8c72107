"""Schedules: tasks that are dispatched periodically. See docs/reference/schedules.md.

A tick is a time at which a schedule is due. The model is in models/schedule.py. cron() and every(),
the values of the task option `schedule`, are in tasks/recurrence.py. Begin with firing.py.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from django_leasequeue.schedules.declarations import Declared, declare
    from django_leasequeue.schedules.listing import Firing, Line, lines, preview

__all__ = ["Declared", "Firing", "Line", "declare", "lines", "preview"]


def __getattr__(name: str) -> Any:
    # Import lazily: these names need the models, but @task imports this package before
    # the apps are loaded.
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module = "declarations" if name in ("Declared", "declare") else "listing"
    return getattr(import_module(f"{__name__}.{module}"), name)
