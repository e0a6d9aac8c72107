"""Stand-ins for the app's ModelAdmins, which import the pages when they are first used.

Every process registers its ModelAdmins, and most list their URLs and check them. A
stand-in does only that. Any other use turns it into an empty subclass of the real class.
SimpleLazyObject wouldn't do: the admin's checks would load it by reading `__class__`.
"""

from functools import cache
from types import ModuleType
from typing import Any

from django_leasequeue.admin.base import ReadOnlyAdmin
from django_leasequeue.admin.job_urls import VIEW_NAMES, JobUrlsAdmin

# The attributes that are read to create a ModelAdmin, to check it and to list its URLs.
_STARTUP_NAMES = {"check", "formfield_overrides", "get_urls", "urls"}
_VIEW_NAMES = VIEW_NAMES | {
    f"{name}_view" for name in ("add", "change", "changelist", "delete", "history")
}


@cache
def load() -> ModuleType:
    """Import and return the module of the real classes, and derive the stand-ins from them."""
    # Other threads wait for this import, and may safely repeat the rest.
    from django_leasequeue.admin import model_admins

    for name in model_admins.__all__:
        stand_in, real_class = globals()[name], getattr(model_admins, name)
        stand_in.__bases__ = tuple(
            real_class if base is _StandIn else base for base in stand_in.__bases__
        )
    return model_admins


class _StandIn(ReadOnlyAdmin):
    def __init_subclass__(cls) -> None:
        # Some apps replace each registered ModelAdmin with a subclass of its class.
        if cls.__module__ != __name__:
            load()

    def __getattr__(self, name: str) -> Any:
        load()
        return object.__getattribute__(self, name)

    def _get_verb_names(self) -> list[str]:
        return ["cancel", "retry", "run", "modify", "release", "remove"]

    def check(self, **kwargs: Any) -> list[Any]:
        """Report nothing, since the real class is valid until a project imports and changes it."""
        return []


class _LazyAttribute:
    """Hides an inherited default, so that a stand-in and its class both give the real value."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __get__(self, instance: Any, owner: type) -> Any:
        load()
        return getattr(instance or owner, self.name)


def _make_lazy_view(name: str) -> Any:
    def view(self: _StandIn, *args: Any, **kwargs: Any) -> Any:
        real_class = getattr(load(), type(self).__name__)
        return getattr(real_class, name)(self, *args, **kwargs)

    # Tracers and error reports tell views apart by their names.
    view.__name__ = view.__qualname__ = name
    return view


for _name in dir(ReadOnlyAdmin):
    if _name not in _STARTUP_NAMES and not _name.startswith("__"):
        setattr(_StandIn, _name, _LazyAttribute(_name))
for _name in _VIEW_NAMES:
    setattr(_StandIn, _name, _make_lazy_view(_name))


class JobAdmin(_StandIn, JobUrlsAdmin):
    """The default site's admin for jobs."""


class QueueAdmin(_StandIn):
    """The default site's admin for queues."""


class ScheduleAdmin(_StandIn):
    """The default site's admin for schedules."""


class WorkerAdmin(_StandIn):
    """The default site's admin for workers."""
