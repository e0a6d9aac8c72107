"""Keep a worker from writing to a job whose lease it has lost, and explain why it was lost."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.db.models import Q, QuerySet

from django_leasequeue import db
from django_leasequeue.exceptions import JobRunAborted
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.states import Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job


def row_with_valid_lease(rows: QuerySet[Job], job: ClaimedJob) -> QuerySet[Job]:
    """Return a queryset that matches the job only while this run holds its lease.

    The lease counts as lost shortly before it ends, once less than `job.safety_buffer`
    seconds remain.
    """
    return db.filter_by_ids(
        rows,
        [job.id],
        processing_token=job.token,
        status=Status.RUNNING,
        processing_until__gt=db.DatabaseNow(job.safety_buffer),
    )


def row_with_claim_token(rows: QuerySet[Job], job: ClaimedJob) -> QuerySet[Job]:
    """Return a queryset that matches the job while it has this run's token, even if the
    lease ended.
    """
    return rows.filter(pk=job.id, processing_token=job.token, status=Status.RUNNING)


_LEASE_COLUMNS = (
    "pk",
    "nonce",
    "status",
    "claims",
    "processing_token",
    "last_token",
    "cancel_requested_at",
    "superseded_by",
    "worker",
    "has_valid_lease",
)


def read_leases(
    rows: QuerySet[Job], ids: list[int], buffer: float
) -> dict[int, dict[str, Any]]:
    """Read the current lease columns of these jobs without locking, and return them by job id.

    "has_valid_lease" is True if more than `buffer` seconds of the lease remain.
    """
    # Check the lease in the same query as the other columns, because the row could
    # change between two queries.
    has_valid_lease = Q(processing_until__gt=db.DatabaseNow(buffer))
    jobs = rows.filter(pk__in=ids).annotate(has_valid_lease=has_valid_lease)
    return {row["pk"]: row for row in jobs.values(*_LEASE_COLUMNS)}


def get_lease_loss_reason(
    job: ClaimedJob, row: dict[str, Any] | None, failed_write: str
) -> str | None:
    """Return why this run has lost the job's lease, or None if it still holds it.

    `row` holds the job's current column values, or is None if the job was deleted.
    `failed_write` completes the message "its lease expired before ...".
    """
    if row is None:
        return "its row was removed"
    if row["nonce"] != job.nonce and row["processing_token"] != job.token:
        return "its row was removed, and another job has its id"
    if row["claims"] != job.claims:
        return "another worker has claimed it since"
    if row["status"] != Status.RUNNING or row["processing_token"] != job.token:
        return f"it was released and is now {row['status']}"
    return (
        None if row["has_valid_lease"] else f"its lease expired before {failed_write}"
    )


def check_claim_token(rows: QuerySet[Job], job: ClaimedJob) -> None:
    """Raise JobRunAborted if the job's row no longer has this run's claim token.

    An expired lease alone doesn't raise.
    """
    row = read_leases(rows, [job.id], job.safety_buffer).get(job.id)
    if row is None or row["processing_token"] != job.token:
        raise JobRunAborted(job.id, get_lease_loss_reason(job, row, "") or "")
