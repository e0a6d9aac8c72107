"""Ends runs that take longer than their time limit, by an exception in the task.

RunTimeLimit bounds one run. At its deadline the thread of Deadlines raises JobTimeout in
the run's thread, or cancels its coroutine: within the call of the task, once, and never after it.
"""

import asyncio
import contextlib
import ctypes
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Self

from django_leasequeue import clock
from django_leasequeue.exceptions import JobTimeout
from django_leasequeue.worker.threads import Wakeup

# The longest sleep, in seconds: sleeping stops with the machine's own clock, while
# deadlines go on coming when it is suspended.
_LOOK_EVERY = 5.0


class Deadlines:
    """A thread that calls `item.strike()` at `item.deadline`, once. That neither waits nor raises.

    Takes no lock, since the thread that adds or discards an item may be interrupted at any line.
    """

    def __init__(self) -> None:
        # One operation of a dict is whole, whatever other threads do.
        self._waiting: dict[InterruptThread | CancelCoroutine, None] = {}
        self._wakeup = Wakeup()
        # When the thread looks next.
        self._looks_at = 0.0
        self._is_closed = False
        self._thread = threading.Thread(
            target=self._work, name="leasequeue-deadlines", daemon=True
        )
        self._thread.start()

    def add(self, item: "InterruptThread | CancelCoroutine") -> None:
        """Have an item struck at its deadline."""
        self._waiting[item] = None
        if item.deadline < self._looks_at:
            self._wakeup.wake()

    def discard(self, item: "InterruptThread | CancelCoroutine") -> None:
        """Forget an item, if it has not been struck yet."""
        self._waiting.pop(item, None)

    def close(self) -> None:
        """End the thread."""
        self._is_closed = True
        self._wakeup.wake()
        self._thread.join()

    def _work(self) -> None:
        while not self._is_closed:
            # What is added from here on wakes it, so nothing is missed by this look.
            self._looks_at = float("inf")
            now = clock.now()
            next_at = now + _LOOK_EVERY
            for item in list(self._waiting):
                if item.deadline <= now:
                    self._waiting.pop(item, None)
                    item.strike()
                else:
                    next_at = min(next_at, item.deadline)
            self._looks_at = next_at
            self._wakeup.sleep(next_at - now)


# Makes a thread raise a class of exceptions as soon as it runs Python code.
_raise_in = ctypes.pythonapi.PyThreadState_SetAsyncExc
_raise_in.argtypes = (ctypes.c_ulong, ctypes.py_object)
_raise_in.restype = ctypes.c_int


class InterruptThread:
    """A block in which JobTimeout is raised in this thread at the deadline.

    The exception may come at any line, those of this class among them, but only once. So what
    it leaves undone here does not matter: that was only there to prevent the exception.
    """

    def __init__(self, deadlines: Deadlines, deadline: float) -> None:
        self.deadline = deadline
        self._deadlines, self._thread = deadlines, threading.get_ident()
        # Acquired for good by the first of the two, the strike or the end of the block. Locks
        # that are never released can't be left locked by an exception either.
        self._turn = threading.Lock()
        self._sent = threading.Lock()
        self._sent.acquire()

    def __enter__(self) -> Self:
        self._deadlines.add(self)
        return self

    def __exit__(self, *_: object) -> None:
        self._deadlines.discard(self)
        if not self._turn.acquire(blocking=False):
            self._sent.acquire()
            self._have_it_here()

    def strike(self) -> None:
        """Raise JobTimeout, unless the block has ended. For another thread."""
        if self._turn.acquire(blocking=False):
            _raise_in(self._thread, JobTimeout)
            self._sent.release()

    def _have_it_here(self) -> None:
        """See to it that the exception does not come after the block.

        It was raised in the task, or it is still to come: there is no way to tell. Raised once
        more, it replaces the one that is still to come. To clear it instead makes Python 3.11
        and 3.12 look for it at every call for ever after, at half their speed [tried].
        """
        with contextlib.suppress(JobTimeout):
            _raise_in(self._thread, JobTimeout)
            _loop()


def _loop() -> None:
    """Run Python code until the exception comes.

    In a function of its own: Python 3.12 and 3.13 leave the jump at a loop's end out of the
    `with` or `try` around it, so that an exception right there would pass them by [tried].
    """
    while True:
        pass


class CancelCoroutine:
    """A block in which this asyncio task is cancelled at the deadline."""

    def __init__(self, deadlines: Deadlines, deadline: float) -> None:
        self.deadline = deadline
        self._deadlines = deadlines
        self._loop, self._task = asyncio.get_running_loop(), asyncio.current_task()
        self._is_over = False

    def __enter__(self) -> Self:
        self._deadlines.add(self)
        return self

    def __exit__(self, *_: object) -> None:
        self._deadlines.discard(self)
        self._is_over = True

    def strike(self) -> None:
        """Cancel the task, unless the block has ended. For another thread.

        The event loop's thread looks whether it has, so there is no race.
        """
        with contextlib.suppress(RuntimeError):  # the loop has been closed meanwhile
            self._loop.call_soon_threadsafe(self._cancel)

    def _cancel(self) -> None:
        if not self._is_over and self._task is not None:
            self._task.cancel("The run took longer than its timeout.")


class RunTimeLimit:
    """The time limit of one run, from `start()` to `end()`; `seconds`: None for no limit.

    In between, the call of the task is put into the block of `in_thread()` or `in_coroutine()`,
    and `stop()` follows it.
    Without `deadlines` nothing interrupts the task: it has to look at the deadline itself.
    `started(deadline)` and `ended()` are called at start and end if there is a limit.
    """

    def __init__(
        self,
        seconds: float | None,
        deadlines: Deadlines | None = None,
        started: Callable[[float], None] | None = None,
        ended: Callable[[], None] | None = None,
    ) -> None:
        self._seconds, self._deadlines = seconds, deadlines
        self._started, self._ended = started, ended
        # By `clock.now()`; None without a limit, and before the start.
        self.deadline: float | None = None
        # Whether the task took too long; known once it has stopped.
        self.is_exceeded = False

    def start(self) -> None:
        """Set the deadline."""
        if self._seconds is None:
            return
        self.deadline = clock.now() + self._seconds
        if self._started is not None:
            self._started(self.deadline)

    def in_thread(self) -> AbstractContextManager[object]:
        """Return the block in which this thread gets JobTimeout at the deadline."""
        if self._deadlines is None or self.deadline is None:
            return nullcontext()
        return InterruptThread(self._deadlines, self.deadline)

    def in_coroutine(self) -> AbstractContextManager[object]:
        """Return the block in which this asyncio task is cancelled at the deadline."""
        if self._deadlines is None or self.deadline is None:
            return nullcontext()
        return CancelCoroutine(self._deadlines, self.deadline)

    def stop(self) -> None:
        """Note that the task has returned or raised, and whether it took too long."""
        if self.deadline is not None:
            self.is_exceeded = clock.now() >= self.deadline

    def end(self) -> None:
        """Tell that the run has ended, its steps too."""
        if self.deadline is not None and self._ended is not None:
            self._ended()


#: Shared by all runs without a time limit: nothing about it ever changes.
NO_TIME_LIMIT = RunTimeLimit(None)
