"""Implement `context.atomic_step()`, whose writes commit together with the step's record.

The transaction is READ COMMITTED, because lease renewals update the job's row meanwhile.
Inserting the record checks the lease and locks that row, so no other worker can claim the
job between the check and the commit.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from django.db import IntegrityError, connections, transaction

from django_leasequeue import clock
from django_leasequeue.db.errors import is_retryable
from django_leasequeue.db.transactions import read_committed_transaction
from django_leasequeue.exceptions import JobRunAborted, JobTimeout
from django_leasequeue.jobs.steps.records import (
    CompletedStep,
    delete_inherited_steps,
    record_step_in_transaction,
)
from django_leasequeue.limits.kept_pauses import keep_pauses
from django_leasequeue.worker.connections.job_connections import drop_if_busy
from django_leasequeue.worker.connections.transaction_renewal import renew_lease_if_due
from django_leasequeue.worker.error_redaction import redact_error
from django_leasequeue.worker.interruption.control_flow import (
    is_snooze_or_retry,
    raise_if_returned,
)
from django_leasequeue.worker.reporting.log import log_job_message, logger
from django_leasequeue.worker.steps.generators import call_sync, run_generator_blocking
from django_leasequeue.worker.steps.results import serialize_result

if TYPE_CHECKING:
    from django_leasequeue.worker.steps.runner import StepRunner

# How often a step is repeated if a transient error rolls it back after its function returned.
MAX_RETRIES_AFTER_ROLLBACK = 10


def call_and_record_atomically(
    steps: StepRunner, name: str, call: Callable[[], Any], details: dict[str, Any]
) -> Any:
    """Call a step's function and record its result in one transaction. Return the result."""
    retries = 0
    while True:
        step = _Transaction(steps, name, details)
        try:
            step.run(call)
        except JobTimeout:
            raise
        except JobRunAborted as error:
            if step.has_returned:
                steps.context.lose(error.why)
            raise
        except Exception as error:
            if step.is_committed:
                text = ": an on_commit() callback of its step %r raised. The step is recorded."
                redacted = redact_error(steps.job, error)
                log_job_message(logger.error, steps.job, text, name, error=redacted)
            # The function is also to blame for a deferred constraint that fails the commit.
            elif not step.has_returned or (
                step.is_recorded and isinstance(error, IntegrityError)
            ):
                raise
            elif retries < MAX_RETRIES_AFTER_ROLLBACK and step.can_repeat(error):
                retries += 1
                continue
            else:
                # The commit may have succeeded. Only the next run can tell, from the record.
                steps.fail(error)
                raise
        steps.results.is_first = False
        return step.value


class _Transaction:
    """One attempt to commit an atomic step, and how far it got."""

    value: Any = None
    has_returned = is_recorded = is_committed = False

    def __init__(self, steps: StepRunner, name: str, details: dict[str, Any]) -> None:
        self._steps, self._name, self._details = steps, name, details
        self.using = steps.queries.store.database

    def run(self, call: Callable[[], Any]) -> None:
        started_at = clock.now()
        with keep_pauses(is_snooze_or_retry), read_committed_transaction(self.using):
            # This callback runs before those of the function, which may raise.
            transaction.on_commit(self._on_commit, using=self.using)
            try:
                value = raise_if_returned(call())
            finally:
                drop_if_busy(connections[self.using])
            self.has_returned = True
            self._record(call, value, clock.now() - started_at)
            self.is_recorded = True

    def can_repeat(self, error: Exception) -> bool:
        """Return whether the step can be recorded next time. Delete steps that are in the way."""
        if isinstance(error, IntegrityError):
            rows = self._steps.queries.store.get_job_queryset()
            return delete_inherited_steps(rows, self._steps.job.id)
        return is_retryable(error, connections[self.using])

    def _on_commit(self) -> None:
        self.is_committed = True

    def _record(self, call: Callable[[], Any], value: Any, seconds: float) -> None:
        steps = self._steps
        steps.check_not_cut_short()
        steps.check_not_stopped_inside(self._name)
        try:
            self.value, text, details = serialize_result(
                steps.job, self._name, call, value
            )
        except (TypeError, ValueError) as error:
            error.add_note("The step's writes were rolled back.")
            steps.fail(error, permanently=True)
            raise
        renew_lease_if_due(steps.job, steps.context)
        rows = steps.queries.store.get_job_queryset()
        step = CompletedStep(self._name, text, seconds, self._details | details)
        run_generator_blocking(
            steps.queries.repeat_while_locked(
                lambda: call_sync(
                    record_step_in_transaction,
                    rows,
                    steps.job,
                    step,
                    steps.results.is_first,
                )
            )
        )
