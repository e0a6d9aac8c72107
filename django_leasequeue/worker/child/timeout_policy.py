"""Decides what a timeout means for the process that runs the job.

An exception raised at an arbitrary line can leave locks held and shared state half updated. So a
child in which a thread was interrupted retires: it claims no more, finishes its other jobs and is
replaced.

The supervisor kills a child whose run is still going GRACE seconds after its deadline. The child
postpones that kill, a few seconds at a time, to interrupt the task again and to let other jobs
finish. A child whose interpreter is held can't do so, and is killed on time.
"""

import threading

from django_leasequeue import clock
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.worker.child.runs import HeldRuns
from django_leasequeue.worker.log import log_about, logger
from django_leasequeue.worker.messages import SupervisorLink, UpdateRun
from django_leasequeue.worker.run.interrupts import CoroutineInterrupter
from django_leasequeue.worker.run.timeout import (
    GRACE,
    NO_TIME_LIMIT,
    Deadlines,
    RunTimeLimit,
)
from django_leasequeue.worker.stopping import Stop

# Seconds after the deadline from which a run counts as stuck, and its kill is postponed.
_STUCK_AFTER = 2.0
_POSTPONE_INTERVAL = 1.0
# Seconds after the deadline from which a run's statements are refused, so that none is running
# at the kill. Behind PgBouncer the supervisor couldn't cancel it.
_REFUSE_AFTER = 8.0
# Seconds for which other jobs can postpone the kill. They may be waiting for the stuck run.
MAX_POSTPONEMENT = 300.0


class TimeLimits:
    """Creates the time limits of one process's runs, and retires the process after a timeout."""

    def __init__(self, link: SupervisorLink, running: HeldRuns, stop: Stop) -> None:
        self.link, self._running, self._stop = link, running, stop
        self.deadlines = Deadlines()
        #: Whether this process starts no more jobs because of a timeout.
        self.is_retiring = False

    def limit_for(self, job: ClaimedJob, task: TaskOptions | None) -> RunTimeLimit:
        """Return the time limit for a run of the job."""
        seconds = None if task is None else task.timeout_in(job.queue, job.timeout)
        if task is None or seconds is None:
            return NO_TIME_LIMIT
        return _WorkerTimeLimit(seconds, self, job, task)

    def close(self) -> None:
        """Stop enforcing the limits."""
        self.deadlines.close()

    def retire(self, why: str) -> None:
        """Have the process replaced once its jobs have ended, if it has a supervisor."""
        if self.link.is_supervised and not self.is_retiring:
            self.is_retiring = True
            self._stop.retire(why)

    def has_other_jobs(self, *, is_loop_blocked: bool) -> bool:
        """Whether the process holds a job that can still finish."""
        stuck = [
            run
            for run in self._running.unfinished()
            if (is_loop_blocked and run.is_async) or _is_stuck(run.context.limit)
        ]
        return len(self._running) > len(stuck)


def _is_stuck(limit: RunTimeLimit) -> bool:
    return isinstance(limit, _WorkerTimeLimit) and limit.is_stuck


class _WorkerTimeLimit(RunTimeLimit):
    """A time limit that keeps the supervisor informed of its run."""

    def __init__(
        self, seconds: float, limits: TimeLimits, job: ClaimedJob, task: TaskOptions
    ) -> None:
        super().__init__(seconds, limits.deadlines)
        self._limits, self._job, self._task = limits, job, task
        # None before the start, after the end, and without a supervisor.
        self._update: UpdateRun | None = None
        # An update sent after the end would have the child killed for a finished run.
        self._update_lock = threading.Lock()
        self._postponed = self._postpone_at = 0.0
        self._reported_sessions: list[tuple[str, int]] = []

    @property
    def is_stuck(self) -> bool:
        """Whether the run has kept going well past its deadline."""
        if self.deadline is None or self._has_ended:
            return False
        return clock.now() >= self.deadline + _STUCK_AFTER

    def start(self) -> None:
        super().start()
        assert self.deadline is not None
        self._update = self._limits.link.began(self._job, self._task, self.deadline)
        self._report(self._postponed)

    def check(self) -> float | None:
        again_at = super().check()
        if self._update is not None:
            self._report(self._handle_stuck() if self.is_stuck else self._postponed)
        return again_at

    def _handle_stuck(self) -> float:
        """Prepare the process for the kill; return the seconds by which to postpone it."""
        assert self.deadline is not None
        overdue = clock.now() - self.deadline
        if overdue >= GRACE:
            self._limits.retire(f"job {self._job.id} did not stop at its timeout")
        if overdue >= _REFUSE_AFTER:
            self._statements.refuse_statements()
        if overdue < self._postpone_at:
            return self._postponed
        self._postpone_at = overdue + _POSTPONE_INTERVAL
        is_blocked = self._interrupter is not None and self._interrupter.is_pending
        # A task that runs Python code gets a second grace period, in which it is interrupted again.
        postponed = self._postponed if is_blocked else max(self._postponed, GRACE)
        # The locks of an open transaction would block jobs in every process.
        if overdue > MAX_POSTPONEMENT or self._statements.has_transaction:
            return postponed
        is_async = isinstance(self._interrupter, CoroutineInterrupter)
        if self._limits.has_other_jobs(is_loop_blocked=is_blocked and is_async):
            return max(postponed, overdue)
        return postponed

    def _report(self, postponed: float) -> None:
        """Send the postponement and the run's sessions to the supervisor, if they have changed."""
        with self._update_lock:
            sessions = self._statements.sessions
            is_known = sessions == self._reported_sessions
            if self._update is None or (is_known and postponed == self._postponed):
                return
            self._postponed, self._reported_sessions = postponed, sessions
            self._update(postponed, sessions)

    def _session_opened(self) -> None:
        # The deadline thread reports it: an interrupt here could corrupt the pipe.
        if self._update is not None:
            self._limits.deadlines.add(self, 0.0)

    def _thread_interrupted(self) -> None:
        self._limits.retire(f"job {self._job.id} was interrupted at its timeout")

    def _run_ended(self) -> None:
        with self._update_lock:
            self._update = None
        self._limits.link.ended(self._job)
        is_thread = not self._task.is_async
        if is_thread and self.was_interrupted and not self._limits.link.is_supervised:
            text = (
                " was interrupted at its timeout, which can leave locks held. There is no "
                "supervisor to replace this process, so restart it if other jobs hang."
            )
            log_about(logger.warning, self._job, text)
