"""Decide what happens to a child process when one of its jobs times out.

An exception raised at an arbitrary line can leave locks held and shared state half
updated. A child in which a thread was interrupted therefore retires: it stops claiming,
finishes its other jobs and is replaced.

The supervisor kills a child whose run is still going TIMEOUT_GRACE_SECONDS after its deadline.
The child postpones that kill, a few seconds at a time, to interrupt the task again and
to let other jobs finish. If the task never releases the GIL, the child can't postpone
it and is killed on time.
"""

import threading

from django_leasequeue import clock
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.worker.child.runs import HeldRuns
from django_leasequeue.worker.log import log_job_message, logger
from django_leasequeue.worker.messages import SupervisorLink, UpdateRun
from django_leasequeue.worker.run.interrupts import CoroutineInterrupter
from django_leasequeue.worker.run.timeout import (
    NO_TIME_LIMIT,
    TIMEOUT_GRACE_SECONDS,
    DeadlineThread,
    RunTimeLimit,
)
from django_leasequeue.worker.stopping import StopState

# Seconds after its deadline at which a run counts as stuck and the child starts
# postponing the kill.
_STUCK_AFTER_SECONDS = 2.0
_POSTPONE_INTERVAL_SECONDS = 1.0
# Seconds after its deadline at which a run's new SQL statements are rejected, so that
# none is running when the child is killed. Behind PgBouncer, the supervisor couldn't
# cancel it.
_REJECT_SQL_AFTER_SECONDS = 8.0
# Maximum seconds to postpone the kill for other jobs, which may be waiting for the stuck run.
MAX_POSTPONE_SECONDS = 300.0


class TimeoutPolicy:
    """Creates the time limits for a process's runs, and retires the process after a timeout."""

    def __init__(
        self, link: SupervisorLink, held_runs: HeldRuns, stop: StopState
    ) -> None:
        self.link, self._held_runs, self._stop = link, held_runs, stop
        self.deadlines = DeadlineThread()
        #: Whether this process has stopped starting jobs because of a timeout.
        self.is_retiring = False

    def limit_for(self, job: ClaimedJob, task: TaskOptions | None) -> RunTimeLimit:
        """Return the time limit for a run of the job."""
        seconds = None if task is None else task.get_timeout(job.queue, job.timeout)
        if task is None or seconds is None:
            return NO_TIME_LIMIT
        return _WorkerTimeLimit(seconds, self, job, task)

    def close(self) -> None:
        """Stop enforcing the limits."""
        self.deadlines.close()

    def retire(self, reason: str) -> None:
        """Have the process replaced once its jobs have ended, if it has a supervisor."""
        if self.link.is_supervised and not self.is_retiring:
            self.is_retiring = True
            self._stop.retire(reason)

    def has_other_jobs(self, *, is_loop_blocked: bool) -> bool:
        """Return whether the process holds a job that isn't stuck and can still finish."""
        stuck = [
            run
            for run in self._held_runs.unfinished()
            if (is_loop_blocked and run.is_async) or _is_stuck(run.context.limit)
        ]
        return len(self._held_runs) > len(stuck)


def _is_stuck(limit: RunTimeLimit) -> bool:
    return isinstance(limit, _WorkerTimeLimit) and limit.is_stuck


class _WorkerTimeLimit(RunTimeLimit):
    """A time limit that keeps the supervisor informed of its run."""

    def __init__(
        self, seconds: float, limits: TimeoutPolicy, job: ClaimedJob, task: TaskOptions
    ) -> None:
        super().__init__(seconds, limits.deadlines)
        self._limits, self._job, self._task = limits, job, task
        # Sends updates to the supervisor. None unless the run is in progress and supervised.
        self._send_update: UpdateRun | None = None
        # Prevents an update after the run has ended, which would get the child killed needlessly.
        self._update_lock = threading.Lock()
        self._postponed_seconds = self._postpone_at = 0.0
        self._reported_sessions: list[tuple[str, int]] = []

    @property
    def is_stuck(self) -> bool:
        """Whether the run has kept going well past its deadline."""
        if self.deadline is None or self._has_ended:
            return False
        return clock.now() >= self.deadline + _STUCK_AFTER_SECONDS

    def start(self) -> None:
        super().start()
        assert self.deadline is not None
        self._send_update = self._limits.link.began(
            self._job, self._task, self.deadline
        )
        self._report(self._postponed_seconds)

    def check(self) -> float | None:
        again_at = super().check()
        if self._send_update is not None:
            self._report(
                self._handle_stuck() if self.is_stuck else self._postponed_seconds
            )
        return again_at

    def _handle_stuck(self) -> float:
        """Prepare the process for the kill; return the seconds by which to postpone it."""
        assert self.deadline is not None
        overdue = clock.now() - self.deadline
        if overdue >= TIMEOUT_GRACE_SECONDS:
            self._limits.retire(f"job {self._job.id} did not stop at its timeout")
        if overdue >= _REJECT_SQL_AFTER_SECONDS:
            self._statements.refuse_statements()
        if overdue < self._postpone_at:
            return self._postponed_seconds
        self._postpone_at = overdue + _POSTPONE_INTERVAL_SECONDS
        is_blocked = self._interrupter is not None and self._interrupter.is_pending
        # A task that is executing Python code gets a second grace period and is interrupted again.
        postponed = (
            self._postponed_seconds
            if is_blocked
            else max(self._postponed_seconds, TIMEOUT_GRACE_SECONDS)
        )
        # Don't wait for other jobs past the limit, or while the run has an open
        # transaction, whose locks could block jobs in every process.
        if overdue > MAX_POSTPONE_SECONDS or self._statements.has_transaction:
            return postponed
        is_async = isinstance(self._interrupter, CoroutineInterrupter)
        if self._limits.has_other_jobs(is_loop_blocked=is_blocked and is_async):
            return max(postponed, overdue)
        return postponed

    def _report(self, postponed: float) -> None:
        """Send the postponement and the run's sessions to the supervisor, if they have changed."""
        with self._update_lock:
            sessions = self._statements.sessions
            is_unchanged = sessions == self._reported_sessions
            if self._send_update is None or (
                is_unchanged and postponed == self._postponed_seconds
            ):
                return
            self._postponed_seconds, self._reported_sessions = postponed, sessions
            self._send_update(postponed, sessions)

    def _session_opened(self) -> None:
        # Let the deadline thread report the session: a timeout interrupt in this thread
        # could corrupt the pipe.
        if self._send_update is not None:
            self._limits.deadlines.add(self, 0.0)

    def _thread_interrupted(self) -> None:
        self._limits.retire(f"job {self._job.id} was interrupted at its timeout")

    def _run_ended(self) -> None:
        with self._update_lock:
            self._send_update = None
        self._limits.link.ended(self._job)
        is_thread = not self._task.is_async
        if is_thread and self.was_interrupted and not self._limits.link.is_supervised:
            text = (
                " was interrupted at its timeout, which can leave locks held. There is no "
                "supervisor to replace this process, so restart it if other jobs hang."
            )
            log_job_message(logger.warning, self._job, text)
