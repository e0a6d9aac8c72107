"""Decide what happens to a child process when one of its jobs times out.

A timeout interrupts the task's thread by raising an exception in it. That can happen at
any line, and may leave locks held or shared state half updated. The child therefore
stops claiming jobs, finishes the ones it has, and is replaced. The same applies after
`context.interrupt()`.

If the task is still running TIMEOUT_GRACE_SECONDS after its timeout, the supervisor
kills the child. The child can ask to delay that, a few seconds at a time, so that it
can interrupt the task again and let its other jobs finish. If the task never releases
the GIL, the child can't ask and is killed on time.
"""

import threading
from collections.abc import Sequence

from django_leasequeue import clock
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.tasks.tracebacks import FrameLocation
from django_leasequeue.worker.connections.cancel_requests import Session
from django_leasequeue.worker.interruption.interrupts import CoroutineInterrupter
from django_leasequeue.worker.interruption.timeout import (
    NO_TIME_LIMIT,
    TIMEOUT_GRACE_SECONDS,
    DeadlineThread,
    RunTimeLimit,
)
from django_leasequeue.worker.messages import RunUpdateCallback, SupervisorLink
from django_leasequeue.worker.reporting.log import log_job_message, logger
from django_leasequeue.worker.run.log_capture import get_log_snapshot
from django_leasequeue.worker.run.runs import HeldRuns
from django_leasequeue.worker.stopping import StopState
from django_leasequeue.worker.tracking.stacks import get_task_stack

# A run counts as stuck if it is still going this many seconds after its timeout. The
# child process then starts asking the supervisor to delay killing it.
_STUCK_AFTER_TIMEOUT_SECONDS = 2.0
_KILL_DELAY_UPDATE_SECONDS = 1.0
# If a task is still running this many seconds after its timeout, reject any new SQL
# statements from it. Its process is about to be killed, and a statement in progress
# would keep running on the server. The supervisor can't cancel it if the connection
# goes through PgBouncer.
_REJECT_SQL_AFTER_SECONDS = 8.0
# Maximum seconds to delay killing a process with a stuck run so that its other jobs can
# finish. A limit is needed because those jobs may be waiting for the stuck run.
MAX_KILL_DELAY_SECONDS = 300.0
# The minimum interval between two reports of overdue runs. They are large, and must not
# fill the pipe to the supervisor when many jobs time out at once.
_OVERDUE_REPORT_INTERVAL_SECONDS = 0.05
# The number of innermost frames that such a report contains.
_MAX_REPORTED_FRAMES = 100


class TimeoutPolicy:
    """Creates the time limit for each run, and has the process replaced after a timeout."""

    def __init__(
        self, link: SupervisorLink, held_runs: HeldRuns, stop: StopState
    ) -> None:
        self.supervisor_link, self._held_runs, self._stop_state = link, held_runs, stop
        self.deadline_thread = DeadlineThread()
        #: Whether this process has stopped starting jobs because of a timeout.
        self.is_replacing_process = False
        self._next_overdue_report_at = 0.0

    def create_time_limit(
        self, job: ClaimedJob, task: TaskOptions | None
    ) -> RunTimeLimit:
        """Return the time limit for a run of the job."""
        seconds = None if task is None else task.get_timeout(job.queue, job.timeout)
        if task is None or seconds is None:
            if self.supervisor_link.is_supervised:
                # A termination has to find the run's statements.
                return RunTimeLimit(None, self.deadline_thread)
            return NO_TIME_LIMIT
        return _SupervisedTimeLimit(seconds, self, job, task)

    def close(self) -> None:
        """Stop enforcing the limits."""
        self.deadline_thread.close()

    def request_process_replacement(self, reason: str) -> None:
        """Have the process replaced once its jobs have ended, if it has a supervisor."""
        if self.supervisor_link.is_supervised and not self.is_replacing_process:
            self.is_replacing_process = True
            self._stop_state.retire(reason)

    def handle_interrupt(self, job: ClaimedJob) -> None:
        """Have the process replaced because `context.interrupt()` is interrupting the job."""
        self.request_process_replacement(f"job {job.id} was interrupted")
        if not self.supervisor_link.is_supervised:
            _warn_process_not_replaced(job, "by context.interrupt()")

    def report_overdue_run(
        self, job: ClaimedJob, stack: Sequence[FrameLocation]
    ) -> bool:
        """Send a run's stack and log to the supervisor, in case this process gets killed.

        Return False if the call must be repeated later.
        """
        if (now := clock.now()) < self._next_overdue_report_at:
            return False
        self._next_overdue_report_at = now + _OVERDUE_REPORT_INTERVAL_SECONDS
        self.supervisor_link.report_timed_task_overdue(
            job, stack[-_MAX_REPORTED_FRAMES:], get_log_snapshot(job)
        )
        return True

    def has_jobs_that_can_finish(self, *, is_loop_blocked: bool) -> bool:
        """Return whether the process holds a job that isn't stuck and can still finish."""
        stuck = [
            run
            for run in self._held_runs.get_unfinished_runs()
            if (is_loop_blocked and run.is_async)
            or _is_stuck_past_timeout(run.context.limit)
        ]
        return len(self._held_runs) > len(stuck)


def _is_stuck_past_timeout(limit: RunTimeLimit) -> bool:
    return isinstance(limit, _SupervisedTimeLimit) and limit.is_stuck


class _SupervisedTimeLimit(RunTimeLimit):
    """A time limit for one run, backed up by the supervisor.

    The supervisor is told the deadline, and kills this process if the task doesn't
    stop.
    """

    def __init__(
        self,
        seconds: float,
        timeout_policy: TimeoutPolicy,
        job: ClaimedJob,
        task: TaskOptions,
    ) -> None:
        super().__init__(seconds, timeout_policy.deadline_thread)
        self._timeout_policy, self._job, self._task = timeout_policy, job, task
        # Sends updates to the supervisor. None unless the run is in progress and supervised.
        self._send_update_to_supervisor: RunUpdateCallback | None = None
        # This lock prevents sending an update after the run has ended. The supervisor
        # would take the run for unfinished and kill this process.
        self._supervisor_update_lock = threading.Lock()
        self._kill_delay_seconds = self._next_kill_delay_update_seconds = 0.0
        self._reported_database_sessions: list[Session] = []
        self._has_reported_overdue = False

    @property
    def is_stuck(self) -> bool:
        """Whether the run has kept going well past its deadline."""
        if self.deadline is None or self._has_run_ended:
            return False
        return clock.now() >= self.deadline + _STUCK_AFTER_TIMEOUT_SECONDS

    def start(self) -> None:
        super().start()
        assert self.deadline is not None
        self._send_update_to_supervisor = (
            self._timeout_policy.supervisor_link.report_timed_task_started(
                self._job, self._task, self.deadline
            )
        )
        self._update_supervisor(self._kill_delay_seconds)

    def check(self) -> float | None:
        again_at = super().check()
        if self._send_update_to_supervisor is not None:
            self._update_supervisor(
                self._handle_stuck_run() if self.is_stuck else self._kill_delay_seconds
            )
            if self.stack_at_deadline is not None and not self._has_reported_overdue:
                self._has_reported_overdue = self._timeout_policy.report_overdue_run(
                    self._job, self.stack_at_deadline
                )
        return again_at

    def _read_task_stack(self) -> Sequence[FrameLocation]:
        if isinstance(interrupter := self._interrupter, CoroutineInterrupter):
            return get_task_stack(self._job, interrupter.asyncio_task)
        return get_task_stack(self._job)

    def _handle_stuck_run(self) -> float:
        """Prepare for this process to be killed because the run ignores its timeout.

        Return the number of seconds by which the supervisor should delay the kill.
        """
        assert self.deadline is not None
        overdue = clock.now() - self.deadline
        if overdue >= TIMEOUT_GRACE_SECONDS:
            self._timeout_policy.request_process_replacement(
                f"job {self._job.id} did not stop at its timeout"
            )
        if overdue >= _REJECT_SQL_AFTER_SECONDS:
            self._statement_canceller.reject_new_statements()
        if overdue < self._next_kill_delay_update_seconds:
            return self._kill_delay_seconds
        self._next_kill_delay_update_seconds = overdue + _KILL_DELAY_UPDATE_SECONDS
        is_blocked = (
            self._interrupter is not None and self._interrupter.is_interrupt_pending
        )
        # If the task is executing Python code, another interrupt may still stop it, so
        # delay the kill by a second grace period. That is pointless if it is blocked
        # and hasn't even received the last interrupt.
        postponed = (
            self._kill_delay_seconds
            if is_blocked
            else max(self._kill_delay_seconds, TIMEOUT_GRACE_SECONDS)
        )
        # Normally the kill is delayed further so that this process's other jobs can
        # finish. Don't do that once the maximum delay is reached, or if the stuck task
        # has an open transaction, whose locks could block jobs in every process.
        if (
            overdue > MAX_KILL_DELAY_SECONDS
            or self._statement_canceller.has_open_transaction
        ):
            return postponed
        is_async = isinstance(self._interrupter, CoroutineInterrupter)
        if self._timeout_policy.has_jobs_that_can_finish(
            is_loop_blocked=is_blocked and is_async
        ):
            return max(postponed, overdue)
        return postponed

    def _update_supervisor(self, kill_delay_seconds: float) -> None:
        """Tell the supervisor how long to delay killing this process, and the run's sessions.

        The supervisor needs the ids of the database sessions to cancel their queries
        after a kill. Nothing is sent if neither value has changed.
        """
        with self._supervisor_update_lock:
            sessions = self._statement_canceller.database_sessions
            is_unchanged = sessions == self._reported_database_sessions
            if self._send_update_to_supervisor is None or (
                is_unchanged and kill_delay_seconds == self._kill_delay_seconds
            ):
                return
            self._kill_delay_seconds = kill_delay_seconds
            self._reported_database_sessions = sessions
            self._send_update_to_supervisor(kill_delay_seconds, sessions)

    def _on_database_session_opened(self) -> None:
        # The supervisor must be told about the new database session, but not from the
        # task's thread: the timeout could interrupt it halfway through the message.
        # Have the thread that enforces deadlines send it.
        if self._send_update_to_supervisor is not None:
            self._timeout_policy.deadline_thread.add(self, 0.0)

    def _on_thread_interrupt(self) -> None:
        self._timeout_policy.request_process_replacement(
            f"job {self._job.id} was interrupted at its timeout"
        )

    def _on_run_ended(self) -> None:
        with self._supervisor_update_lock:
            self._send_update_to_supervisor = None
        self._timeout_policy.supervisor_link.report_timed_task_ended(self._job)
        is_thread = not self._task.is_async
        if (
            is_thread
            and self.was_interrupted
            and not self._timeout_policy.supervisor_link.is_supervised
        ):
            _warn_process_not_replaced(self._job, "at its timeout")


def _warn_process_not_replaced(job: ClaimedJob, cause: str) -> None:
    text = (
        f" was interrupted {cause}, which can leave locks held. There is no "
        "supervisor to replace this process, so restart it if other jobs hang."
    )
    log_job_message(logger.warning, job, text)
