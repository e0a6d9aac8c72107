"""Renew a run's lease inside the run's own transactions, just before they commit.

On SQLite a write transaction blocks all other writers, and on other databases a task
may lock its job's row. No other worker can take the job then, but the supervisor can't
renew its lease either.
"""

import contextlib
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import Any, Protocol

from django.apps import apps
from django.core.exceptions import SynchronousOnlyOperation
from django.db import Error, connections

from django_leasequeue import clock
from django_leasequeue.db import transactions
from django_leasequeue.db.errors import in_transaction
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.jobs.lease_guard import row_with_claim_token
from django_leasequeue.private_api.connections import get_execute_wrappers
from django_leasequeue.private_api.transactions import (
    needs_rollback,
    set_needs_rollback,
)


class _RunContext(Protocol):
    """The attributes of JobContext that this module uses."""

    database: str | None
    connection: Any
    told_why: str | None


class _Run(Protocol):
    job: ClaimedJob

    @property
    def context(self) -> _RunContext: ...


# Renew once this fraction of the lease has passed. The supervisor renews after a third,
# so by then it has missed a renewal.
_RENEW_AFTER_FRACTION = 0.5
# The run that this thread or coroutine belongs to.
_current_run: ContextVar[_Run | None] = ContextVar("leasequeue_run", default=None)


def set_current_run(run: _Run | None) -> None:
    """Make later transactions in this context renew the lease of `run`. None turns that off."""
    _current_run.set(run)


def install_renewal_hooks(connection: Any) -> None:
    """Patch the connection so that its transactions renew the lease of the current run."""
    run = _current_run.get()
    if run is None or run.context.database != connection.alias:
        return
    run.context.connection = connection
    if "commit" not in vars(connection):
        connection.commit = partial(_renew_and_commit, connection.commit)
        connection.rollback = partial(
            _roll_back_and_renew, connection.rollback, connection
        )
        if not connection.features.has_select_for_update:
            get_execute_wrappers(connection).insert(0, _execute_and_renew)


def _renew_and_commit(commit: Callable[[], None]) -> None:
    run, now = _current_run.get(), clock.now()
    is_renewed = run is not None and renew_if_due(run.job, run.context)
    commit()
    if run is not None and is_renewed:
        run.job.renewed_at = now


def _roll_back_and_renew(roll_back: Callable[[], None], connection: Any) -> None:
    roll_back()
    run = _current_run.get()
    if run is not None and _is_renewal_due(run.job):
        connection.commit()  # The patched commit() renews the lease.


def _execute_and_renew(
    execute: Callable[..., Any],
    sql: str,
    params: Any,
    many: bool,
    context: dict[str, Any],
) -> Any:
    """Execute a statement on SQLite, and renew the lease if it ran in autocommit mode."""
    try:
        return execute(sql, params, many, context)
    finally:
        # Skip statements that return rows, which may still be running, and BEGIN, which
        # the renewal itself sends.
        if context["cursor"].description is None and not sql.startswith("BEGIN"):
            _renew_in_new_transaction(context["connection"])


def _renew_in_new_transaction(connection: Any) -> None:
    run = _current_run.get()
    if run is None or run.context.told_why is not None or not _is_renewal_due(run.job):
        return
    if in_transaction(connection) or transactions.has_open_transaction(connection):
        return
    with contextlib.suppress(Error), transactions.read_committed(connection.alias):
        pass  # Committing this empty transaction renews the lease.


def renew_if_due(job: ClaimedJob, context: _RunContext) -> bool:
    """Renew the lease in this thread's transaction if that is due; return whether it
    was renewed.
    """
    # Never renew a lease that was reported as lost, or the run's outcome could still be accepted.
    if (
        context.database is None
        or context.told_why is not None
        or not _is_renewal_due(job)
    ):
        return False
    try:
        return _renew(job, context.database)
    except Error:
        connection = connections[context.database]
        if not needs_rollback(connection):
            return False
        # The server has rolled back the whole transaction, as after a deadlock, and not
        # only the renewal. Raise, so that the task doesn't assume that it has
        # committed.
        set_needs_rollback(connection, connection.in_atomic_block)
        raise


def may_still_own_job(job: ClaimedJob, context: _RunContext) -> bool:
    """Return whether the run may still own its job, although its lease has expired by the clock."""
    if context.database is None:
        return False
    thread_connection, task_connection = (
        connections[context.database],
        context.connection,
    )
    if not thread_connection.features.has_select_for_update:
        # On SQLite, a transaction that blocks the renewal also keeps other workers from
        # claiming the job.
        try:
            return row_with_claim_token(_jobs(context.database), job).exists()
        except (Error, SynchronousOnlyOperation):
            # The supervisor reports the loss if another worker claims the job.
            return True
    if (
        task_connection is None
        or task_connection.connection is None
        or task_connection.autocommit
    ):
        return False
    if task_connection is not thread_connection:
        return True  # Only the thread that owns the transaction can check.
    try:
        return _renew(job, context.database)
    except Error:
        return False


def _renew(job: ClaimedJob, database: str) -> bool:
    return bool(_jobs(database).renew_own(job))


def _jobs(database: str) -> Any:
    # Look up the model lazily, since a child imports this module even if Django can't be set up.
    return apps.get_model("leasequeue", "Job").objects.using(database)


def _is_renewal_due(job: ClaimedJob) -> bool:
    return clock.now() - job.renewed_at > job.lease * _RENEW_AFTER_FRACTION
