"""Recovery: before a claim, release the jobs whose lease has ended and cancel expired jobs."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import TYPE_CHECKING

from django.db.models import Q, QuerySet

from django_leasequeue import db
from django_leasequeue.concurrency import concurrency_keys, slots
from django_leasequeue.jobs import expiry
from django_leasequeue.jobs.action_log import log_changes
from django_leasequeue.jobs.queues import QueueSelection
from django_leasequeue.jobs.row_updates import release_columns, rows_to_release
from django_leasequeue.states import Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Maximum number of jobs that one claim recovers.
_MAX_RECOVERED_JOBS = 500


def process_overdue_jobs(rows: QuerySet[Job], selection: QueueSelection) -> bool:
    """Release jobs whose lease has ended and cancel expired jobs.

    Return whether more jobs may have expired. This takes one statement if there is nothing to do.
    """
    if selection.accepts_all:
        queue_filter = ~Q(queue__in=selection.exclude) if selection.exclude else Q()
    else:
        queue_filter = Q(queue__in=selection.named_queues)
    lease_ended = rows.filter(
        status=Status.RUNNING, processing_until__lte=db.DatabaseNow()
    )
    lost = lease_ended.filter(db.without_index(queue_filter, using=rows.db))
    lost = lost.order_by("processing_until", "id")
    any_lost, any_due = db.bulk_exists(lost, expiry.due_checks(rows))
    if any_lost:
        parts = db.change_with_row_fallback(
            lost, partial(_recover, rows), _MAX_RECOVERED_JOBS
        )
        slots.wake_waiting(rows, sum(parts, Counter()))
    return any_due and expiry.sweep_expired_jobs(rows)


def _recover(rows: QuerySet[Job], lost: QuerySet[Job]) -> Counter[str]:
    """Release these jobs in the current transaction, and count the freed slots of each key."""
    freed: Counter[str] = Counter()
    for row in db.lock_available(rows_to_release(lost), index="leasequeue_lease"):
        freed.update(concurrency_keys(row))
        how = "its lease ended without a renewal"
        changes = release_columns(row, how, solo=bool(row.suspect))
        job_row = db.with_ids(rows, [row.pk], processing_token=row.processing_token)
        if job_row.update(**changes):
            is_cancelled = changes.get("status") is Status.CANCELLED
            change = "cancelled" if is_cancelled else "recovered"
            log_changes(rows.db, **{change: [row.pk]})
    return freed
