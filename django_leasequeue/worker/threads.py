"""Start the threads of a worker, and exit the process if an essential thread fails."""

import contextlib
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, NoReturn

from django_leasequeue import loggers
from django_leasequeue.conf import conf
from django_leasequeue.worker import output
from django_leasequeue.worker.log import logger


@contextmanager
def untraced() -> Iterator[None]:
    """Return a block for the worker's own statements.

    No spans are made of them, and the log thread writes whatever they log.
    """
    no_spans: AbstractContextManager[None] = contextlib.nullcontext()
    # With --reload, threads start even if the settings can't be loaded.
    with contextlib.suppress(Exception):
        if conf.tracing:
            no_spans = conf.tracer.suppressed()
    with no_spans, loggers.worker_thread():
        yield


def call_untraced(target: Callable[..., None], *args: Any) -> None:
    """Call the function of one of the worker's own threads: see untraced()."""
    with untraced():
        target(*args)


class BackgroundThread:
    """Does its `work()` in a thread of its own, from `start()` to `close()`.

    For work beside the jobs, for which the end of the worker does not wait long.
    """

    def __init__(self, name: str) -> None:
        self._stop = threading.Event()
        self._thread = threading.Thread(
            target=call_untraced, args=(self.work,), name=name, daemon=True
        )

    def work(self) -> None:
        """Work until `_stop` is set, and close the thread's connections."""
        raise NotImplementedError

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def stop(self) -> None:
        """Have the thread end after its present step."""
        self._stop.set()

    def close(self, seconds: float | None = None) -> None:
        """Have the thread end, and wait for that, for `seconds` at the most if they are given."""
        self.stop()
        if self._thread.ident is not None:
            self._thread.join(seconds)


# EX_SOFTWARE of sysexits.h
EXIT_CODE = 70


def essential_thread(
    target: Callable[..., None], *args: Any, name: str
) -> threading.Thread:
    """Return a daemon thread, not started yet, that ends the process if `target` raises.

    The end of a process is noticed; one that works on without its settler or its keeper looks
    sound, while its outcomes are never stored or its leases end.
    """
    return threading.Thread(
        target=_guarded, args=(target, *args), name=name, daemon=True
    )


def _guarded(target: Callable[..., None], *args: Any) -> None:
    try:
        call_untraced(target, *args)
    except BaseException:
        try:
            logger.critical(
                "The thread %s failed. This process depends on it and is exiting.",
                threading.current_thread().name,
                exc_info=True,
            )
        finally:
            exit_worker(EXIT_CODE)


def exit_worker(status: int) -> NoReturn:
    """End a worker's process though threads still run, after a bounded wait for its output."""
    try:
        output.finish()
        output.call_briefly(_flush_streams)
        output.shut_down_logging()
    finally:
        os._exit(status)


def exit_now(status: int) -> NoReturn:
    """End a forked process at once; only stdout and stderr are flushed."""
    _flush_streams()
    os._exit(status)


def _flush_streams() -> None:
    for stream in (sys.stdout, sys.stderr):
        # It may be missing or closed, or its reader gone.
        with contextlib.suppress(Exception):
            stream.flush()
