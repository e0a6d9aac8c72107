"""Before a claim, recover jobs whose worker was lost and cancel jobs that didn't start in time."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import TYPE_CHECKING

from django.db import connections
from django.db.models import Q, QuerySet

from django_leasequeue import db
from django_leasequeue.concurrency import get_concurrency_keys
from django_leasequeue.jobs import expiry
from django_leasequeue.jobs.actions.action_log import log_job_changes
from django_leasequeue.jobs.rows.row_updates import (
    as_running_job_rows,
    build_release_columns,
    defer_reruns,
)
from django_leasequeue.limits import slots
from django_leasequeue.states import Status
from django_leasequeue.tasks.queue_selection import QueueSelection

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Maximum number of jobs that one claim recovers.
_MAX_RECOVERED_JOBS = 500


def process_overdue_jobs(
    rows: QuerySet[Job],
    selection: QueueSelection,
    memory: db.ClaimMemory | None = None,
) -> bool:
    """Recover running jobs whose lease ran out, and cancel pending jobs past their `expires_at`.

    Return True if there wasn't enough time to cancel them all. If there is nothing to
    do, this takes a single query.
    """
    if selection.has_wildcard:
        queue_filter = ~Q(queue__in=selection.exclude) if selection.exclude else Q()
    else:
        queue_filter = Q(queue__in=selection.named_queues)
    lease_ended = rows.filter(
        status=Status.RUNNING, processing_until__lte=db.DatabaseNow()
    )
    lost = lease_ended.filter(db.prevent_index_use(queue_filter, using=rows.db))
    lost = lost.order_by("processing_until", "id")
    first_check_at = None
    if memory and db.can_track_changes(connections[rows.db]):
        only = () if selection.has_wildcard else selection.named_queues
        first_end, first_check_at = memory.deadlines.find_overdue(
            rows, only, selection.exclude
        )
        any_lost, any_due = first_end is not None, first_check_at is not None
        if any_lost:
            lost = lost.filter(processing_until__gte=first_end)
    else:
        any_lost, any_due = db.bulk_exists(lost, expiry.get_due_expiry_checks(rows))
    if any_lost:
        parts = db.update_in_bulk_or_one_by_one(
            lost, partial(_recover_lost_jobs, rows), _MAX_RECOVERED_JOBS
        )
        slots.wake_waiting_jobs(rows, sum(parts, Counter()))
    return any_due and expiry.sweep_expired_jobs(rows, first_check_at)


def _recover_lost_jobs(rows: QuerySet[Job], lost: QuerySet[Job]) -> Counter[str]:
    """Release the `lost` jobs, whose leases have ended, in the current transaction.

    Return how many jobs were released per concurrency key, so that the caller can wake
    the jobs that wait for those keys.
    """
    freed: Counter[str] = Counter()
    locked = db.lock_available_rows(as_running_job_rows(lost), index="leasequeue_lease")
    for row in defer_reruns(rows, locked):
        freed.update(get_concurrency_keys(row))
        how = "its lease ended without a renewal"
        changes = build_release_columns(row, how, solo=bool(row.suspect))
        job_row = db.filter_by_ids(
            rows, [row.pk], processing_token=row.processing_token
        )
        if job_row.update(**changes):
            is_cancelled = changes.get("status") is Status.CANCELLED
            change = "cancelled" if is_cancelled else "recovered"
            log_job_changes(rows.db, **{change: [row.pk]})
    return freed
