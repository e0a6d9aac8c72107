"""Store the schedules that the code declares, and list them. jobs/schedules/ fires them."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from django_leasequeue.schedules.declarations import Declared, declare
    from django_leasequeue.schedules.listing import Firing, Line, lines, preview

__all__ = ["Declared", "Firing", "Line", "declare", "lines", "preview"]


def __getattr__(name: str) -> Any:
    # Import lazily: these names need the models, and a project may import this package
    # before the apps are loaded.
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module = "declarations" if name in ("Declared", "declare") else "listing"
    return getattr(import_module(f"{__name__}.{module}"), name)
