"""Enforces the time limit of a run.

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

# Seconds after the deadline in which a task can clean up undisturbed.
GRACE = 5.0
# Seconds between two checks of a run that is past its deadline.
_POLL_INTERVAL = 0.05
# In seconds. A sleep pauses while the machine is suspended, but deadlines don't.
_MAX_SLEEP = 5.0
_NO_BLOCK = nullcontext()


class Timer(Protocol):
    """An item of Deadlines."""

    def check(self) -> float | None:
        """Do the work that is due; return when to be called again. Must not block or raise."""


class Deadlines:
    """A thread that calls the `check()` of each timer when it is due.

    Takes no lock, since the thread that adds a timer may be interrupted at any line.
    """

    def __init__(self) -> None:
        # When each timer is due. Single operations of a dict are atomic.
        self._timers: dict[Timer, float] = {}
        self._wakeup = Wakeup()
        self._wakes_at = 0.0
        self._is_closed = False
        self._thread = threading.Thread(
            target=self._work, name="leasequeue-deadlines", daemon=True
        )
        self._thread.start()

    def add(self, timer: Timer, due_at: float) -> None:
        """Schedule the timer's next check, by `clock.now()`."""
        self._timers[timer] = due_at
        if due_at < self._wakes_at:
            self._wakeup.wake()

    def discard(self, timer: Timer) -> None:
        """Remove a timer. If its check is under way, one more may follow."""
        self._timers.pop(timer, None)

    def close(self) -> None:
        """End the thread."""
        self._is_closed = True
        self._wakeup.wake()
        self._thread.join()

    def _work(self) -> None:
        while not self._is_closed:
            # From here on add() wakes this thread, so no timer is missed.
            self._wakes_at = float("inf")
            now = clock.now()
            for timer, due_at in self._timers.copy().items():
                if due_at <= now:
                    self._timers.pop(timer, None)
                    if (again_at := timer.check()) is not None:
                        # A concurrent add() wins.
                        self._timers.setdefault(timer, again_at)
            self._wakes_at = min([now + _MAX_SLEEP, *self._timers.copy().values()])
            self._wakeup.sleep(self._wakes_at - clock.now())


class RunTimeLimit:
    """The time limit of one run, from `start()` to `end()`; `seconds`: None for no limit.

    In between, the task is called by `call()` or awaited in `in_coroutine()`, and `stop()`
    follows. Without `deadlines` nothing interrupts the task: it has to check the deadline itself.
    """

    def __init__(
        self, seconds: float | None, deadlines: Deadlines | None = None
    ) -> None:
        self._seconds = seconds
        self._deadlines = None if seconds is None else deadlines
        # By `clock.now()`; None without a limit, and before the start.
        self.deadline: float | None = None
        # Whether the task took too long; known once it has stopped.
        self.is_exceeded = False
        self._interrupter: ThreadInterrupter | CoroutineInterrupter | None = None
        self._statements = StatementCanceller(self._session_opened)
        self._has_cancelled = self._has_ended = False

    @property
    def was_interrupted(self) -> bool:
        """Whether the task was interrupted, which may have broken its connections."""
        return self._interrupter is not None and self._interrupter.has_interrupted

    def start(self) -> None:
        """Set the deadline."""
        if self._seconds is None:
            return
        self.deadline = clock.now() + self._seconds
        if self._deadlines is not None:
            self._deadlines.add(self, self.deadline)

    def track_connections(self) -> AbstractContextManager[None]:
        """Return a block in which this thread's statements are cancelled at the deadline."""
        return _NO_BLOCK if self._deadlines is None else self._statements.track()

    def call(self, function: Callable[[], Any]) -> Any:
        """Return function(), in which JobTimeout is raised at the deadline."""
        if self._deadlines is None:
            return function()
        interrupter = self._interrupter = ThreadInterrupter(self._thread_interrupted)
        return interrupter.call(function)

    def in_coroutine(self) -> AbstractContextManager[object]:
        """Return a block in which this asyncio task is cancelled at the deadline."""
        if self._deadlines is None:
            return _NO_BLOCK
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
            # Steps in other threads may outlast the run.
            self._statements.cancel()
        self._run_ended()

    def check(self) -> float | None:
        """Interrupt the task if that is due. See Timer."""
        if self._has_ended or self.deadline is None:
            return None
        now, interrupter = clock.now(), self._interrupter
        if now < self.deadline:
            return self.deadline
        if self._statements.is_interrupt_delayed:
            return now + _POLL_INTERVAL
        if interrupter is not None and interrupter.is_due(now >= self.deadline + GRACE):
            self._statements.cancel(interrupter.interrupt)
        elif not self._has_cancelled:
            self._statements.cancel()
        self._has_cancelled = True
        return now + _POLL_INTERVAL

    # Hooks for subclasses.

    def _session_opened(self) -> None:
        """Handle a new database session of the run. May be interrupted at any line."""

    def _thread_interrupted(self) -> None:
        """Handle a JobTimeout that is about to be raised. Must not block."""

    def _run_ended(self) -> None:
        """Handle the end of the run."""


#: Shared by all runs without a time limit: nothing about it ever changes.
NO_TIME_LIMIT = RunTimeLimit(None)
