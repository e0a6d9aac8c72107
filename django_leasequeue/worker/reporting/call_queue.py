"""A bounded queue that runs function calls in a background thread, in case they hang."""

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

# New calls are dropped when this many are queued. The limit for important calls is twice as high.
MAX_QUEUED_CALLS = 10_000
# Seconds between two calls of a CallQueue's `periodic_callback`.
PERIODIC_CALLBACK_SECONDS = 1.0


class CallQueue:
    """A queue of function calls that a background thread executes in order.

    Each call runs in a copy of its caller's context and must not raise. The same thread
    calls `periodic_callback` about once a second, and once more when it exits.
    """

    def __init__(self, name: str, periodic_callback: Callable[[], None]) -> None:
        self._periodic_callback = periodic_callback
        # A call stays in the queue until it has returned.
        self._pending_calls: deque[
            tuple[Context, Callable[..., Any], tuple[Any, ...]]
        ] = deque()
        self._wakeup_signals: SimpleQueue[None] = SimpleQueue()
        # The `clock.now()` time at which the current call started, or None between calls.
        self._call_started_at: float | None = None
        self._is_closed = False
        #: The number of calls that were dropped because the queue was full.
        self.dropped_count = 0
        self._thread = threading.Thread(
            target=self._process_calls, name=name, daemon=True
        )
        self._thread.start()

    def __len__(self) -> int:
        return len(self._pending_calls)

    @property
    def current_call_seconds(self) -> float:
        """The duration of the current call so far, or 0 if no call is running."""
        began_at = self._call_started_at
        return 0.0 if began_at is None else clock.now() - began_at

    def put(
        self, function: Callable[..., Any], *args: Any, important: bool = False
    ) -> None:
        """Queue a call, or drop it if the queue is full.

        This never blocks and takes no lock, so a JobTimeout may safely interrupt it at
        any line.
        """
        if len(self._pending_calls) >= (
            2 * MAX_QUEUED_CALLS if important else MAX_QUEUED_CALLS
        ):
            self.dropped_count += 1
        else:
            self._append_call(function, args)

    def wait(self, seconds: float, max_call_seconds: float) -> bool:
        """Wait for the calls that were queued so far; return whether they have all returned.

        Gives up after `seconds`, or once a single call has taken `max_call_seconds`.
        """
        # The queue's own thread must not wait for itself. It can get here if a log
        # handler dispatches a job while the IMMEDIATE setting is on.
        if not self._pending_calls or threading.current_thread() is self._thread:
            return True
        if self.current_call_seconds >= max_call_seconds:
            return False
        done = threading.Lock()
        done.acquire()
        self._append_call(done.release, ())
        deadline = clock.now() + seconds
        while True:
            remaining = min(
                deadline - clock.now(), max_call_seconds - self.current_call_seconds
            )
            if done.acquire(timeout=max(remaining, 0)):
                return True
            if remaining <= 0:
                return False

    def format_stack(self) -> str:
        """Return the thread's current stack, as in a traceback."""
        frame = sys._current_frames().get(self._thread.ident or 0)
        return "".join(traceback.format_stack(frame)).rstrip() if frame else ""

    def close(self) -> None:
        """Stop the thread after the queued calls, and wait briefly for it to exit."""
        self._is_closed = True
        self._wakeup_signals.put(None)
        if threading.current_thread() is not self._thread:
            self._thread.join(PERIODIC_CALLBACK_SECONDS)

    def _append_call(self, function: Callable[..., Any], args: tuple[Any, ...]) -> None:
        self._pending_calls.append((copy_context(), function, args))
        if self._wakeup_signals.empty():
            self._wakeup_signals.put(None)

    def _process_calls(self) -> None:
        periodic_at = clock.now() + PERIODIC_CALLBACK_SECONDS
        while self._pending_calls or not self._is_closed:
            if self._pending_calls:
                self._call_started_at = clock.now()
                self._run_next_call()
                self._call_started_at = None
            else:
                with contextlib.suppress(Empty):
                    self._wakeup_signals.get(timeout=PERIODIC_CALLBACK_SECONDS)
            if clock.now() >= periodic_at:
                self._periodic_callback()
                periodic_at = clock.now() + PERIODIC_CALLBACK_SECONDS
        self._periodic_callback()

    def _run_next_call(self) -> None:
        context, function, args = self._pending_calls[0]
        context.run(function, *args)
        self._pending_calls.popleft()
