"""Enters the project's middleware, context managers, around each run.

The setting MIDDLEWARE lists callables, each of which gets the run's context and returns a
context manager. They are entered in this order and left in reverse, with the exception that
the task raised, if any. Nothing that they raise, or would swallow, changes the outcome.

A transaction that one of them leaves open is rolled back, and logged. Around an `async def`
task it can't be told from one that the task left open, since both use the connections of one
thread, which are looked at only at the end: there the job fails for it.
"""

import asyncio
from collections.abc import Callable
from functools import lru_cache
from typing import Any

from django.core.signals import setting_changed
from django.dispatch import receiver

from django_leasequeue import hooks
from django_leasequeue.conf import conf
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.error_redaction import loggable
from django_leasequeue.worker.log import log_about, logger
from django_leasequeue.worker.run.connections import JobConnections
from django_leasequeue.worker.run.forks import ForkBarrier


@lru_cache(maxsize=1)
def loaded() -> tuple[tuple[str, Callable[[JobContext], Any]], ...]:
    """Return what MIDDLEWARE lists, imported: (dotted path, callable).

    Raises what an import does. Workers call it at their start, so that later none does.
    """
    return tuple((path, hooks.load(path)) for path in conf.middleware)


@receiver(setting_changed)
def _forget(*, setting: str, **kwargs: Any) -> None:
    if setting == "LEASEQUEUE":
        loaded.cache_clear()


def around(job: ClaimedJob, context: JobContext) -> "MiddlewareStack | None":
    """Return the middleware of one run; None if there is none, as in most projects."""
    return MiddlewareStack(job, context) if loaded() else None


class MiddlewareStack:
    """The middleware of one run: a block, `with` or `async with`, that never raises.

    The one exception: `async with` lets the CancelledError through by which the worker ends the
    run before its task is called.
    """

    __slots__ = ("_connections", "_context", "_job", "_leave", "error")

    def __init__(self, job: ClaimedJob, context: JobContext) -> None:
        self._job, self._context = job, context
        #: What the task raised; the runner sets it.
        self.error: BaseException | None = None
        self._leave: list[tuple[str, Callable[..., Any]]] = []
        self._connections: JobConnections | None = None

    def __enter__(self) -> "MiddlewareStack":
        for path, make in loaded():
            if self._connections is None:
                # So a transaction that middleware leaves open is not taken for the task's.
                self._connections = JobConnections()
                self._connections.__enter__()
            try:
                with ForkBarrier():
                    manager = make(self._context)
                    leave = manager.__exit__
                    manager.__enter__()
            except BaseException as error:
                self._failed(path, error)
            else:
                self._leave.append((path, leave))
        return self

    def __exit__(self, *_: object) -> None:
        for path, leave in reversed(self._leave):
            try:
                with ForkBarrier():
                    leave(*self._raised())
            except BaseException as error:
                self._failed(path, error)
        self.error = None  # its traceback refers to this object: a cycle
        if self._connections is not None:
            self._connections.__exit__()
            if aliases := self._connections.left_open:
                text = ": middleware left a transaction open on %s. It was rolled back."
                where = ", ".join(aliases)
                log_about(logger.error, self._job, text, where, databases=aliases)

    async def __aenter__(self) -> "MiddlewareStack":
        for path, make in loaded():
            try:
                with ForkBarrier():
                    manager = make(self._context)
                    if hasattr(manager, "__aenter__"):
                        leave = manager.__aexit__
                        await manager.__aenter__()
                    else:
                        leave = manager.__exit__
                        manager.__enter__()
            except BaseException as error:
                if isinstance(error, asyncio.CancelledError) and _is_cancelled():
                    await self.__aexit__()
                    raise
                self._failed(path, error)
            else:
                self._leave.append((path, leave))
        return self

    async def __aexit__(self, *_: object) -> None:
        for path, leave in reversed(self._leave):
            try:
                with ForkBarrier():
                    left = leave(*self._raised())
                    if hasattr(left, "__await__"):
                        await left
            except BaseException as error:
                self._failed(path, error)
        self.error = None

    def _raised(self) -> tuple[Any, Any, Any]:
        error = self.error
        if error is None:
            return None, None, None
        return type(error), error, error.__traceback__

    def _failed(self, path: str, error: BaseException) -> None:
        if error is self.error:
            return  # middleware may pass the task's own error on
        text = ": the middleware %s raised %s, which does not affect the run."
        job, kind = self._job, type(error).__name__
        shown = loggable(job, error)
        log_about(logger.error, job, text, path, kind, error=shown, middleware=path)


def _is_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
