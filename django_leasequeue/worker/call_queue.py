"""A bounded queue of calls with its own thread, for code that may block for ever."""

import contextlib
import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from queue import Empty, SimpleQueue
from typing import Any

from django_leasequeue import clock

# Waiting calls beyond which new ones are dropped. Important ones are dropped at twice as many.
MAX_CALLS = 10_000
# Seconds between two calls of `periodic`.
PERIOD = 1.0


class CallQueue:
    """Makes calls in order in one thread, each in a copy of its caller's context.

    The calls must not raise. `periodic` is called in the same thread about once a second, and
    when the thread ends.
    """

    def __init__(self, name: str, periodic: Callable[[], None]) -> None:
        self._periodic = periodic
        # A call stays here until it has returned.
        self._calls: deque[tuple[Context, Callable[..., Any], tuple[Any, ...]]] = (
            deque()
        )
        self._wakeups: SimpleQueue[None] = SimpleQueue()
        # When the current call began, by `clock.now()`; None between calls.
        self._began_at: float | None = None
        self._is_closed = False
        #: How many calls were dropped so far.
        self.dropped = 0
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)
        self._thread.start()

    def __len__(self) -> int:
        return len(self._calls)

    @property
    def busy_seconds(self) -> float:
        """How long the current call has taken so far; 0 between calls."""
        began_at = self._began_at
        return 0.0 if began_at is None else clock.now() - began_at

    def put(
        self, function: Callable[..., Any], *args: Any, important: bool = False
    ) -> None:
        """Queue a call, or drop it if the queue is full.

        Never waits and takes no lock, so a time limit may interrupt the caller at any line.
        """
        if len(self._calls) >= (2 * MAX_CALLS if important else MAX_CALLS):
            self.dropped += 1
        else:
            self._append(function, args)

    def wait(self, seconds: float, max_call_seconds: float) -> bool:
        """Wait for the calls that were queued so far; return whether they have all returned.

        Gives up after `seconds`, or once a single call has taken `max_call_seconds`.
        """
        # A handler may run a job, with IMMEDIATE, and must not wait for itself.
        if not self._calls or threading.current_thread() is self._thread:
            return True
        if self.busy_seconds >= max_call_seconds:
            return False
        done = threading.Lock()
        done.acquire()
        self._append(done.release, ())
        deadline = clock.now() + seconds
        while True:
            left = min(deadline - clock.now(), max_call_seconds - self.busy_seconds)
            if done.acquire(timeout=max(left, 0)):
                return True
            if left <= 0:
                return False

    def format_stack(self) -> str:
        """Return the thread's current stack, as in a traceback."""
        frame = sys._current_frames().get(self._thread.ident or 0)
        return "".join(traceback.format_stack(frame)).rstrip() if frame else ""

    def close(self) -> None:
        """End the thread after the queued calls, and wait a moment for that."""
        self._is_closed = True
        self._wakeups.put(None)
        if threading.current_thread() is not self._thread:
            self._thread.join(PERIOD)

    def _append(self, function: Callable[..., Any], args: tuple[Any, ...]) -> None:
        self._calls.append((copy_context(), function, args))
        if self._wakeups.empty():
            self._wakeups.put(None)

    def _work(self) -> None:
        periodic_at = clock.now() + PERIOD
        while self._calls or not self._is_closed:
            if self._calls:
                self._began_at = clock.now()
                self._call_next()
                self._began_at = None
            else:
                with contextlib.suppress(Empty):
                    self._wakeups.get(timeout=PERIOD)
            if clock.now() >= periodic_at:
                self._periodic()
                periodic_at = clock.now() + PERIOD
        self._periodic()

    def _call_next(self) -> None:
        context, function, args = self._calls[0]
        context.run(function, *args)
        self._calls.popleft()
