"""Start the threads of a worker, and exit the process if an essential thread fails."""

import contextlib
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any, NoReturn

from django_leasequeue.conf import conf
from django_leasequeue.utils import loggers
from django_leasequeue.worker.reporting import output
from django_leasequeue.worker.reporting.log import logger


@contextmanager
def without_tracing() -> Iterator[None]:
    """Mark the `with` block as the worker's own code, as opposed to user code.

    Its queries create no tracing spans, and its log records are written by the log
    thread.
    """
    no_spans: AbstractContextManager[None] = contextlib.nullcontext()
    # Ignore errors from reading the settings: with --reload, threads start even if the
    # settings can't be loaded.
    with contextlib.suppress(Exception):
        if conf.tracing:
            no_spans = conf.tracer.suppress_instrumentation()
    with no_spans, loggers.mark_worker_thread():
        yield


def _call_without_tracing(target: Callable[..., None], *args: Any) -> None:
    with without_tracing():
        target(*args)


def create_thread(
    target: Callable[..., None], *args: Any, name: str
) -> threading.Thread:
    """Return an unstarted daemon thread that calls `target` as the worker's own code."""
    run = partial(_call_without_tracing, target, *args)
    return threading.Thread(target=run, name=name, daemon=True)


class BackgroundThread:
    """Base class that calls `run_until_stopped()` in a daemon thread.

    It is meant for housekeeping, which the worker waits for only briefly at exit.
    """

    def __init__(self, name: str) -> None:
        self._stop_event = threading.Event()
        self._thread = create_thread(self.run_until_stopped, name=name)

    def run_until_stopped(self) -> None:
        """Run until `_stop_event` is set, then close the thread's database connections."""
        raise NotImplementedError

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Ask the thread to exit after its current iteration."""
        self._stop_event.set()

    def close(self, seconds: float | None = None) -> None:
        """Stop the thread and wait for it to exit, for up to `seconds` if given."""
        self.stop()
        if self._thread.ident is not None:
            self._thread.join(seconds)


# The exit status after an essential thread has failed: EX_SOFTWARE in sysexits.h.
THREAD_FAILURE_EXIT_CODE = 70
_failure_handlers: list[Callable[[], None]] = []


@contextmanager
def handle_thread_failures(handler: Callable[[], None]) -> Iterator[None]:
    """Call `handler` instead of exiting if an essential thread created during the block fails.

    This applies to the whole process, so overlapping blocks may all have their handlers called.
    """
    _failure_handlers.append(handler)
    try:
        yield
    finally:
        _failure_handlers.remove(handler)


def create_essential_thread(
    target: Callable[..., None], *args: Any, name: str
) -> threading.Thread:
    """Return an unstarted daemon thread that exits the process if `target` raises.

    Exiting makes the failure visible. Otherwise the process would look healthy
    although, for example, it no longer stores outcomes or renews leases.
    """
    if handlers := _failure_handlers.copy():
        run = partial(_call_and_report_error, handlers, _call_without_tracing, target)
    else:
        run = partial(call_and_exit_on_error, _call_without_tracing, target)
    return threading.Thread(target=run, args=args, name=name, daemon=True)


def _call_and_report_error(
    handlers: list[Callable[[], None]], target: Callable[..., object], *args: Any
) -> None:
    try:
        target(*args)
    except BaseException:
        logger.critical(
            "The thread %s failed. Its worker depends on it and is stopping.",
            threading.current_thread().name,
            exc_info=True,
        )
        for handler in handlers:
            handler()


def call_and_exit_on_error(target: Callable[..., object], *args: Any) -> None:
    """Call `target`, and log the error and exit the process if it raises."""
    try:
        target(*args)
    except BaseException:
        try:
            logger.critical(
                "The thread %s failed. This process depends on it and is exiting.",
                threading.current_thread().name,
                exc_info=True,
            )
        finally:
            exit_worker(THREAD_FAILURE_EXIT_CODE)


def exit_worker(status: int) -> NoReturn:
    """Exit the worker process without joining its threads, after briefly flushing its output."""
    try:
        output.flush_at_exit()
        output.call_with_exit_timeout(flush_streams)
        output.shut_down_logging()
    finally:
        os._exit(status)


def exit_forked_process(status: int) -> NoReturn:
    """Exit a forked process immediately, flushing only stdout and stderr."""
    flush_streams()
    os._exit(status)


def flush_streams() -> None:
    """Flush stdout and stderr, ignoring errors."""
    for stream in (sys.stdout, sys.stderr):
        # The stream may be missing, closed or a broken pipe.
        with contextlib.suppress(Exception):
            stream.flush()
