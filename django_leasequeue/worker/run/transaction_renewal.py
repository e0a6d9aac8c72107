"""Renews a run's lease in the run's own transactions, right before they end.

On SQLite a transaction that writes keeps all others from writing; elsewhere a task may lock its
job's row. Then no other worker can take the job, but the supervisor can't renew its lease either.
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
from django_leasequeue.jobs.lease_guard import own_row
from django_leasequeue.private_api.connections import get_execute_wrappers
from django_leasequeue.private_api.transactions import (
    needs_rollback,
    set_needs_rollback,
)


class _Context(Protocol):
    """What this module uses of a JobContext."""

    database: str | None
    connection: Any
    told_why: str | None


class _Run(Protocol):
    job: ClaimedJob

    @property
    def context(self) -> _Context: ...


# The part of a lease after which the supervisor has missed a renewal, which it does at a third.
_PART = 0.5
# The run that this thread or coroutine belongs to.
_run: ContextVar[_Run | None] = ContextVar("leasequeue_run", default=None)


def enter(run: _Run | None) -> None:
    """Have the transactions that follow in this context renew the lease of `run`, if any."""
    _run.set(run)


def watch(connection: Any) -> None:
    """Have the transactions on this connection renew the lease of the run that uses it."""
    run = _run.get()
    if run is None or run.context.database != connection.alias:
        return
    run.context.connection = connection
    if "commit" not in vars(connection):
        connection.commit = partial(_commit, connection.commit)
        connection.rollback = partial(_roll_back, connection.rollback, connection)
        if not connection.features.has_select_for_update:
            get_execute_wrappers(connection).insert(0, _execute)


def _commit(commit: Callable[[], None]) -> None:
    run, now = _run.get(), clock.now()
    is_renewed = run is not None and renew_if_due(run.job, run.context)
    commit()
    if run is not None and is_renewed:
        run.job.renewed_at = now


def _roll_back(roll_back: Callable[[], None], connection: Any) -> None:
    roll_back()
    run = _run.get()
    if run is not None and _is_due(run.job):
        connection.commit()  # which renews it


def _execute(
    execute: Callable[..., Any],
    sql: str,
    params: Any,
    many: bool,
    context: dict[str, Any],
) -> Any:
    """Send a statement; renew the lease at once if it was a transaction of its own, on SQLite."""
    try:
        return execute(sql, params, many, context)
    finally:
        # One that returns rows may not have ended, and BEGIN is what this sends itself.
        if context["cursor"].description is None and not sql.startswith("BEGIN"):
            _renew_apart(context["connection"])


def _renew_apart(connection: Any) -> None:
    run = _run.get()
    if run is None or run.context.told_why is not None or not _is_due(run.job):
        return
    if in_transaction(connection) or transactions.open_transaction(connection):
        return
    with contextlib.suppress(Error), transactions.read_committed(connection.alias):
        pass  # its commit renews the lease


def renew_if_due(job: ClaimedJob, context: _Context) -> bool:
    """Renew a run's lease in this thread's transaction, if due; return whether that was done."""
    # A run that was told that it is lost must not have its outcome accepted.
    if context.database is None or context.told_why is not None or not _is_due(job):
        return False
    try:
        return _renew(job, context.database)
    except Error:
        connection = connections[context.database]
        if not needs_rollback(connection):
            return False
        # The server has undone the whole transaction, as after a deadlock, and not only the
        # renewal. It must not seem to be committed.
        set_needs_rollback(connection, connection.in_atomic_block)
        raise


def may_last(job: ClaimedJob, context: _Context) -> bool:
    """Whether a job may still be the run's, though by the clock its lease has ended."""
    if context.database is None:
        return False
    mine, used = connections[context.database], context.connection
    if not mine.features.has_select_for_update:
        # On SQLite a transaction that keeps the lease from being renewed keeps other workers from
        # the job, too.
        try:
            return own_row(_jobs(context.database), job).exists()
        except (Error, SynchronousOnlyOperation):
            return True  # the supervisor tells once another worker has it
    if used is None or used.connection is None or used.autocommit:
        return False
    if used is not mine:
        return True  # only the transaction's own thread can find out
    try:
        return _renew(job, context.database)
    except Error:
        return False


def _renew(job: ClaimedJob, database: str) -> bool:
    return bool(_jobs(database).renew_own(job))


def _jobs(database: str) -> Any:
    # A child imports this module even where Django can't be set up, and there are no models.
    return apps.get_model("leasequeue", "Job").objects.using(database)


def _is_due(job: ClaimedJob) -> bool:
    return clock.now() - job.renewed_at > job.lease * _PART
