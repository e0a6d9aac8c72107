"""Cancel expired jobs, which are those that didn't start before their `expires_at`.

A job counts as expired as soon as that time passes, even if no worker is running: it
can't be claimed, and no longer blocks duplicates. This module only updates its status
to match. A retry that comes too late fails instead: see worker/run/outcome_rules.py.

Workers find these jobs through the Expiry table, which records when to check each job.
That works whatever the job is waiting for, such as a concurrency limit or a paused
queue. Locked rows are skipped, so any number of workers can check concurrently.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from django.db import connections
from django.db.models import Expression, F, Q, QuerySet, Value
from django.db.models.functions import Least

from django_leasequeue import clock, db
from django_leasequeue.concurrency import get_concurrency_keys
from django_leasequeue.fields import DATABASE_NOW, UTCDateTimeField
from django_leasequeue.jobs.actions import action_log
from django_leasequeue.jobs.rows import events, row_updates
from django_leasequeue.jobs.rows.batching import RETRY_SECONDS, sorted_id_batches
from django_leasequeue.limits import slots
from django_leasequeue.states import Status
from django_leasequeue.tasks.job_spec import PreparedJob

if TYPE_CHECKING:
    from django_leasequeue.models import Job
    from django_leasequeue.models.expiry import Expiry

# Maximum number of jobs checked per transaction.
BATCH_SIZE = 500
# Seconds after which a worker stops cancelling expired jobs and returns to claiming.
_MAX_SWEEP_SECONDS = 0.5
# How long to wait before checking an expired job again if it couldn't be cancelled,
# because its row was locked or a worker had claimed it.
_EXPIRY_RECHECK_DELAY = timedelta(seconds=1)
# Maximum time until a job's next expiry check, even if the job expires much later. The
# check deletes the job's Expiry row if the job has already run, which keeps unneeded
# rows from accumulating.
_MAX_EXPIRY_CHECK_DELAY = timedelta(days=1)
_EXPIRED_JOB_FILTER = {
    "status": Status.PENDING,
    "started_at__isnull": True,
    "expires_at__lte": db.DatabaseNow(),
}


def check_due_before_expiry(using: str, batch: list[PreparedJob]) -> None:
    """Raise ValueError if a job would expire before its `run_at` or the end of its delay.

    This covers the case where one value is a datetime and the other a duration, which
    can be compared only by using the database's clock.
    """
    now = None
    for job in batch:
        if isinstance(job.expires, timedelta) and job.run_at is not None:
            now = now or db.database_now(using)
            if job.expires <= job.run_at - now:
                raise ValueError(
                    f"The job could never start: it expires {job.expires.total_seconds():g} s "
                    f"after its dispatch, and is not due until {job.run_at}. Pass a later "
                    "datetime as expires, or None."
                )
        elif isinstance(job.expires, datetime) and job.delay:
            now = now or db.database_now(using)
            if job.expires - now <= job.delay:
                raise ValueError(
                    f"The job could never start: it expires at {job.expires}, and its delay is "
                    f"{job.delay.total_seconds():g} s. Pass a later expires, or None."
                )


def would_expire_before_due(using: str, holder: Job, prepared: PreparedJob) -> bool:
    """Return whether `holder` would expire before it is due, given a duplicate's expiry."""
    is_in_first_attempt = holder.started_at is not None and not holder.attempts
    if prepared.expires is None or is_in_first_attempt:
        return False
    now = db.database_now(using)
    at = (
        now + prepared.expires
        if isinstance(prepared.expires, timedelta)
        else prepared.expires
    )
    return holder.run_at > now and holder.run_at >= at


def get_expiry_checks(rows: QuerySet[Job]) -> QuerySet[Expiry]:
    """Return a queryset of all Expiry rows in the same database as `rows`."""
    return QuerySet(db.get_model_from_same_app(rows.model, "Expiry"), using=rows.db)


def get_due_expiry_checks(rows: QuerySet[Job]) -> QuerySet[Expiry]:
    """Return the Expiry rows that are due to be checked, oldest first."""
    return (
        get_expiry_checks(rows)
        .filter(check_at__lte=db.DatabaseNow())
        .order_by("check_at")
    )


def schedule_expiry_checks(
    rows: QuerySet[Job], times: dict[int, datetime | timedelta]
) -> None:
    """Schedule an expiry check for each job id in `times`. A timedelta is relative to now."""
    checks = get_expiry_checks(rows)
    features = connections[rows.db].features
    checks.bulk_create(
        [
            checks.model(pk, _next_check_time_expression(times[pk]))
            for pk in sorted(times)
        ],
        batch_size=BATCH_SIZE // 2,
        update_conflicts=True,
        update_fields=["check_at"],
        unique_fields=["pk"] if features.supports_update_conflicts_with_target else [],
    )


def _next_check_time_expression(when: datetime | timedelta) -> Expression:
    if isinstance(when, timedelta):
        return db.DatabaseNow(min(when, _MAX_EXPIRY_CHECK_DELAY))
    field = UTCDateTimeField()
    return Least(
        Value(when, field), db.DatabaseNow(_MAX_EXPIRY_CHECK_DELAY), output_field=field
    )


def seconds_until_next_check(rows: QuerySet[Job]) -> float | None:
    """Return the seconds until the next expiry check is due, or None if none is scheduled."""
    first = (
        get_expiry_checks(rows)
        .order_by("check_at")
        .values_list("check_at", DATABASE_NOW)
        .first()
    )
    return None if first is None else (first[0] - first[1]).total_seconds()


def sweep_expired_jobs(rows: QuerySet[Job], since: Expression | None = None) -> bool:
    """Cancel expired jobs for up to half a second. Return True if time ran out before the end.

    `since` is the time of the earliest check, if the caller knows it.
    """
    deadline = clock.now() + _MAX_SWEEP_SECONDS
    while _process_due_expiry_checks(rows, since) == BATCH_SIZE:
        if clock.now() >= deadline:
            return True
    return False


def _process_due_expiry_checks(rows: QuerySet[Job], since: Expression | None) -> int:
    """Process one batch of due expiry checks in a transaction, and return their number."""
    checks = get_expiry_checks(rows)
    # Find the rows without a lock, then lock them by primary key, as a dispatch does,
    # to avoid deadlocks.
    due_checks = get_due_expiry_checks(rows)
    if since is not None:
        due_checks = due_checks.filter(check_at__gte=since)
    due_ids = list(due_checks.values_list("pk", flat=True)[:BATCH_SIZE])
    with db.write_transaction(rows):
        ids = db.lock_available_ids(db.filter_by_ids(checks, due_ids))
        if not ids:
            return 0
        _cancel_expired_skipping_locked(rows, ids)
        next_checks = _get_next_check_delays(rows, ids)
        schedule_expiry_checks(rows, next_checks)
        if obsolete := set(ids) - next_checks.keys():
            db.delete_rows(db.filter_by_ids(checks, obsolete))
    return len(ids)


def _get_next_check_delays(
    rows: QuerySet[Job], ids: list[int]
) -> dict[int, datetime | timedelta]:
    """Return the delay until the next expiry check for each job in `ids` that can still expire."""
    never_started = Q(status=Status.PENDING, started_at__isnull=True)
    in_first_claim = Q(status=Status.RUNNING, started_at=F("last_attempted_at"))
    jobs = db.filter_by_ids(rows, ids, expires_at__isnull=False).order_by()
    jobs = jobs.filter(
        db.prevent_index_use(never_started | in_first_claim, using=rows.db)
    )
    times = jobs.values_list("pk", "expires_at", DATABASE_NOW)
    return {
        pk: at - now if at > now else _EXPIRY_RECHECK_DELAY for pk, at, now in times
    }


def cancel_expired(rows: QuerySet[Job], ids: Iterable[int]) -> None:
    """Cancel the expired jobs in `ids`, in batches. Write nothing if none has expired."""
    for batch in sorted_id_batches(ids):
        expired = db.filter_by_ids(rows, batch, **_EXPIRED_JOB_FILTER)
        if db.retry_transient(rows.db, RETRY_SECONDS, expired.exists):
            db.retry_transient(
                rows.db, RETRY_SECONDS, _cancel_expired_skipping_locked, rows, batch
            )


def _cancel_expired_skipping_locked(rows: QuerySet[Job], ids: Iterable[int]) -> None:
    """Cancel the expired jobs in `ids`, skipping rows that another transaction has locked."""
    expired = db.filter_by_ids(rows, ids, **_EXPIRED_JOB_FILTER).order_by("pk")
    parts = db.update_in_bulk_or_one_by_one(
        expired, partial(_lock_and_cancel_jobs, rows)
    )
    # Other jobs with the same concurrency key may be blocked behind the expired ones,
    # so wake them.
    slots.wake_waiting_jobs_on_commit(rows, sum(parts, Counter()))


def _lock_and_cancel_jobs(rows: QuerySet[Job], expired: QuerySet[Job]) -> Counter[str]:
    locked = db.lock_available_rows(
        expired.values_list("pk", "concurrency_key", "limits", DATABASE_NOW, named=True)
    )
    if locked:
        columns = row_updates.build_cancelled_columns() | events.build_event_update(
            events.EXPIRED, locked[0][-1]
        )
        ids = [pk for pk, *_ in locked]
        db.filter_by_ids(rows, ids, status=Status.PENDING).update(**columns)
        action_log.log_job_changes(rows.db, expired=ids)
    return Counter(key for row in locked for key in get_concurrency_keys(row))


def cancel_expired_before_dedup_release(
    rows: QuerySet[Job], holders: Iterable[Any]
) -> None:
    """Cancel the expired jobs among `holders`, before new jobs take over their dedup ids.

    Otherwise, a worker that read the clock just before the expiry could still start the
    old job, and both jobs would run. The caller must have locked the jobs.
    """
    ids = [
        job.pk for job in holders if job.has_expired and job.status == Status.PENDING
    ]
    if ids:
        slots.wake_waiting_jobs_on_commit(
            rows, _lock_and_cancel_jobs(rows, db.filter_by_ids(rows, ids))
        )
