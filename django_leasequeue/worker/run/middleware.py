"""Run the project's job middleware around each run of a task.

The MIDDLEWARE setting lists callables that take the JobContext and return a context
manager. The context managers behave like nested `with` blocks around the task, except that
they can't suppress an exception. An exception that they raise counts as the task's.
"""

from collections.abc import Callable
from dataclasses import FrozenInstanceError, is_dataclass
from functools import lru_cache
from typing import Any, NoReturn

from django.core.signals import setting_changed
from django.dispatch import receiver

from django_leasequeue import hooks
from django_leasequeue.conf import conf
from django_leasequeue.exceptions import TransactionLeftOpen
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.worker.connections.forks import ExitForkedProcesses
from django_leasequeue.worker.connections.job_connections import JobConnections
from django_leasequeue.worker.context import JobContext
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

    Neither entering nor exiting raises. The runner raises an error from entering in place
    of calling the task, and gets an error from exiting with pop_exit_error().
    """

    __slots__ = (
        "_context",
        "_exit_error",
        "_exit_methods",
        "_job",
        "_job_connections",
        "error",
    )

    def __init__(self, job: ClaimedJob, context: JobContext) -> None:
        self._job, self._context = job, context
        #: The exception that the middleware exits with. The runner sets that of the task.
        self.error: BaseException | None = None
        self._exit_error: BaseException | None = None
        self._exit_methods: list[Callable[..., Any]] = []

    def __enter__(self) -> "MiddlewareStack":
        # Give the middleware its own JobConnections block, so that a
        # transaction that it leaves open isn't blamed on the task.
        self._job_connections = JobConnections().__enter__()
        try:
            for path, factory in load_middleware():
                with ExitForkedProcesses():
                    self._enter(path, factory(self._context))
        except BaseException as error:
            self.error = error
        return self

    def __exit__(self, *_: object) -> None:
        for exit_method in reversed(self._exit_methods):
            try:
                with ExitForkedProcesses():
                    exit_method(*self._get_exc_info())
            except BaseException as error:
                self._replace_error(error)
        self._job_connections.__exit__()
        if aliases := self._job_connections.open_transaction_aliases:
            self._report_open_transactions(aliases)
        # Break the reference cycle: the traceback refers to this object.
        self.error = None

    async def __aenter__(self) -> "MiddlewareStack":
        try:
            for path, factory in load_middleware():
                with ExitForkedProcesses():
                    manager = factory(self._context)
                    if hasattr(manager, "__aenter__"):
                        exit_method = manager.__aexit__
                        await manager.__aenter__()
                        self._exit_methods.append(exit_method)
                    else:
                        self._enter(path, manager)
        except BaseException as error:
            self.error = error
        return self

    async def __aexit__(self, *_: object) -> None:
        for exit_method in reversed(self._exit_methods):
            try:
                with ExitForkedProcesses():
                    result = exit_method(*self._get_exc_info())
                    if hasattr(result, "__await__"):
                        await result
            except BaseException as error:
                self._replace_error(error)
        self.error = None

    def raise_entry_error(self) -> NoReturn:
        """Raise the exception of the middleware that couldn't be entered."""
        assert self.error is not None
        raise self.error

    def pop_exit_error(self) -> BaseException | None:
        """Return the exception that the middleware raised as it exited, if any."""
        error, self._exit_error = self._exit_error, None
        return error

    def _enter(self, path: str, manager: Any) -> None:
        if not hasattr(manager, "__exit__"):
            raise TypeError(
                f"The middleware {path} must return a context manager, not "
                f"{type(manager).__name__}. An async one works only for `async def` tasks."
            )
        manager.__enter__()
        self._exit_methods.append(manager.__exit__)

    def _get_exc_info(self) -> tuple[Any, Any, Any]:
        if (error := self.error) is None:
            return None, None, None
        return type(error), error, error.__traceback__

    def _replace_error(self, error: BaseException) -> None:
        if error is self.error:
            return  # Middleware may re-raise the exception that it has received.
        if isinstance(error, FrozenInstanceError) and is_dataclass(type(self.error)):
            return  # @contextmanager fails to re-raise an exception that is frozen.
        if error.__context__ is None:
            # The exception may be a frozen dataclass.
            object.__setattr__(error, "__context__", self.error)
        self.error = self._exit_error = error

    def _report_open_transactions(self, aliases: list[str]) -> None:
        alias_list = ", ".join(aliases)
        if self.error is None:
            self._exit_error = TransactionLeftOpen(
                f"Middleware left a transaction open on {alias_list}. It was rolled back, so "
                "what the task wrote in it is lost. Use transaction.atomic() as a context "
                "manager."
            )
        else:
            text = ": middleware left a transaction open on %s. It was rolled back."
            log_job_message(
                logger.error, self._job, text, alias_list, databases=aliases
            )
