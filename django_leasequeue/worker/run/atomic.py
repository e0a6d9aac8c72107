"""Run a task with `atomic=True`, whose writes commit together with the job's success.

The task runs and its outcome is stored (settled) in one transaction on the job's
database, at READ COMMITTED. With snapshot isolation the settle would fail, since lease
renewals update the row while the task runs. Any outcome other than success, including
Snooze and Retry, rolls back the task's writes and is settled afterwards in the usual
way.
"""

import random
import time
from collections.abc import Callable
from contextlib import nullcontext
from datetime import timedelta
from typing import NamedTuple

from django.db import Error, connections, transaction

from django_leasequeue import db, origins
from django_leasequeue.db.transactions import read_committed
from django_leasequeue.jobs import error_list
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.jobs.settle import (
    SettleResult,
    SettleStatus,
    classify_unwritten_outcomes,
)
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Outcome, Released, RetryLater, Succeeded
from django_leasequeue.tasks.errors import safe_str
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.error_redaction import get_redactor, redact_error
from django_leasequeue.worker.liveness import PauseWatch, ThreadWatch, current_runs
from django_leasequeue.worker.log import log_job_message, logger
from django_leasequeue.worker.run import transaction_renewal
from django_leasequeue.worker.run.connections import JobConnections
from django_leasequeue.worker.run.forks import ForkBarrier
from django_leasequeue.worker.run.middleware import (
    MiddlewareStack,
    get_middleware_stack,
)
from django_leasequeue.worker.run.outcome_rules import (
    build_error_entry,
    failed_attempt_outcome,
    strip_traceback_locals,
    timeout_outcome,
)
from django_leasequeue.worker.run.runner import (
    TaskCall,
    execute_task,
    internal_error_outcome,
    prepare_call,
)

# How many times in a row a database error may roll back a success before it counts as a
# failed attempt, and the maximum delay before such a job runs again.
_MAX_UNCOUNTED_ROLLBACKS = 10
_MAX_ROLLBACK_DELAY_SECONDS = 2.0
# Bounds of the exponential backoff between attempts to settle a locked row.
_INITIAL_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS = 0.01, 0.5


class AtomicResult(NamedTuple):
    """The result of an atomic run.

    `settled` is None if the caller still has to store the outcome. Its verdict is
    WRITTEN if the outcome is already stored. With the verdict LOST, the outcome and the
    task's writes were rolled back, and the outcome must not be stored.
    """

    outcome: Outcome
    settled: SettleResult | None


def run_and_settle(
    job: ClaimedJob,
    context: JobContext,
    *,
    using: str,
    settle: Callable[[ClaimedJob, Outcome], SettleResult],
    begin: Callable[[], None] | None = None,
) -> AtomicResult:
    """Run an atomic task, and store its success in the same transaction. Never raises.

    `using` is the alias on which the job was claimed. `settle(job, outcome)` writes one
    outcome on that alias, in this thread, and may raise database errors. For `begin`,
    see runner.run().
    """
    try:
        call = prepare_call(job, context)
        if not isinstance(call, TaskCall):
            return AtomicResult(call, None)
        if begin is not None:
            begin()
        # Middleware runs outside the transaction, which a database error in it could break.
        middleware = get_middleware_stack(job, context)
        job_connections = JobConnections()
        with middleware or nullcontext():
            try:
                with job_connections:
                    result = _AtomicAttempt(
                        job, context, call, middleware, using, settle
                    ).run()
                    if context.limit.is_exceeded:
                        job_connections.discard_on_exit()
            finally:
                context.limit.end()
        strip_traceback_locals(result.outcome)
        return result
    except Exception as error:
        return AtomicResult(internal_error_outcome(job, error), None)


class _RollBack(Exception):
    """Raised to leave the atomic block and roll back its transaction."""


class _AtomicAttempt:
    """One run of an atomic task, from the start of its transaction to the commit or rollback."""

    def __init__(
        self,
        job: ClaimedJob,
        context: JobContext,
        call: TaskCall,
        middleware: MiddlewareStack | None,
        using: str,
        settle: Callable[[ClaimedJob, Outcome], SettleResult],
    ) -> None:
        self.job, self.context, self.call = job, context, call
        self.middleware = middleware
        self.using, self.settle = using, settle
        # The default until the task has been called.
        self.outcome: Outcome = Released()
        self.settled: SettleResult | None = None

    def run(self) -> AtomicResult:
        """Call the task, then store its success and commit, or else roll back."""
        try:
            # The guard also covers the task's on_commit() callbacks, which may fork too.
            with (
                ForkBarrier(),
                origins.dispatched_by(origins.format_job_origin(self.job.id)),
                read_committed(self.using),
                # The watch ends before the commit, since triggers and on_commit()
                # callbacks are user code.
                ThreadWatch(current_runs()),
            ):
                self._call_and_settle()
        except _RollBack:
            pass
        # An on_commit() callback may raise anything, even SystemExit.
        except BaseException as error:
            self._handle_error(error)
        return AtomicResult(self.outcome, self.settled)

    def _call_and_settle(self) -> None:
        # Register this before the task's callbacks, to distinguish a failed commit from
        # a failed callback.
        transaction.on_commit(self._record_commit, using=self.using)
        self.outcome = execute_task(self.middleware, self.job, self.context, self.call)
        if isinstance(self.outcome, Succeeded):
            self.settled = self._settle()
            if self.settled.verdict is SettleStatus.WRITTEN:
                # Set this before the commit. After it, a lease renewal no longer finds
                # the job and would report the lease as lost.
                self.context.is_settled = True
                return
        raise _RollBack

    def _record_commit(self) -> None:
        self.context.committed_outcome = self.outcome

    def _settle(self) -> SettleResult:
        """Store the success, retrying while another transaction has the job's row locked."""
        transaction_renewal.renew_if_due(self.job, self.context)
        pause = _INITIAL_BACKOFF_SECONDS
        while True:
            settled = self.settle(self.job, self.outcome)
            if settled.verdict is not SettleStatus.BUSY:
                return settled
            with PauseWatch():
                time.sleep(random.uniform(pause / 2, pause))
            pause = min(pause * 2, _MAX_BACKOFF_SECONDS)

    def _handle_error(self, error: BaseException) -> None:
        """Determine the outcome after BEGIN, the settle, COMMIT or an on_commit()
        callback raised.
        """
        if self.context.committed_outcome is None and self._is_committed():
            self._record_commit()
            if db.is_connection_lost(error, connections[self.using]):
                return  # The commit succeeded, and only the server's response was lost.
        if self.context.committed_outcome is not None:
            log_job_message(
                logger.error,
                self.job,
                " succeeded, but one of its on_commit() callbacks raised after the commit: %s. "
                "Further callbacks were not called.",
                get_redactor(self.job)(safe_str(error)),
                error=redact_error(self.job, error),
            )
        else:
            self.settled, self.context.is_settled = None, False
            self.outcome = self._outcome_after_rollback(error)

    def _is_committed(self) -> bool:
        """Return whether the job's row shows a commit that _record_commit() has missed.

        The response to COMMIT may have been lost, or one of this package's callbacks
        may have raised first.
        """
        if not self.context.is_settled:
            return False
        jobs = Job.objects.using(self.using)
        try:
            results = classify_unwritten_outcomes(jobs, [(self.job, self.outcome)])
        except Error:
            # The database is unreachable, so assume a rollback. If the row turns out to
            # have an outcome when the failure is settled later, that settle counts as
            # written.
            return False
        return results[self.job].verdict is SettleStatus.WRITTEN

    def _outcome_after_rollback(self, error: BaseException) -> Outcome:
        """Return the outcome of a run whose writes were rolled back by this error."""
        if self.context.limit.was_interrupted:
            # The timeout's interrupt broke the connection, so the error is not an outage.
            return timeout_outcome(self.job, self.call.task, error)
        connection = connections[self.using]
        self.context.lost_database |= db.is_caused_by_outage(error, self.using)
        database_causes = (db.is_transient, db.is_connection_lost, db.is_unwritable)
        if any(is_cause(error, connection) for is_cause in database_causes):
            # The task is not at fault and all its writes were rolled back, so don't
            # count the attempt.
            entry = error_list.as_repeatable(
                build_error_entry(self.job, error), self.job.round
            )
            if (
                error_list.count_consecutive(self.job.errors, entry)
                < _MAX_UNCOUNTED_ROLLBACKS
            ):
                wait = timedelta(seconds=random.uniform(0, _MAX_ROLLBACK_DELAY_SECONDS))
                return RetryLater(wait, entry, counted=False)
        return failed_attempt_outcome(self.job, self.call.task, error)
