"""Renew and release the leases of running jobs.

A renewal extends the leases of a worker's jobs. A release makes running jobs pending
and due again before their leases end. A forced release does the same at a user's
request, for jobs whose worker hangs.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from django.db.models import QuerySet

from django_leasequeue import clock, db
from django_leasequeue.concurrency import get_concurrency_keys
from django_leasequeue.conf import conf
from django_leasequeue.jobs.actions.selection import JobSelection, split_by_status
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.jobs.rows import deferred_writes
from django_leasequeue.jobs.rows.batching import apply_in_batches
from django_leasequeue.jobs.rows.columns import JobColumns
from django_leasequeue.jobs.rows.events import RELEASED_MANUALLY
from django_leasequeue.jobs.rows.row_updates import (
    RunningJobRow,
    as_running_job_rows,
    build_not_started_columns,
    build_release_columns,
    defer_reruns,
    get_requests_during_run,
)
from django_leasequeue.limits import slots
from django_leasequeue.states import Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Seconds to retry a renewal or release after transient errors. Giving up is safe: the
# supervisor renews again soon, and a job that isn't released runs again when its lease
# ends.
RETRY_SECONDS = 5.0


class RenewalResult(NamedTuple):
    """The result of renewing the leases of the jobs from one claim, as sets of job ids.

    - `renewed`: the lease was extended.
    - `lost`: the lease has ended, or is too close to its end to be renewed safely.
    - `busy`: another transaction has locked the row. The lease is still valid, so try
      again soon.

    A job is in none of the sets if it has finished, was released or was claimed again.
    """

    renewed: set[int]
    lost: set[int]
    busy: set[int]


# A job's id and its processing_token.
type _IdAndToken = tuple[int, UUID | None]


class _LeaseExpiredDuringRenewal(Exception):
    """A lease expired between locking the rows and updating them, so the transaction is
    rolled back.
    """


def renew(rows: QuerySet[Job], tokens: list[UUID]) -> dict[UUID, RenewalResult]:
    """Extend the leases of all running jobs with these claim tokens. Return a result per token.

    Each lease gets the length configured for its queue. The number of queries doesn't
    depend on the number of jobs.
    """
    while True:
        try:
            return db.retry_transient(
                rows.db, RETRY_SECONDS, _renew_leases, rows, tokens
            )
        except _LeaseExpiredDuringRenewal:
            # Try again. The next attempt's filter excludes the job whose lease expired.
            continue


def _renew_leases(rows: QuerySet[Job], tokens: list[UUID]) -> dict[UUID, RenewalResult]:
    # Find the jobs without a lock, then lock them by primary key, so that the lock
    # order matches the worker's other writes.
    running_filter = {"processing_token__in": tokens, "status": Status.RUNNING}
    by_terms = defaultdict(set)
    jobs = db.filter_by_tokens(rows, tokens).order_by()
    for pk, queue, token in jobs.values_list("pk", "queue", "processing_token"):
        by_terms[conf.lease(queue), conf.safety_buffer(queue)].add((pk, token))
    results = {token: RenewalResult(set(), set(), set()) for token in tokens}
    for (lease, buffer), held in by_terms.items():
        ids = sorted(pk for pk, _ in held)
        valid_filter = {
            **running_filter,
            "processing_until__gt": db.DatabaseNow(buffer),
        }
        # If the database rejects a job's UPDATE, the job is reported as busy, as if its
        # row were locked.
        parts = db.update_in_bulk_or_one_by_one(
            db.filter_by_ids(rows, ids, **valid_filter),
            partial(_extend_valid_leases, rows, valid_filter, lease),
        )
        locked = set[_IdAndToken]().union(*parts)
        missed = held - locked
        busy = missed & _find_matching_leases(rows, missed, valid_filter)
        lost = (missed - busy) & _find_matching_leases(
            rows, missed - busy, running_filter
        )
        # The three sets are in the same order as the fields of RenewalResult.
        for field_index, pairs in enumerate((locked, lost, busy)):
            for pk, token in pairs:
                if token is not None:
                    results[token][field_index].add(pk)
    return results


def _extend_valid_leases(
    rows: QuerySet[Job], valid_filter: dict[str, Any], lease: float, jobs: QuerySet[Job]
) -> set[_IdAndToken]:
    """Extend the leases of the unlocked jobs in `jobs`, and return their (id, token) pairs."""
    # Read each job's claim token again now that its row is locked. Since the first
    # read, this worker may have released the job and claimed it again with a different
    # token.
    locked = set(
        db.lock_available_rows(
            jobs.order_by("pk").values_list("pk", "processing_token")
        )
    )
    renewed = db.filter_by_ids(
        rows, sorted(pk for pk, _ in locked), **valid_filter
    ).update(processing_until=db.DatabaseNow(lease))
    if renewed != len(locked):
        raise _LeaseExpiredDuringRenewal
    return locked


def _find_matching_leases(
    rows: QuerySet[Job], pairs: set[_IdAndToken], condition: dict[str, Any]
) -> set[_IdAndToken]:
    """Return the current (id, token) pairs of the jobs in `pairs` that match `condition`."""
    ids = sorted(pk for pk, _ in pairs)
    jobs = db.filter_by_ids(rows, ids, **condition) if ids else rows.none()
    return set(jobs.values_list("pk", "processing_token"))


def renew_in_task_transaction(rows: QuerySet[Job], job: ClaimedJob) -> bool:
    """Renew a job's lease from inside its task's transaction.

    Return whether the job still belongs to this run.

    The task's transaction may have blocked the regular renewals, so the lease is
    renewed even if it has already ended. On SQLite, a transaction blocks all other
    writers, so the leases of other running jobs are renewed too.
    """
    jobs = db.filter_by_ids(rows, [job.id], **_running_with_token_filter(job.token))
    still_held = any(
        db.update_in_bulk_or_one_by_one(jobs, partial(_extend_leases, job.lease))
    )
    if not db.has_row_locks(rows):
        # Skip leases that had already ended at this job's last renewal, because their
        # workers are gone.
        since = db.DatabaseNow(job.renewed_at - clock.now())
        running = rows.filter(status=Status.RUNNING, processing_until__gt=since)
        tokens = defaultdict(set)
        for queue, token in running.values_list("queue", "processing_token"):
            tokens[queue].add(token)
        for queue, queue_tokens in tokens.items():
            jobs = running.filter(queue=queue, processing_token__in=queue_tokens)
            db.update_in_bulk_or_one_by_one(
                jobs, partial(_extend_leases, conf.lease(queue))
            )
    return still_held


def _extend_leases(lease: float, jobs: QuerySet[Job]) -> int:
    """Extend the leases of the unlocked jobs in `jobs`, and return their number."""
    ids = db.lock_available_ids(jobs)
    return db.filter_by_ids(jobs, ids).update(processing_until=db.DatabaseNow(lease))


# Release by the worker that holds the token


def release(
    rows: QuerySet[Job],
    token: UUID,
    ids: Iterable[int] | None = None,
    death: str | None = None,
    solo: bool = False,
    why: str | None = None,
) -> set[int]:
    """Return a worker's running jobs to the queue, due immediately, and return their ids.

    The worker or its supervisor calls this with the `token` under which the jobs were
    claimed.

    - `ids`: release only these jobs.
    - `death`: how the worker died, if it did. This is added to each job's errors and
      counts as a crash.
    - `solo`: whether the dead worker was running only this job.
    - `why`: the reason for interrupting jobs that had started, such as a shutdown. This
      is added to each job's events.

    If neither `death` nor `why` is given, the jobs count as never started, and can
    still expire.
    """
    return db.retry_transient(
        rows.db, RETRY_SECONDS, _release_jobs, rows, token, ids, death, solo, why
    )


def _release_jobs(
    rows: QuerySet[Job],
    token: UUID,
    ids: Iterable[int] | None,
    death: str | None,
    solo: bool,
    why: str | None,
) -> set[int]:
    jobs = rows.filter(processing_token=token, status=Status.RUNNING).order_by()
    if ids is not None:
        jobs = jobs.filter(pk__in=list(ids))
    job_ids = list(jobs.values_list("pk", flat=True))
    if not job_ids:
        return set()
    # If the database rejects a job's UPDATE, the job keeps its lease until it ends.
    parts = db.update_in_bulk_or_one_by_one(
        db.filter_by_ids(rows, job_ids, **_running_with_token_filter(token)),
        partial(_release_skipping_locked, rows, token, death, solo, why),
    )
    released = [row for part in parts for row in part]
    keys = Counter(key for row in released for key in get_concurrency_keys(row))
    slots.wake_waiting_jobs(rows, keys)
    return {row.pk for row in released}


def _release_skipping_locked(
    rows: QuerySet[Job],
    token: UUID,
    death: str | None,
    solo: bool,
    why: str | None,
    jobs: QuerySet[Job],
) -> list[RunningJobRow]:
    """Release the unlocked jobs in `jobs`, and return their rows."""
    released: set[int] = set()
    locked = db.lock_available_rows(as_running_job_rows(jobs.order_by("pk")))
    locked = defer_reruns(rows, locked)
    for (buffer, *_), group in _group_rows_needing_same_update(locked, death, why):
        changes = build_release_columns(group[0], death, solo, why)
        if death is None and why is None:
            changes |= build_not_started_columns()
        ids = {row.pk for row in group}
        released |= _update_if_lease_valid(rows, token, ids, buffer, changes)
    return [row for row in locked if row.pk in released]


def _running_with_token_filter(token: UUID) -> dict[str, Any]:
    return {"processing_token": token, "status": Status.RUNNING}


def _group_rows_needing_same_update(
    jobs: Iterable[RunningJobRow], death: str | None, why: str | None
) -> Iterable[tuple[tuple[float, datetime | None, int | None], list[RunningJobRow]]]:
    """Group the rows that can be released by the same UPDATE. There is usually only one group."""
    groups = defaultdict(list)
    for row in jobs:
        can_share_update = death is None and not any(get_requests_during_run(row))
        # The event that records a release includes the time of the claim, so only jobs
        # with the same claim time can share an UPDATE. Jobs that were claimed together
        # can have different times if their queues or priorities differ.
        claimed_at = None if why is None else row.last_attempted_at
        separate_id = None if can_share_update else row.pk
        groups[conf.safety_buffer(row.queue), claimed_at, separate_id].append(row)
    return groups.items()


def _update_if_lease_valid(
    rows: QuerySet[Job],
    token: UUID,
    ids: set[int],
    buffer: float,
    changes: JobColumns,
) -> set[int]:
    """Apply `changes` to the locked jobs whose leases are still valid, and return their ids."""
    until = db.DatabaseNow(buffer)
    valid = db.filter_by_ids(
        rows, ids, **_running_with_token_filter(token), processing_until__gt=until
    )
    if valid.update(**changes) == len(ids):
        return ids
    not_updated = db.filter_by_ids(
        rows, ids, **_running_with_token_filter(token)
    ).order_by()
    return ids - set(not_updated.values_list("pk", flat=True))


# Forced release by a user


class ReleaseResult(NamedTuple):
    """The result of force_release(), as sets of job ids.

    - `released`: the jobs are pending again and belong to no worker.
    - `cancelled`: the jobs were cancelled instead, because they had a cancel request or
      a newer job had replaced them.
    - `claimed_since`: the run that the caller specified is over, and a worker has
      claimed the job again.
    - `not_running`: the jobs were pending or had finished.
    - `busy`: another transaction has locked the row; try again.
    - `gone`: the rows no longer exist.
    """

    released: set[int]
    cancelled: set[int]
    claimed_since: set[int]
    not_running: set[int]
    busy: set[int]
    gone: set[int]


def force_release(
    selection: JobSelection, claims: Mapping[int, int] | None = None
) -> ReleaseResult:
    """Release the selected running jobs from their workers, even if their leases are still valid.

    Locked rows are skipped, so this and a worker that is storing a job's outcome never
    wait for each other. A job that was asked to run again, by a dispatch with
    `Dedup(rerun=True)`, still does so.
    """
    result = ReleaseResult(set(), set(), set(), set(), set(), set())
    release = partial(_force_release_batch, selection, claims or {})
    return apply_in_batches(result, release, selection.rows, selection.ids)


def _force_release_batch(
    selection: JobSelection,
    claims: Mapping[int, int],
    rows: QuerySet[Job],
    ids: list[int],
) -> ReleaseResult:
    released: set[int] = set()
    cancelled: set[int] = set()
    with db.write_transaction(rows):
        running = db.filter_by_ids(rows, ids, status=Status.RUNNING).order_by("pk")
        locked = selection.lock(ids, as_running_job_rows(running))
        # This transaction may have cancelled a running job, which takes effect only at
        # commit. If that job has since become pending again, lock it so that no worker
        # can start it before then.
        pending_with_writes = db.filter_by_ids(
            rows,
            deferred_writes.ids_with_deferred_writes(rows, ids),
            status=Status.PENDING,
        )
        selection.lock(ids, pending_with_writes.order_by("pk").values_list("pk"))
        # Skip jobs that were claimed again since the caller read them. Every claim
        # increments `claims`, and no claim can happen while the row is locked.
        targeted = [
            row for row in locked if row.claims == claims.get(row.pk, row.claims)
        ]
        # Rows with the same new values share one UPDATE. Usually that is all of them.
        groups = defaultdict(list)
        for row in defer_reruns(rows, targeted):
            groups[get_requests_during_run(row)].append(row)
        for group in groups.values():
            changes = build_release_columns(group[0], death=None, why=RELEASED_MANUALLY)
            group_ids = {row.pk for row in group}
            db.filter_by_ids(rows, group_ids, status=Status.RUNNING).update(**changes)
            is_cancelled = changes.get("status") == Status.CANCELLED
            (cancelled if is_cancelled else released).update(group_ids)
    keys = Counter(key for row in targeted for key in get_concurrency_keys(row))
    slots.wake_waiting_jobs_on_commit(rows, keys)
    claimed_since = {row.pk for row in locked} - released - cancelled
    others = set(ids) - released - cancelled - claimed_since
    busy, not_running, gone = split_by_status(rows, others, Status.RUNNING)
    return ReleaseResult(released, cancelled, claimed_since, not_running, busy, gone)
