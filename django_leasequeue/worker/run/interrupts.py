"""Interrupts a task from another thread: raises JobTimeout in it, or cancels its coroutine.

An interrupt arrives only within the call of the task, never after it. RunTimeLimit decides when
to send one.
"""

import asyncio
import contextlib
import ctypes
import logging
import sys
import threading
from collections.abc import Callable
from typing import Any, Self

from django_leasequeue import clock
from django_leasequeue.exceptions import JobTimeout

# Seconds between two cancels of a coroutine that keeps running.
_RECANCEL_INTERVAL = 1.0
_RLOCK = type(threading.RLock())

# Makes a thread raise an exception class as soon as it runs Python code.
_raise_in = ctypes.pythonapi.PyThreadState_SetAsyncExc
_raise_in.argtypes = (ctypes.c_ulong, ctypes.py_object)
_raise_in.restype = ctypes.c_int

# The JobTimeout that each interrupted thread has received, by thread id.
_received: dict[int, JobTimeout | None] = {}


class _RecordedTimeout(JobTimeout):
    """Creates a plain JobTimeout and records it, since _raise_in() accepts only a class."""

    def __new__(cls, created: JobTimeout | None = None) -> JobTimeout:  # type: ignore[misc]
        # While another exception is handled, Python 3.11 calls this again with the first result.
        thread, error = threading.get_ident(), created or JobTimeout()
        _received[thread] = error
        return error


class ThreadInterrupter:
    """Raises JobTimeout in the thread that creates it, for as long as `call()` lasts.

    `on_interrupt()` is called before each exception, in the interrupting thread.
    """

    def __init__(self, on_interrupt: Callable[[], None]) -> None:
        self._on_interrupt = on_interrupt
        self._thread = threading.get_ident()
        self._is_open = self.has_interrupted = False
        # Held while an exception is sent. interrupt() never waits for it, because an exception
        # may leave it locked in the task's thread.
        self._sending = threading.Lock()

    def call(self, function: Callable[[], Any]) -> Any:
        """Return function(), which may be interrupted."""
        try:
            self._is_open = True
            return function()
        finally:
            # First, and without a call: Python raises a pending exception only at calls and at
            # the ends of loops. After this line at most one more can arrive.
            self._is_open = False
            with self._sending:
                if self.has_interrupted:
                    _consume_pending(self._thread)

    def close(self) -> None:
        """Release the logging locks that an exception has left held. Call it after `call()`."""
        # A debugger's trace function can be interrupted before any line of call().
        self._is_open = False
        if self.has_interrupted:
            _received.pop(self._thread, None)
            _release_logging_locks()

    @property
    def is_pending(self) -> bool:
        """Whether the last exception has yet to arrive, because the thread is in a C call."""
        return self._is_open and self.has_interrupted and self._thread not in _received

    def is_due(self, is_grace_over: bool) -> bool:
        """Whether to interrupt the task now. Its deadline has passed.

        Cleanup is never interrupted while it handles JobTimeout, nor during the grace period.
        """
        if not self._is_open:
            return False
        if not self.has_interrupted:
            return True
        if self.is_pending or _is_handling_timeout(self._thread):
            return False
        # Dropped, because its traceback keeps the variables of finished frames alive.
        error, _received[self._thread] = _received.get(self._thread), None
        return is_grace_over or _was_swallowed_by_stdlib(error)

    def interrupt(self) -> None:
        """Raise JobTimeout in the task's thread, unless the call has ended."""
        if not self._sending.acquire(blocking=False):
            return
        try:
            if self._is_open:
                self._on_interrupt()
                _received.pop(self._thread, None)
                self.has_interrupted = True
                _raise_in(self._thread, _RecordedTimeout)
        finally:
            self._sending.release()


def _consume_pending(thread: int) -> None:
    """Make sure that no JobTimeout is pending in this thread, by raising one in its place.

    Clearing it instead would make Python 3.11 and 3.12 check for it at every later call, at half
    their speed.
    """
    with contextlib.suppress(JobTimeout):
        _raise_in(thread, JobTimeout)
        _spin()


def _spin() -> None:
    """Run Python code until the exception arrives.

    A separate function, because Python 3.12 and 3.13 leave the jump at a loop's end out of the
    surrounding `with` or `try`.
    """
    while True:
        pass


def _is_handling_timeout(thread: int) -> bool:
    """Whether a thread is in an `except`, `finally` or `__exit__` because of a JobTimeout."""
    error: Any = sys._current_exceptions().get(thread)
    if isinstance(error, tuple):  # Python 3.11
        error = error[1]
    seen = set()
    while error is not None and id(error) not in seen:
        if isinstance(error, JobTimeout):
            return True
        seen.add(id(error))
        error = error.__context__
    return False


def _was_swallowed_by_stdlib(error: JobTimeout | None) -> bool:
    """Whether the standard library caught the exception, so that the task never saw it.

    That is the usual fate of a timeout in a task that logs: a thread is interrupted where it last
    released the GIL, and Handler.emit() writes inside `except Exception`.
    """
    if error is None or error.__traceback__ is None:
        return False
    # A traceback starts at the frame that caught the exception.
    module = error.__traceback__.tb_frame.f_globals.get("__name__", "")
    return str(module).partition(".")[0] in sys.stdlib_module_names


def _release_logging_locks() -> None:
    """Release the locks of `logging` that this thread still owns.

    Every other thread would hang at its next log line. Only the owner can release an RLock, so
    the locks of other threads are safe.
    """
    handlers = [reference() for reference in list(getattr(logging, "_handlerList", ()))]
    locks = [getattr(handler, "lock", None) for handler in handlers]
    for lock in (*locks, getattr(logging, "_lock", None)):
        with contextlib.suppress(RuntimeError):
            while isinstance(lock, _RLOCK):
                lock.release()


class CoroutineInterrupter:
    """Cancels the asyncio task that creates it, for as long as the `with` block lasts."""

    def __init__(self) -> None:
        self._loop, self._task = asyncio.get_running_loop(), asyncio.current_task()
        self._is_open = self.has_interrupted = False
        #: Whether the last cancel has yet to arrive, because the event loop is blocked.
        self.is_pending = False
        self._interrupted_at = 0.0

    def __enter__(self) -> Self:
        self._is_open = True
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop cancelling the task."""
        self._is_open = False

    def is_due(self, is_grace_over: bool) -> bool:
        """Whether to cancel the task now. Its deadline has passed."""
        if not self._is_open or self.is_pending:
            return False
        if not self.has_interrupted:
            return True
        return (
            is_grace_over and clock.now() >= self._interrupted_at + _RECANCEL_INTERVAL
        )

    def interrupt(self) -> None:
        """Cancel the task, unless the block has ended."""
        self.has_interrupted = self.is_pending = True
        self._interrupted_at = clock.now()
        with contextlib.suppress(RuntimeError):  # the loop has been closed meanwhile
            self._loop.call_soon_threadsafe(self._cancel)

    def _cancel(self) -> None:
        # In the event loop's thread, so this can't race with the end of the block.
        self.is_pending = False
        if self._is_open and self._task is not None:
            self._task.cancel("The run took longer than its timeout.")
