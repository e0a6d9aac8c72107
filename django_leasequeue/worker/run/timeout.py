"""Enforce the time limit of a run.

At the deadline the task is interrupted (interrupts.py) and its statements are cancelled
(statement_cancel.py). If it is still running after the grace period, both are repeated.
child/timeout_policy.py decides what a timeout means for the process.
"""

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol

from django_leasequeue import clock
from django_leasequeue.worker.run.interrupts import (
    CoroutineInterrupter,
    ThreadInterrupter,
)
from django_leasequeue.worker.run.statement_cancel import StatementCanceller
from django_leasequeue.worker.sleeping import Wakeup

# Seconds after the deadline during which a task can clean up without being interrupted again.
TIMEOUT_GRACE_SECONDS = 5.0
# Seconds between two checks of a run that is past its deadline.
_POLL_INTERVAL = 0.05
# Wake up at least this often, because a sleep pauses while the machine is suspended but
# deadlines don't.
_MAX_SLEEP_SECONDS = 5.0
_NULL_CONTEXT = nullcontext()


class Timer(Protocol):
    """An object whose check() method a DeadlineThread calls at a scheduled time."""

    def check(self) -> float | None:
        """Do any due work, and return the time of the next check or None. Must not
        block or raise.
        """


class DeadlineThread:
    """A thread that calls the `check()` method of each timer when it is due.

    It uses no locks, since JobTimeout may interrupt a thread that adds a timer at any
    line.
    """

    def __init__(self) -> None:
        # The due time of each timer. No lock is needed, since single dict operations are atomic.
        self._timers: dict[Timer, float] = {}
        self._wakeup = Wakeup()
        self._wakes_at = 0.0
        self._is_closed = False
        self._thread = threading.Thread(
            target=self._run_timers, name="leasequeue-deadlines", daemon=True
        )
        self._thread.start()

    def add(self, timer: Timer, due_at: float) -> None:
        """Schedule the timer's next check for the `clock.now()` time `due_at`."""
        self._timers[timer] = due_at
        if due_at < self._wakes_at:
            self._wakeup.wake()

    def discard(self, timer: Timer) -> None:
        """Remove a timer. If its check is in progress, one more check may follow."""
        self._timers.pop(timer, None)

    def close(self) -> None:
        """Stop the thread and wait for it to exit."""
        self._is_closed = True
        self._wakeup.wake()
        self._thread.join()

    def _run_timers(self) -> None:
        while not self._is_closed:
            # From here on add() wakes this thread, so no timer is missed.
            self._wakes_at = float("inf")
            now = clock.now()
            for timer, due_at in self._timers.copy().items():
                if due_at <= now:
                    self._timers.pop(timer, None)
                    if (next_check_at := timer.check()) is not None:
                        # setdefault() keeps the due time of a concurrent add().
                        self._timers.setdefault(timer, next_check_at)
            self._wakes_at = min(
                [now + _MAX_SLEEP_SECONDS, *self._timers.copy().values()]
            )
            self._wakeup.sleep(self._wakes_at - clock.now())


class RunTimeLimit:
    """The time limit of one run, active from `start()` to `end()`.

    In between, the task is called through `call()` or awaited inside `in_coroutine()`,
    followed by `stop()`. `seconds` is None for no limit. Without `deadlines`, nothing
    interrupts the task, so it has to check the deadline itself.
    """

    def __init__(
        self, seconds: float | None, deadlines: DeadlineThread | None = None
    ) -> None:
        self._seconds = seconds
        self._deadlines = None if seconds is None else deadlines
        # A `clock.now()` time. None before start(), or if there is no limit.
        self.deadline: float | None = None
        # Whether the task exceeded the limit. Set by stop().
        self.is_exceeded = False
        self._interrupter: ThreadInterrupter | CoroutineInterrupter | None = None
        self._statements = StatementCanceller(self._session_opened)
        self._has_cancelled = self._has_ended = False

    @property
    def was_interrupted(self) -> bool:
        """Whether the task was interrupted, which may have broken its connections."""
        return self._interrupter is not None and self._interrupter.has_interrupted

    def start(self) -> None:
        """Start the time limit by computing and scheduling the deadline."""
        if self._seconds is None:
            return
        self.deadline = clock.now() + self._seconds
        if self._deadlines is not None:
            self._deadlines.add(self, self.deadline)

    def track_connections(self) -> AbstractContextManager[None]:
        """Return a context manager that cancels this thread's statements at the deadline."""
        return _NULL_CONTEXT if self._deadlines is None else self._statements.track()

    def call(self, function: Callable[[], Any]) -> Any:
        """Call `function` and return its result, raising JobTimeout in it at the deadline."""
        if self._deadlines is None:
            return function()
        interrupter = self._interrupter = ThreadInterrupter(self._thread_interrupted)
        return interrupter.call(function)

    def in_coroutine(self) -> AbstractContextManager[object]:
        """Return a context manager that cancels the current asyncio task at the deadline."""
        if self._deadlines is None:
            return _NULL_CONTEXT
        interrupter = self._interrupter = CoroutineInterrupter()
        return interrupter

    def stop(self) -> None:
        """Record that the task has returned or raised, and whether it took too long."""
        if self.deadline is not None:
            if self._interrupter is not None:
                self._interrupter.close()
            self.is_exceeded = clock.now() >= self.deadline

    def end(self) -> None:
        """Record that the run has ended. Further calls do nothing."""
        if self._deadlines is None or self.deadline is None or self._has_ended:
            return
        self._has_ended = True
        self._deadlines.discard(self)
        if clock.now() >= self.deadline and not self._has_cancelled:
            # Cancel any statements of steps in other threads, which may outlast the run.
            self._statements.cancel()
        self._run_ended()

    def check(self) -> float | None:
        """Interrupt the task if necessary, and return the time of the next check. See Timer."""
        if self._has_ended or self.deadline is None:
            return None
        now, interrupter = clock.now(), self._interrupter
        if now < self.deadline:
            return self.deadline
        if self._statements.is_interrupt_delayed:
            return now + _POLL_INTERVAL
        if interrupter is not None and interrupter.is_due(
            now >= self.deadline + TIMEOUT_GRACE_SECONDS
        ):
            self._statements.cancel(interrupter.interrupt)
        elif not self._has_cancelled:
            self._statements.cancel()
        self._has_cancelled = True
        return now + _POLL_INTERVAL

    # Hooks for subclasses.

    def _session_opened(self) -> None:
        """Called when the run opens a database session. JobTimeout may interrupt this
        at any line.
        """

    def _thread_interrupted(self) -> None:
        """Called just before JobTimeout is raised in the task's thread. Must not block."""

    def _run_ended(self) -> None:
        """Called once when the run has ended."""


#: The shared, never modified limit of all runs that have no timeout.
NO_TIME_LIMIT = RunTimeLimit(None)
