"""Give a dedup id to an existing job that is being retried or edited.

Only one job per queue can have a given dedup id. If another job has it, the same rule
applies as for a new dispatch: the id is taken from that job only if the job no longer
reserves it.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING, Any

from django.db import Error, IntegrityError, connections
from django.db.models import QuerySet

from django_leasequeue import clock, db, dedup
from django_leasequeue.jobs.dispatch.duplicates import release_dedup_ids
from django_leasequeue.jobs.rows import deferred_writes
from django_leasequeue.jobs.rows.batching import RETRY_SECONDS, write_with_retries

if TYPE_CHECKING:
    from django_leasequeue.models import Job


class DedupAcquireStatus(Enum):
    """The outcome of an attempt to acquire a dedup id for a job."""

    ACQUIRED = "it has the id, and was changed"
    HELD_BY_OTHER_JOB = "another job holds the id"
    ROW_LOCKED = "another transaction is changing the job that has the id"
    JOB_UNAVAILABLE = "it is locked, gone or in another status"


# A (status, job id) pair. After a conflict, the id is that of the job holding the dedup
# id, or None if the caller's transaction can't see that job.
type DedupAcquireResult = tuple[DedupAcquireStatus, int | None]


def retry_on_dedup_race(
    rows: QuerySet[Job], change: Callable[..., DedupAcquireResult], *arguments: Any
) -> DedupAcquireResult:
    """Call `change(rows, *arguments)` in a transaction, and return its result.

    Retry if a concurrent transaction takes the dedup id that the change needs. `change`
    must lock its job, call acquire_dedup_id(), and update the job if that succeeds.
    """
    connection = connections[rows.db]
    # Stop retrying after RETRY_SECONDS. The same limit applies to waiting for another
    # transaction that has taken the dedup id but doesn't commit.
    deadline = clock.now() + RETRY_SECONDS
    while True:
        try:
            return write_with_retries(rows, partial(change, rows, *arguments))
        except IntegrityError:
            # A concurrent transaction gave the dedup id to another job first. Trying
            # again will find that job, unless this transaction reads from an older
            # snapshot and so can never see it.
            if not db.reads_see_latest_commits(connection):
                return DedupAcquireStatus.HELD_BY_OTHER_JOB, None
            if clock.now() > deadline:
                raise
        except Error as error:
            if not db.is_lock_timeout(error, connection):
                raise
            return DedupAcquireStatus.ROW_LOCKED, None


def acquire_dedup_id(
    rows: QuerySet[Job], queue: str, dedup_id: str
) -> DedupAcquireResult:
    """Make the dedup id available to the caller, unless another job still holds it.

    If another job's row has the id but no longer reserves it, the id is cleared from
    that row.
    """
    holder = db.find_job_by_dedup_id(rows, queue, dedup_id)
    if holder is None:
        return DedupAcquireStatus.ACQUIRED, None
    connection = connections[rows.db]
    # If the other job certainly still reserves the dedup id, don't lock it. It may be
    # running, and the lock would block its worker.
    if not (dedup.holds_dedup_id(holder) and db.reads_see_latest_commits(connection)):
        holder_row = db.filter_by_ids(rows, [holder.pk], queue=queue, dedup_id=dedup_id)
        annotated = dedup.annotate_dedup_window_and_expiry(holder_row)
        locked = db.lock_available_rows(annotated)
        if locked and deferred_writes.apply_deferred_writes(rows, [holder.pk]):
            locked = db.lock_available_rows(annotated.all())
        if not locked:
            return DedupAcquireStatus.ROW_LOCKED, None
        holder = locked[0]
    if dedup.holds_dedup_id(holder):
        return DedupAcquireStatus.HELD_BY_OTHER_JOB, holder.pk
    release_dedup_ids(rows, [holder])
    return DedupAcquireStatus.ACQUIRED, None
