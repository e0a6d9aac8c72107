"""How many jobs a worker can run at once, and how many it is running."""

from collections.abc import Iterable
from typing import Any, NamedTuple

from django.utils.translation import gettext as _

# A worker is halted if it has been idle for this many seconds while a job was ready.
_HALT_SECONDS = 60


class ThreadUsage(NamedTuple):
    """The capacity of one or more worker processes, and the part of it that is in use.

    Plain tasks occupy threads, and `async def` tasks have a separate limit. A job that
    is claimed but hasn't started occupies neither. The names match columns of Worker.
    """

    threads: int
    busy_threads: int
    async_tasks: int
    busy_async_tasks: int

    @property
    def is_full(self) -> bool:
        """Whether either limit is reached, in which case a process starts no further job."""
        return (
            self.busy_threads >= self.threads
            or self.busy_async_tasks >= self.async_tasks
        )


def read_thread_usage(row: object) -> ThreadUsage | None:
    """Return the usage in the attributes of a worker's row, or None if it is unknown."""
    values: list[Any] = [getattr(row, name) for name in ThreadUsage._fields]
    return None if None in values else ThreadUsage(*values)


def describe_halt(worker: Any, queue: str, ready_seconds: float) -> str | None:
    """Return a sentence if a worker has been idle while a job of its queue was ready."""
    if min(worker.idle_seconds or 0, ready_seconds) < _HALT_SECONDS:
        return None
    return _(
        "Worker %(worker)s has free threads, but has taken no job for over a minute, although "
        "queue %(queue)r has ready jobs. Check its log, and whether all of its async tasks are "
        "busy or an open transaction has locked the jobs."
    ) % {"worker": worker.name, "queue": queue}


def sum_thread_usage(usages: Iterable[ThreadUsage | None]) -> ThreadUsage | None:
    """Add up the usages that are known. Return None if none is."""
    columns = [*zip(*filter(None, usages), strict=True)]
    return ThreadUsage(*map(sum, columns)) if columns else None


def format_thread_usage(usage: ThreadUsage | None) -> str:
    """Format the busy threads as "3 of 4", followed by the async tasks if any are running."""
    if usage is None:
        return _("unknown")
    text = _("%(busy)d of %(capacity)d")
    threads = text % {"busy": usage.busy_threads, "capacity": usage.threads}
    if not usage.busy_async_tasks:
        return threads
    tasks = text % {"busy": usage.busy_async_tasks, "capacity": usage.async_tasks}
    return _("%(threads)s (async: %(tasks)s)") % {"threads": threads, "tasks": tasks}
