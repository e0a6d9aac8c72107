"""Run a task with `atomic=True`, whose writes commit together with the job's success.

The task runs and its outcome is stored in one transaction on the job's database, at
READ COMMITTED. With snapshot isolation, storing the outcome would fail, since lease
renewals update the job's row while the task runs.

Any outcome other than success, including Snooze and Retry, rolls back the task's
writes. That outcome is stored afterwards, as for any other task. So are the pauses that
the task has set before it raised Snooze or Retry.
"""

import random
import time
from collections.abc import Callable
from datetime import timedelta

from django.db import Error, connections, router, transaction

from django_leasequeue import clock, db
from django_leasequeue.db.transactions import read_committed_transaction
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.jobs.leases.settle import (
    SettleResult,
    SettleStatus,
    classify_unwritten_outcomes,
)
from django_leasequeue.limits.kept_pauses import keep_pauses
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Outcome, Released, RetryLater, Succeeded
from django_leasequeue.tasks import origins
from django_leasequeue.tasks.tracebacks import safe_str
from django_leasequeue.worker import leftover_state
from django_leasequeue.worker.connections import transaction_renewal
from django_leasequeue.worker.connections.forks import ExitForkedProcesses
from django_leasequeue.worker.connections.job_connections import JobConnections
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.error_redaction import get_redactor, redact_error
from django_leasequeue.worker.liveness import (
    StallDetectionPause,
    ThreadWatch,
    get_current_thread_runs,
)
from django_leasequeue.worker.reporting.log import log_job_message, logger
from django_leasequeue.worker.run.lifecycle import RunLifecycle
from django_leasequeue.worker.run.outcome_rules import (
    build_repeated_error_entry,
    failed_attempt_outcome,
    get_max_recoveries,
    timeout_outcome,
)
from django_leasequeue.worker.threads import without_tracing

# If a transient database error rolls back a task that had succeeded, the job is retried
# without using up an attempt. These constants limit the number of such retries in a
# row, and the delay before each retry.
_MAX_RETRIES_AFTER_ROLLBACK = 10
_MAX_RETRY_DELAY_SECONDS = 2.0
# Bounds of the exponential backoff between attempts to store the outcome while the
# job's row is locked.
_INITIAL_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS = 0.01, 0.5
# The transaction that has locked the job's row may be waiting for a row that the task has
# locked. The database can't see that deadlock, as the task polls, so the task gives way.
_MAX_WAIT_FOR_JOB_ROW_SECONDS = 3.0

# A function that stores an outcome on the database with the given alias. It must write in
# the current thread, and may raise database errors.
type Settle = Callable[[ClaimedJob, Outcome, str], SettleResult]


def settle_with_writes(job: ClaimedJob, outcome: Outcome, using: str) -> SettleResult:
    """Store an outcome in this thread's open transaction."""
    job.record_run_duration()
    with without_tracing():
        return Job.objects.using(using).settle([(job, outcome)], with_writes=True)[0]


def job_row_shows_commit(
    job: ClaimedJob, context: JobContext, outcome: Outcome
) -> bool:
    """Read the job's row to find out whether the task's transaction committed.

    An on_commit() callback normally records the commit, but it is skipped in two
    cases: the server's response to COMMIT was lost, or an earlier on_commit()
    callback of this package raised.
    """
    if not context.is_settled:
        return False
    jobs = Job.objects.using(context.database or router.db_for_write(Job))
    try:
        results = classify_unwritten_outcomes(jobs, [(job, outcome)])
    except Error:
        # The database is unreachable, so assume a rollback. This is safe: if the
        # transaction did commit, the later attempt to store a failure finds the
        # existing outcome and keeps it.
        return False
    return results[job].write_status is SettleStatus.WRITTEN


class _RollbackRequested(Exception):
    """Raised to leave the atomic block and roll back its transaction."""


class JobRowLocked(Exception):
    """An atomic task's success couldn't be stored, because the job's row stayed locked."""


class AtomicTaskRun:
    """One run of an atomic task, from the start of its transaction to the commit or rollback."""

    def __init__(
        self,
        lifecycle: RunLifecycle,
        execute: Callable[[RunLifecycle], Outcome],
        settle: Settle,
    ) -> None:
        self.job, self.context = lifecycle.job, lifecycle.context
        self.lifecycle, self.execute, self.settle = lifecycle, execute, settle
        self.using = self.context.database or router.db_for_write(Job)
        # This placeholder is replaced once the task has been called.
        self.outcome: Outcome = Released()

    def run(self) -> Outcome:
        """Call the task, then store its success and commit, or else roll back."""
        with JobConnections() as job_connections:
            self._run_transaction()
            if self.context.limit.is_exceeded or self.context.was_interrupted:
                job_connections.close_connections_on_exit()
        return self.outcome

    def _run_transaction(self) -> None:
        try:
            # ExitForkedProcesses exits any process that the task forks. It must enclose the
            # whole transaction, since the task's on_commit() callbacks may fork too.
            with (
                ExitForkedProcesses(),
                origins.dispatched_by(origins.format_job_origin(self.job.id)),
                keep_pauses(lambda _: self.lifecycle.has_raised_snooze_or_retry),
                read_committed_transaction(self.using),
                # Watch for a hung thread only until just before the commit. The commit
                # runs triggers and on_commit() callbacks, which may take any length of
                # time.
                ThreadWatch(get_current_thread_runs()),
            ):
                self._call_task_and_store_success()
        except _RollbackRequested:
            pass
        # An on_commit() callback may raise anything, even SystemExit.
        except BaseException as error:
            self._handle_transaction_error(error)

    def _call_task_and_store_success(self) -> None:
        # An error at commit time may come from the commit itself or from one of the
        # task's on_commit() callbacks. To distinguish the two, register a callback that
        # runs before the task's and records that the commit succeeded.
        transaction.on_commit(self._on_commit, using=self.using)
        self.outcome = self.execute(self.lifecycle)
        if isinstance(self.outcome, Succeeded):
            self.context.settle_result = self._store_success()
            if self.context.settle_result.write_status is SettleStatus.WRITTEN:
                # Record that the run no longer needs its lease, and do so before the
                # commit. After the commit, a lease renewal would find no running job
                # and wrongly report the lease as lost.
                self.context.is_settled = True
                return
        raise _RollbackRequested

    def _on_commit(self) -> None:
        self.context.committed = self.outcome

    def _store_success(self) -> SettleResult:
        """Mark the job as succeeded, retrying while another transaction has its row locked."""
        transaction_renewal.renew_lease_if_due(self.job, self.context)
        pause = _INITIAL_BACKOFF_SECONDS
        deadline = clock.now() + _MAX_WAIT_FOR_JOB_ROW_SECONDS
        task = self.lifecycle.task
        while True:
            settled = self.settle(self.job, self.outcome, self.using)
            if settled.write_status is not SettleStatus.BUSY:
                return settled
            # A rollback fails a job that can't be repeated, so it gives way only if it
            # has locked rows.
            if clock.now() >= deadline and (self._may_repeat() or task.takes_rows):
                raise JobRowLocked(
                    "The task was rolled back, because another transaction has locked its "
                    "job's row, and may be waiting for a row that the task had locked."
                )
            with StallDetectionPause():
                time.sleep(random.uniform(pause / 2, pause))
            pause = min(pause * 2, _MAX_BACKOFF_SECONDS)

    def _handle_transaction_error(self, error: BaseException) -> None:
        """Determine the outcome after an error in the transaction around the task.

        The error comes from BEGIN, storing the outcome, COMMIT or an on_commit()
        callback.
        """
        leftover_state.replace_process_if_spoiled(error)
        if self.context.committed is None and job_row_shows_commit(
            self.job, self.context, self.outcome
        ):
            self._on_commit()
            if db.is_connection_lost(error, connections[self.using]):
                return  # The commit succeeded, and only the server's response was lost.
        if self.context.committed is not None:
            log_job_message(
                logger.error,
                self.job,
                " succeeded, but one of its on_commit() callbacks raised after the commit: %s. "
                "Further callbacks were not called.",
                get_redactor(self.job)(safe_str(error)),
                error=redact_error(self.job, error),
            )
        else:
            self.context.settle_result, self.context.is_settled = None, False
            self.outcome = self._get_outcome_after_rollback(error)

    def _get_outcome_after_rollback(self, error: BaseException) -> Outcome:
        """Return the outcome of a run whose writes were rolled back by this error."""
        if self.context.limit.was_interrupted:
            # The task was interrupted at its timeout, which can break the connection.
            # Report a timeout rather than a database outage.
            return timeout_outcome(self.job, self.lifecycle.task, self.context, error)
        connection = connections[self.using]
        self.context.lost_database |= db.is_caused_by_outage(error, self.using)
        database_causes = (
            db.is_transient,
            db.is_connection_lost,
            db.is_read_only_or_full,
        )
        if self._may_repeat() and (
            isinstance(error, JobRowLocked)
            or any(check(error, connection) for check in database_causes)
        ):
            # The task is not at fault and all its writes were rolled back, so don't
            # count the attempt.
            entry, times = build_repeated_error_entry(self.job, error)
            if times < _MAX_RETRIES_AFTER_ROLLBACK:
                wait = timedelta(seconds=random.uniform(0, _MAX_RETRY_DELAY_SECONDS))
                return RetryLater(wait, entry, counted=False)
        return failed_attempt_outcome(self.job, self.lifecycle.task, error)

    def _may_repeat(self) -> bool:
        # A rollback doesn't undo what the task has done outside the database.
        return get_max_recoveries(self.job, self.lifecycle.task) > 0
