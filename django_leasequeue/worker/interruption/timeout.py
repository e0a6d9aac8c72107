"""Enforce the time limit of a run.

At the deadline the task is interrupted (interrupts.py) and its statements are cancelled
(connections/statement_cancel.py). If it is still running after the grace period, both
are repeated. execution/timeout_policy.py decides what a timeout means for the process.
"""

import asyncio
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol

from django_leasequeue import clock
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.logs import current_job
from django_leasequeue.tasks.tracebacks import FrameLocation
from django_leasequeue.worker.connections.statement_cancel import StatementCanceller
from django_leasequeue.worker.interruption.interrupts import (
    CoroutineInterrupter,
    ThreadInterrupter,
)
from django_leasequeue.worker.interruption.programs import (
    end_programs,
    has_running_programs,
    start_ending_programs,
)
from django_leasequeue.worker.sleeping import Wakeup

# Seconds after the deadline during which a task can clean up without being interrupted again.
TIMEOUT_GRACE_SECONDS = 5.0
# Seconds after the deadline at which the programs of a task that is blocked are ended.
_BLOCKED_GRACE_SECONDS = 1.0
# Seconds between two checks of a run that is past its deadline.
_OVERDUE_POLL_SECONDS = 0.05
# The thread that enforces deadlines sleeps for at most this long. If the machine is
# suspended, a sleep is paused but deadlines are not, so a long sleep could end far too
# late.
_MAX_SLEEP_SECONDS = 5.0
_NULL_CONTEXT = nullcontext()


class Timer(Protocol):
    """An object whose check() method a DeadlineThread calls at a scheduled time."""

    def check(self) -> float | None:
        """Do any work that is due. Return the time of the next check, or None for no more checks.

        This must not block or raise.
        """


class DeadlineThread:
    """A thread that calls the `check()` method of each timer when it is due.

    It uses no locks: a task's thread may be interrupted by JobTimeout while it adds a
    timer, which could leave a lock held.
    """

    def __init__(self) -> None:
        # The due time of each timer. No lock is needed, since single dict operations are atomic.
        self._due_times_by_timer: dict[Timer, float] = {}
        self._wakeup = Wakeup()
        self._next_wakeup_at = 0.0
        self._is_closed = False
        self._thread = threading.Thread(
            target=self._run_timers, name="leasequeue-deadlines", daemon=True
        )
        self._thread.start()

    def add(self, timer: Timer, due_at: float) -> None:
        """Schedule the timer's next check for the `clock.now()` time `due_at`."""
        self._due_times_by_timer[timer] = due_at
        if due_at < self._next_wakeup_at:
            self._wakeup.wake()

    def discard(self, timer: Timer) -> None:
        """Remove a timer. If its check is in progress, one more check may follow."""
        self._due_times_by_timer.pop(timer, None)

    def close(self) -> None:
        """Stop the thread and wait for it to exit."""
        self._is_closed = True
        self._wakeup.wake()
        self._thread.join()

    def _run_timers(self) -> None:
        while not self._is_closed:
            # Another thread may add a timer during the scan below. add() only wakes
            # this thread if the timer is due before the next wakeup, so set that to
            # infinity to make sure that the timer is not missed.
            self._next_wakeup_at = float("inf")
            now = clock.now()
            for timer, due_at in self._due_times_by_timer.copy().items():
                if due_at <= now:
                    self._due_times_by_timer.pop(timer, None)
                    if (next_check_at := timer.check()) is not None:
                        # If another thread has rescheduled this timer in the meantime,
                        # keep its due time.
                        self._due_times_by_timer.setdefault(timer, next_check_at)
            self._next_wakeup_at = min(
                [now + _MAX_SLEEP_SECONDS, *self._due_times_by_timer.copy().values()]
            )
            self._wakeup.sleep(self._next_wakeup_at - clock.now())


class RunTimeLimit:
    """Enforces the timeout of one run of a task.

    Use it in this order:

    - Call `start()`.
    - Call the task through `call_with_timeout()`, or await it inside
      `cancel_coroutine_at_deadline()`.
    - Call `record_task_end()` as soon as the task returns or raises.
    - Call `end()` after the run's cleanup.

    `seconds` is the timeout, or None for no limit. `deadlines` is the thread that
    interrupts the task. Without that thread, the task has to check the deadline itself.
    """

    def __init__(
        self, seconds: float | None, deadlines: DeadlineThread | None = None
    ) -> None:
        self._timeout_seconds = seconds
        self._deadline_thread = None if seconds is None else deadlines
        # The `clock.now()` time at which the run times out. None before start(), or if
        # there is no limit.
        self.deadline: float | None = None
        # Whether the task exceeded the limit. Set by record_task_end().
        self.is_exceeded = False
        # Where the task was at the deadline. None before then, and empty if unknown.
        self.stack_at_deadline: Sequence[FrameLocation] | None = None
        self._interrupter: ThreadInterrupter | CoroutineInterrupter | None = None
        self._can_cancel_statements = deadlines is not None
        # Without a timeout, avoid the reference cycle, which is slow to garbage collect.
        self._statement_canceller = (
            StatementCanceller()
            if seconds is None
            else StatementCanceller(self._on_database_session_opened)
        )
        self._statement_canceller.is_passive = seconds is None
        self._has_cancelled_statements = self._has_run_ended = False
        # The run's job, until check() has ended its programs.
        self._program_owner: ClaimedJob | None = None

    @property
    def was_interrupted(self) -> bool:
        """Whether the task was interrupted, which may have broken its connections."""
        return self._interrupter is not None and self._interrupter.has_interrupted

    @property
    def statement_canceller(self) -> StatementCanceller | None:
        """The object that cancels the run's statements, if anything may ask for that."""
        return self._statement_canceller if self._can_cancel_statements else None

    def start(self) -> None:
        """Start the time limit by computing and scheduling the deadline."""
        if self._timeout_seconds is None:
            return
        self.deadline = clock.now() + self._timeout_seconds
        self._program_owner = current_job.get()
        if self._deadline_thread is not None:
            self._deadline_thread.add(self, self.deadline)

    def track_connections(self) -> AbstractContextManager[None]:
        """Return a context manager in which this thread's statements can be cancelled."""
        canceller = self.statement_canceller
        return canceller.track_connections() if canceller else _NULL_CONTEXT

    def call_with_timeout(self, function: Callable[[], Any]) -> Any:
        """Call `function` and return its result, raising JobTimeout in it at the deadline."""
        if self._deadline_thread is None:
            return function()
        interrupter = self._interrupter = ThreadInterrupter(self._on_thread_interrupt)
        return interrupter.call(function)

    def set_exception_class(self, exception_class: type[BaseException]) -> None:
        """Make the current call_with_timeout() raise this class instead of JobTimeout."""
        if isinstance(self._interrupter, ThreadInterrupter):
            self._interrupter.timeout_class = exception_class

    def cancel_coroutine_at_deadline(self) -> AbstractContextManager[object]:
        """Return a context manager that cancels the current asyncio task at the deadline."""
        if self._deadline_thread is None:
            return _NULL_CONTEXT
        interrupter = self._interrupter = CoroutineInterrupter()
        return interrupter

    def record_task_end(self) -> None:
        """Record that the task has returned or raised, and whether it took too long."""
        if self.deadline is not None:
            if self._interrupter is not None:
                self._interrupter.close()
            self.is_exceeded = clock.now() >= self.deadline

    def end(self) -> None:
        """Record that the run has ended. Further calls do nothing."""
        if (
            self._deadline_thread is None
            or self.deadline is None
            or self._has_run_ended
        ):
            return
        self._has_run_ended = True
        self._deadline_thread.discard(self)
        if clock.now() >= self.deadline and not self._has_cancelled_statements:
            # The task may have left `context.step()` calls running in other threads.
            # Cancel their SQL statements too.
            self._statement_canceller.cancel()
        self._on_run_ended()

    def check(self) -> float | None:
        """Interrupt the task if it is past its deadline. Return when to check again, or None."""
        if self._has_run_ended or self.deadline is None:
            return None
        now, interrupter = clock.now(), self._interrupter
        if now < self.deadline:
            return self.deadline
        if self.stack_at_deadline is None:
            # Read the stack before the interrupt, which the task may catch or never get.
            self.stack_at_deadline = () if self.is_exceeded else self._read_task_stack()
        if self._statement_canceller.is_interrupt_delayed:
            return now + _OVERDUE_POLL_SECONDS
        if isinstance(interrupter, ThreadInterrupter):
            interrupter.wake_if_blocked()
        if interrupter is not None and interrupter.should_interrupt(
            now >= self.deadline + TIMEOUT_GRACE_SECONDS
        ):
            self._statement_canceller.cancel(interrupter.interrupt)
        elif not self._has_cancelled_statements:
            self._statement_canceller.cancel()
        self._has_cancelled_statements = True
        # The task may be waiting for a program. One that has received the interrupt keeps
        # its programs for longer, since its cleanup may need them.
        is_blocked = interrupter is not None and interrupter.is_interrupt_pending
        grace = _BLOCKED_GRACE_SECONDS if is_blocked else TIMEOUT_GRACE_SECONDS
        job = self._program_owner
        if job is not None and job.has_programs and now >= self.deadline + grace:
            self._program_owner = None
            start_ending_programs([(job.token, job.id)], spare_cleanup=True)
        return now + _OVERDUE_POLL_SECONDS

    async def aend_programs(self, job: ClaimedJob) -> None:
        """End the programs of an `async def` task that was cut short."""
        if has_running_programs(job):
            # Have the process replaced, since a global may refer to one of the programs.
            self._on_thread_interrupt()
            await asyncio.to_thread(end_programs, job)

    # Hooks for subclasses.

    def _read_task_stack(self) -> Sequence[FrameLocation]:
        """Return where the task is now, or () if unknown. Must not block or raise."""
        return ()

    def _on_database_session_opened(self) -> None:
        """Called when the run opens a database session.

        This runs in the task's thread, so JobTimeout may interrupt it at any line.
        """

    def _on_thread_interrupt(self) -> None:
        """Called just before JobTimeout is raised in the task's thread. Must not block."""

    def _on_run_ended(self) -> None:
        """Called once when the run has ended."""


#: The time limit object that runs with no timeout and no supervisor share. It is never modified.
NO_TIME_LIMIT = RunTimeLimit(None)
