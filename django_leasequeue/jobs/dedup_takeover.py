"""Acquire a dedup id for an existing job, during a manual retry or a change.

The rules are the same as for a dispatch: another job that has the id keeps it while its
hold lasts, and loses it afterwards.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import TYPE_CHECKING, Any

from django.db import Error, IntegrityError, connections
from django.db.models import QuerySet

from django_leasequeue import clock, db, dedup
from django_leasequeue.jobs import deferred
from django_leasequeue.jobs.batching import RETRY_SECONDS
from django_leasequeue.jobs.duplicates import release_dedup_ids

if TYPE_CHECKING:
    from django_leasequeue.models import Job


class TakeoverStatus(Enum):
    """The outcome of an attempt to acquire a dedup id for a job."""

    DONE = "it has the id, and was changed"
    CONFLICT = "another job holds the id"
    BUSY = "another transaction is changing the job that has the id"
    INELIGIBLE = "it is locked, gone or in another status"


# The status, and for a conflict the id of the job that holds the dedup id. That id is
# None if the caller's transaction can't see the job.
TakeoverResult = tuple[TakeoverStatus, int | None]


def retry_on_dedup_race(
    rows: QuerySet[Job], change: Callable[..., TakeoverResult], *arguments: Any
) -> TakeoverResult:
    """Call `change(rows, *arguments)` in a transaction, retrying if it loses a race for a dedup id.

    `change` must lock its job, call acquire_dedup_id(), and update the job if that
    succeeds. Return the result of `change`.
    """
    connection = connections[rows.db]
    # RETRY_SECONDS also limits the wait for a transaction that has taken the dedup id
    # and doesn't commit.
    deadline = clock.now() + RETRY_SECONDS
    while True:
        try:
            return db.retry_transient(
                rows.db, RETRY_SECONDS, _call_in_transaction, rows, change, *arguments
            )
        except IntegrityError:
            # A concurrent transaction took the dedup id first. The next attempt finds
            # its job, unless this transaction reads from a snapshot.
            if not db.reads_see_latest_commits(connection):
                return TakeoverStatus.CONFLICT, None
            if clock.now() > deadline:
                raise
        except Error as error:
            if not db.is_lock_timeout(error, connection):
                raise
            return TakeoverStatus.BUSY, None


def _call_in_transaction(
    rows: QuerySet[Job], change: Callable[..., TakeoverResult], *arguments: Any
) -> TakeoverResult:
    with (
        db.write_transaction(rows),
        db.atomic_with_lock_timeout(rows.db, RETRY_SECONDS),
    ):
        return change(rows, *arguments)


def acquire_dedup_id(rows: QuerySet[Job], queue: str, dedup_id: str) -> TakeoverResult:
    """Make the dedup id available to the caller, unless another job still holds it.

    If a job has the id but its hold has ended, the id is removed from that job.
    """
    holder = db.find_holder(rows, queue, dedup_id)
    if holder is None:
        return TakeoverStatus.DONE, None
    connection = connections[rows.db]
    # Don't lock a job that certainly still holds the id, because it may be running.
    if not (dedup.holds_dedup_id(holder) and db.reads_see_latest_commits(connection)):
        holder_row = db.with_ids(rows, [holder.pk], queue=queue, dedup_id=dedup_id)
        locked = db.lock_available(dedup.annotate_dedup_state(holder_row))
        if locked and deferred.apply_now(rows, [holder.pk]):
            locked = db.lock_available(dedup.annotate_dedup_state(holder_row))
        if not locked:
            return TakeoverStatus.BUSY, None
        holder = locked[0]
    if dedup.holds_dedup_id(holder):
        return TakeoverStatus.CONFLICT, holder.pk
    release_dedup_ids(rows, [holder])
    return TakeoverStatus.DONE, None
