"""Commit the writes of a task's `before_outcome` hook together with the run's outcome.

The job's own thread does this, so that slow writes delay no other outcome. The job's row
is locked last, so its lease is renewed in the meantime.
"""

import time
from collections.abc import Callable
from functools import partial

from django.db import transaction

from django_leasequeue.conf import conf
from django_leasequeue.db.transactions import read_committed_transaction
from django_leasequeue.exceptions import EndRun, JobRunAborted
from django_leasequeue.jobs.leases.settle import (
    SettleResult,
    SettleStatus,
    classify_unwritten_outcomes,
)
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Failed, Outcome, Released, RetryLater
from django_leasequeue.worker.error_redaction import redact_error
from django_leasequeue.worker.reporting.log import log_job_message, logger
from django_leasequeue.worker.run.callbacks import call_before_outcome, hook_environment
from django_leasequeue.worker.run.outage_retry import retry_during_outage
from django_leasequeue.worker.run.outcome_rules import (
    get_max_recoveries,
    permanent_failure_outcome,
    strip_traceback_locals,
)
from django_leasequeue.worker.run.runs import Run

# The pause before another attempt, while another transaction has locked the job's row.
_MIN_PAUSE_SECONDS, _MAX_PAUSE_SECONDS = 0.01, 1.0


def store_with_writes(run: Run, outcome: Outcome, using: str) -> Outcome:
    """Call the hook and return the final outcome. Storing it sets `context.settle_result`."""
    job, task = run.job, run.task
    assert task is not None
    job.record_run_duration()
    # Once the task has used up its recoveries, the hook gets its own to report that.
    max_crashes = get_max_recoveries(job, task) + 1 + conf.max_recoveries(job.queue)
    if job.lost_alone > max_crashes:
        return outcome
    # If the writes are rejected, the job fails, and the hook gets to report that.
    for _ in range(2):
        write = call_before_outcome(run, outcome)
        is_repeated = isinstance(outcome, RetryLater) and not outcome.counted
        if write is None or is_repeated or isinstance(outcome, Released):
            break
        if run.context.lease_lost:
            return Released(lost=True)
        try:
            with hook_environment(job):
                commit = partial(_commit, run, outcome, write, using)
                run.context.settle_result = retry_during_outage(run.context, commit)
            break
        except JobRunAborted:
            return Released(lost=True)
        except (Exception, EndRun) as error:
            text = ": the writes that belong to its outcome failed."
            log_job_message(logger.error, job, text, error=redact_error(job, error))
            if run.context.committed is not None:
                # The error came from an on_commit() callback.
                run.context.settle_result = SettleResult(SettleStatus.WRITTEN)
                break
            if not isinstance(outcome, Failed):
                outcome = strip_traceback_locals(permanent_failure_outcome(job, error))
    return outcome


def _commit(
    run: Run, outcome: Outcome, write: Callable[[], object], using: str
) -> SettleResult:
    """Commit the writes and the outcome, or neither if the run no longer owns the job.

    Unlike an atomic task, the writes can be repeated, so they are rolled back while the
    job's row is locked. The lock's holder may be waiting for one of them.
    """
    job, context, jobs = run.job, run.context, Job.objects.using(using)
    result, pause = SettleResult(SettleStatus.BUSY), 0.0
    if run.may_have_committed:
        result = classify_unwritten_outcomes(jobs, [(job, outcome)])[job]
    while result.write_status is SettleStatus.BUSY:
        time.sleep(pause)
        pause = min(pause * 2 + _MIN_PAUSE_SECONDS, _MAX_PAUSE_SECONDS)
        # Only this transaction's own write of the outcome may count as written.
        job.status_before_delete = None
        try:
            with read_committed_transaction(using):
                on_commit = partial(setattr, context, "committed", outcome)
                transaction.on_commit(on_commit, using=using)
                write()
                [result] = jobs.settle(
                    [(job, outcome)], with_writes=True, recognise=False
                )
                if result.write_status is SettleStatus.WRITTEN:
                    # After the commit, a renewal would report the lease as lost.
                    run.may_have_committed = context.is_settled = True
                else:
                    transaction.set_rollback(True, using=using)
        except BaseException:
            context.is_settled = context.committed is not None
            raise
    return result
