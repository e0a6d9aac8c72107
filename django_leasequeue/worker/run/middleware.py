"""Run the project's job middleware around each run of a task.

The MIDDLEWARE setting lists callables that take the JobContext and return a context
manager. The context managers are entered in order. They are exited in reverse order,
and receive the task's exception, if any. Middleware can't change the outcome by raising
or suppressing an exception.

If middleware leaves a transaction open, the transaction is rolled back and an error is
logged. For an `async def` task the job also fails, because the worker can't tell
whether the task or its middleware left the transaction open.
"""

import asyncio
from collections.abc import Callable
from functools import lru_cache
from typing import Any

from django.core.signals import setting_changed
from django.db import DatabaseError
from django.dispatch import receiver

from django_leasequeue import hooks
from django_leasequeue.conf import conf
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.worker.connections.forks import ExitForkedProcesses
from django_leasequeue.worker.connections.job_connections import JobConnections
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.error_redaction import redact_error
from django_leasequeue.worker.reporting.log import log_job_message, logger


@lru_cache(maxsize=1)
def load_middleware() -> tuple[tuple[str, Callable[[JobContext], Any]], ...]:
    """Import the callables in the MIDDLEWARE setting; return (dotted path, callable) pairs.

    Import errors propagate. The result is cached, and workers call this at startup so
    that an import can't fail during a job.
    """
    return tuple((path, hooks.import_callable(path)) for path in conf.middleware)


@receiver(setting_changed)
def _clear_middleware_cache(*, setting: str, **kwargs: Any) -> None:
    if setting == "LEASEQUEUE":
        load_middleware.cache_clear()


def get_middleware_stack(
    job: ClaimedJob, context: JobContext
) -> "MiddlewareStack | None":
    """Return the middleware stack for one run, or None if no middleware is configured."""
    return MiddlewareStack(job, context) if load_middleware() else None


class MiddlewareStack:
    """A sync and async context manager that applies all middleware to one run.

    Exceptions from middleware are logged, not raised. However, if the worker cancels an
    async run while its middleware is being entered, the CancelledError propagates.
    """

    __slots__ = (
        "_context",
        "_job",
        "_job_connections",
        "_middleware_exit_methods",
        "task_error",
    )

    def __init__(self, job: ClaimedJob, context: JobContext) -> None:
        self._job, self._context = job, context
        #: The exception that the task raised. The runner sets it.
        self.task_error: BaseException | None = None
        self._middleware_exit_methods: list[tuple[str, Callable[..., Any]]] = []

    def __enter__(self) -> "MiddlewareStack":
        # Give the middleware its own JobConnections block, so that a
        # transaction that it leaves open isn't blamed on the task.
        self._job_connections = JobConnections().__enter__()
        for path, factory in load_middleware():
            try:
                with ExitForkedProcesses():
                    manager = factory(self._context)
                    exit_method = manager.__exit__
                    manager.__enter__()
            except BaseException as error:
                self._log_error(path, error)
            else:
                self._middleware_exit_methods.append((path, exit_method))
        return self

    def __exit__(self, *_: object) -> None:
        for path, exit_method in reversed(self._middleware_exit_methods):
            try:
                with ExitForkedProcesses():
                    exit_method(*self._get_task_exc_info())
            except BaseException as error:
                self._log_error(path, error)
        # Break the reference cycle: the traceback refers to this object.
        self.task_error = None
        self._job_connections.__exit__()
        if aliases := self._job_connections.open_transaction_aliases:
            text = ": middleware left a transaction open on %s. It was rolled back."
            alias_list = ", ".join(aliases)
            log_job_message(
                logger.error, self._job, text, alias_list, databases=aliases
            )

    async def __aenter__(self) -> "MiddlewareStack":
        for path, factory in load_middleware():
            try:
                with ExitForkedProcesses():
                    manager = factory(self._context)
                    if hasattr(manager, "__aenter__"):
                        exit_method = manager.__aexit__
                        await manager.__aenter__()
                    else:
                        exit_method = manager.__exit__
                        manager.__enter__()
            except BaseException as error:
                if (
                    isinstance(error, asyncio.CancelledError)
                    and _is_asyncio_task_cancelled()
                ):
                    await self.__aexit__()
                    raise
                self._log_error(path, error)
            else:
                self._middleware_exit_methods.append((path, exit_method))
        return self

    async def __aexit__(self, *_: object) -> None:
        for path, exit_method in reversed(self._middleware_exit_methods):
            try:
                with ExitForkedProcesses():
                    result = exit_method(*self._get_task_exc_info())
                    if hasattr(result, "__await__"):
                        await result
            except BaseException as error:
                self._log_error(path, error)
        self.task_error = None

    def _get_task_exc_info(self) -> tuple[Any, Any, Any]:
        error = self.task_error
        if error is None:
            return None, None, None
        return type(error), error, error.__traceback__

    def _log_error(self, path: str, error: BaseException) -> None:
        if error is self.task_error:
            return  # Middleware may re-raise the task's own exception.
        text = ": the middleware %s raised %s, which does not affect the run."
        if isinstance(error, DatabaseError):
            text += (
                " But if the middleware wraps the task in a transaction, the task's writes "
                "may be lost. Use atomic=True for that."
            )
        log_hook_error(self._job, text, path, error=error, middleware=path)


def log_hook_error(
    job: ClaimedJob, text: str, *args: str, error: BaseException, **fields: str
) -> None:
    """Log the redacted error of middleware, a callback or a receiver.

    The last placeholder in `text` gets the name of the error's class.
    """
    name, redacted = type(error).__name__, redact_error(job, error)
    log_job_message(logger.error, job, text, *args, name, error=redacted, **fields)


def _is_asyncio_task_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
