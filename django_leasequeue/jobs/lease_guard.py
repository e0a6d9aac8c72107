"""Restrict a run's writes to a row whose lease it holds, and explain why a lease was lost."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.db.models import Q, QuerySet

from django_leasequeue import db
from django_leasequeue.exceptions import JobRunAborted
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.states import Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job


def lease_of(rows: QuerySet[Job], job: ClaimedJob) -> QuerySet[Job]:
    """Return the job's row while the lease is this claim's and lasts longer than the buffer."""
    return db.with_ids(
        rows,
        [job.id],
        processing_token=job.token,
        status=Status.RUNNING,
        processing_until__gt=db.DatabaseNow(job.buffer),
    )


def own_row(rows: QuerySet[Job], job: ClaimedJob) -> QuerySet[Job]:
    """Return the job's row while no other claim has it, whether the lease lasts or not."""
    return rows.filter(pk=job.id, processing_token=job.token, status=Status.RUNNING)


_ROW_NOW = (
    "pk",
    "nonce",
    "status",
    "claims",
    "processing_token",
    "last_token",
    "cancel_requested_at",
    "superseded_by",
    "worker",
    "lasts",
)


def read_leases(
    rows: QuerySet[Job], ids: list[int], buffer: float
) -> dict[int, dict[str, Any]]:
    """Return by id what the rows of these jobs say of their leases now, without a lock.

    `lasts`: whether a lease lasts for longer than the `buffer`, in seconds.
    """
    # Read with the other columns: between two reads the row could change.
    lasts = Q(processing_until__gt=db.DatabaseNow(buffer))
    found = rows.filter(pk__in=ids).annotate(lasts=lasts)
    return {row["pk"]: row for row in found.values(*_ROW_NOW)}


def why_lost(job: ClaimedJob, row: dict[str, Any] | None, unwritten: str) -> str | None:
    """Return why the lease is not this run's any more; None if it is.

    `row`: the job's, of read_leases(). `unwritten`: what was to be written.
    """
    if row is None:
        return "its row was removed"
    if row["nonce"] != job.nonce and row["processing_token"] != job.token:
        return "its row was removed, and another job has its id"
    if row["claims"] != job.claims:
        return "another worker has claimed it since"
    if row["status"] != Status.RUNNING or row["processing_token"] != job.token:
        return f"it was released and is now {row['status']}"
    return None if row["lasts"] else f"its lease expired before {unwritten}"


def check_claim(rows: QuerySet[Job], job: ClaimedJob) -> None:
    """Raise JobRunAborted unless the row has the run's token, whether the lease lasts or not."""
    row = read_leases(rows, [job.id], job.buffer).get(job.id)
    if row is None or row["processing_token"] != job.token:
        raise JobRunAborted(job.id, why_lost(job, row, "") or "")
