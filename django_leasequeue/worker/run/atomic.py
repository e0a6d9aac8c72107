"""Runs the job of a task with `atomic=True`: its writes and its success commit together.

The task and its settle run in one transaction on the job's alias, at READ COMMITTED: under
a snapshot the settle would fail, since the row has been renewed since the task began.
Anything but a success rolls the task's writes back, Snooze and Retry included, and is
settled afterwards like any other outcome.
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
from django_leasequeue.jobs.settle import SettleResult, Verdict, why_not_written
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Outcome, Released, RetryLater, Succeeded
from django_leasequeue.tasks.errors import message_of
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.error_redaction import loggable, redactor
from django_leasequeue.worker.liveness import Paused, Watched, current_runs
from django_leasequeue.worker.log import log_about, logger
from django_leasequeue.worker.run import transaction_renewal
from django_leasequeue.worker.run.connections import JobConnections
from django_leasequeue.worker.run.forks import ForkBarrier
from django_leasequeue.worker.run.middleware import MiddlewareStack, around
from django_leasequeue.worker.run.outcome_rules import (
    error_entry,
    failure,
    let_go,
    timed_out,
)
from django_leasequeue.worker.run.runner import (
    Call,
    perform_within,
    prepare,
    unexpected,
)

# How often in a row a success may be undone by others before it counts as a failed attempt,
# and the longest wait before it is tried again, in seconds.
_UNDONE_TIMES = 10
_UNDONE_DELAY = 2.0
# Seconds between two tries to settle a row that is locked, doubled up to the second one.
_FIRST_PAUSE, _LONGEST_PAUSE = 0.01, 0.5


class Ended(NamedTuple):
    """How an atomic run ended.

    `settled`: None if the outcome is still to be settled, as that of any run. With the verdict
    WRITTEN it is stored. With LOST neither it nor the task's writes are, and it must not be.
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
) -> Ended:
    """Run the job of an atomic task, and settle its success in the same transaction.

    `using`: the alias the job was claimed on. `settle(job, outcome)` writes one outcome on
    that alias, in this thread, and may raise the database's errors. `begin`: see runner.run().
    Never raises.
    """
    try:
        call = prepare(job, context)
        if not isinstance(call, Call):
            return Ended(call, None)
        if begin is not None:
            begin()
        # Outside of the transaction, which an error in it could break.
        within = around(job, context)
        own = JobConnections()
        with within or nullcontext():
            try:
                with own:
                    ended = _Attempt(job, context, call, within, using, settle).run()
                    if context.limit.is_exceeded:
                        own.distrust()
            finally:
                context.limit.end()
        let_go(ended.outcome)
        return ended
    except Exception as error:
        return Ended(unexpected(job, error), None)


class _RollBack(Exception):
    """Leaves the atomic block with nothing committed."""


class _Attempt:
    """One run of an atomic task, up to its commit."""

    def __init__(
        self,
        job: ClaimedJob,
        context: JobContext,
        call: Call,
        within: MiddlewareStack | None,
        using: str,
        settle: Callable[[ClaimedJob, Outcome], SettleResult],
    ) -> None:
        self.job, self.context, self.call = job, context, call
        self.within = within
        self.using, self.settle = using, settle
        self.outcome: Outcome = Released()  # until the task has been called
        self.settled: SettleResult | None = None

    def run(self) -> Ended:
        """Call the task, settle its success and commit, or roll back."""
        try:
            # Callbacks that the task gave to on_commit() may fork, too.
            with (
                ForkBarrier(),
                origins.dispatched_by(origins.of_job(self.job.id)),
                read_committed(self.using),
                # Ends before the commit, whose triggers and callbacks are the project's.
                Watched(current_runs()),
            ):
                self._work()
        except _RollBack:
            pass
        except BaseException as error:  # a callback may raise even SystemExit
            self._failed(error)
        return Ended(self.outcome, self.settled)

    def _work(self) -> None:
        # Before the task's callbacks, so that a failed commit can be told from a failed callback.
        transaction.on_commit(self._note_commit, using=self.using)
        self.outcome = perform_within(self.within, self.job, self.context, self.call)
        if isinstance(self.outcome, Succeeded):
            self.settled = self._settle()
            if self.settled.verdict is Verdict.WRITTEN:
                # Before the commit: from then on a renewal misses the job and reports a loss.
                self.context.is_settled = True
                return
        raise _RollBack

    def _note_commit(self) -> None:
        self.context.committed = self.outcome

    def _settle(self) -> SettleResult:
        """Settle the success, waiting while another transaction has the row locked."""
        transaction_renewal.renew_if_due(self.job, self.context)
        pause = _FIRST_PAUSE
        while True:
            settled = self.settle(self.job, self.outcome)
            if settled.verdict is not Verdict.BUSY:
                return settled
            with Paused():
                time.sleep(random.uniform(pause / 2, pause))
            pause = min(pause * 2, _LONGEST_PAUSE)

    def _failed(self, error: BaseException) -> None:
        """Decide what holds after the begin, the settle, the commit or a callback raised."""
        if self.context.committed is None and self._is_committed():
            self._note_commit()
            if db.is_connection_lost(error, connections[self.using]):
                return  # only the commit's answer was lost
        if self.context.committed is not None:
            log_about(
                logger.error,
                self.job,
                " succeeded, but one of its on_commit() callbacks raised after the commit: %s. "
                "Further callbacks were not called.",
                redactor(self.job)(message_of(error)),
                error=loggable(self.job, error),
            )
        else:
            self.settled, self.context.is_settled = None, False
            self.outcome = self._undone(error)

    def _is_committed(self) -> bool:
        """Whether the row shows that the success was committed, though _note_commit() did not run.

        The commit's answer may be lost, or a callback of this package may have raised first.
        """
        if not self.context.is_settled:
            return False
        jobs = Job.objects.using(self.using)
        try:
            found = why_not_written(jobs, [(self.job, self.outcome)])
        except Error:
            # The database is away. The failure that is settled once it is back is taken
            # for written if the row has an outcome by then.
            return False
        return found[self.job].verdict is Verdict.WRITTEN

    def _undone(self, error: BaseException) -> Outcome:
        """Return the outcome of a run whose writes were rolled back by this error."""
        if self.context.limit.was_interrupted:
            # The interrupt broke the connection, so this is no outage.
            return timed_out(self.job, self.call.task, error)
        connection = connections[self.using]
        self.context.lost_database |= db.comes_of_outage(error, self.using)
        database_causes = (db.is_transient, db.is_connection_lost, db.is_unwritable)
        if any(is_cause(error, connection) for is_cause in database_causes):
            # Neither the task nor its data is at fault, and nothing of the run is left.
            entry = error_list.repeatable(error_entry(self.job, error), self.job.round)
            if error_list.times_in_a_row(self.job.errors, entry) < _UNDONE_TIMES:
                wait = timedelta(seconds=random.uniform(0, _UNDONE_DELAY))
                return RetryLater(wait, entry, counted=False)
        return failure(self.job, self.call.task, error)
