"""Cancel jobs.

A pending job is cancelled immediately. A running job gets a cancel request, and ends
when its run stops. If the request is to terminate the job, its supervisor stops the run.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from django.db import Error, connections
from django.db.models import F, Q, QuerySet
from django.db.models.functions import Coalesce

from django_leasequeue import db
from django_leasequeue.concurrency import get_concurrency_keys
from django_leasequeue.fields import DATABASE_NOW, UTCDateTimeField
from django_leasequeue.jobs.actions.selection import JobSelection
from django_leasequeue.jobs.rows import deferred_writes
from django_leasequeue.jobs.rows.batching import (
    apply_in_batches,
    sorted_id_batches,
    write_with_retries,
)
from django_leasequeue.jobs.rows.columns import JobColumns
from django_leasequeue.jobs.rows.events import (
    CANCEL_REQUESTED,
    CANCELLED,
    build_user_event_update,
    build_user_event_update_per_job,
    is_termination_requested,
)
from django_leasequeue.jobs.rows.row_updates import (
    CLEAR_RERUN_REQUEST,
    build_cancelled_columns,
)
from django_leasequeue.jobs.workflows.dependencies import UNFINISHED_STATUSES
from django_leasequeue.limits import slots
from django_leasequeue.states import Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job


class CancelResult(NamedTuple):
    """The result of cancel(), as sets of job ids.

    - `cancelled`: the jobs were pending and are now cancelled.
    - `requested`: the jobs are running. Each is cancelled as soon as its task checks
      for the request, or its run ends without success.
    - `busy`: another transaction kept the row locked for a few seconds; try again.
    - `unchanged`: the jobs had already finished.
    - `gone`: the rows no longer exist.
    """

    cancelled: set[int]
    requested: set[int]
    busy: set[int]
    unchanged: set[int]
    gone: set[int]


def cancel(selection: JobSelection, terminate: bool = False) -> CancelResult:
    """Cancel the selected jobs and return a CancelResult.

    A running job is only asked to stop. If the caller is in a transaction, that request
    is written after the commit. Writing it earlier would keep the job's row locked, and
    block its worker, until the transaction ends.
    """
    rows = selection.rows
    result = CancelResult(set(), set(), set(), set(), set())
    unwritten: set[int] = set()
    request = partial(_request_cancel, selection, terminate, unwritten)
    for ids in selection.iter_attempts(result.busy):
        apply_in_batches(result, partial(_cancel_batch, selection), rows, ids)
        for batch in sorted_id_batches(result.requested.intersection(ids)):
            try:
                deferred_writes.defer_until_commit(
                    rows, request, batch, is_cancel_request=True
                )
            except Error as error:
                if not db.is_lock_timeout(error, connections[rows.db]):
                    raise
    result.requested.difference_update(unwritten)
    result.busy.update(unwritten)
    return result


def _cancel_batch(
    selection: JobSelection, rows: QuerySet[Job], ids: list[int]
) -> CancelResult:
    """Cancel the pending jobs among `ids`, and classify the other jobs by status."""
    with db.write_transaction(rows):
        pending = db.filter_by_ids(rows, ids, status=Status.PENDING).order_by("pk")
        columns = "pk", "concurrency_key", "limits", DATABASE_NOW
        locked = selection.lock(ids, pending.values_list(*columns, named=True))
        cancelled_ids = {pk for pk, *_ in locked}
        if cancelled_ids:
            now = locked[0][-1]
            db.filter_by_ids(rows, cancelled_ids, status=Status.PENDING).update(
                **_build_cancel_columns(now)
            )
    # Other jobs with the same concurrency key may be blocked behind the cancelled ones,
    # so wake them.
    keys = Counter(key for row in locked for key in get_concurrency_keys(row))
    slots.wake_waiting_jobs_on_commit(rows, keys)
    other_statuses = dict(
        rows.filter(pk__in=set(ids) - cancelled_ids).values_list("pk", "status")
    )
    ended = {
        pk for pk, status in other_statuses.items() if status not in UNFINISHED_STATUSES
    }
    running = {pk for pk, status in other_statuses.items() if status == Status.RUNNING}
    running -= selection.find_ids_no_longer_matching(running)
    busy = other_statuses.keys() - running - ended
    return CancelResult(
        cancelled_ids,
        running,
        busy,
        ended,
        set(ids) - cancelled_ids - other_statuses.keys(),
    )


def _request_cancel(
    selection: JobSelection, terminate: bool, unwritten: set[int], ids: set[int]
) -> None:
    """Ask the running jobs in `ids` to stop, and cancel any that have become pending again.

    Stale jobs are added to `unwritten`, as are those that weren't reached before an error.
    """
    rows = selection.rows
    # Wait for locked rows, since a worker may be requeuing or claiming a job that would
    # otherwise miss its cancellation. Write the other rows first, since the wait may fail.
    for may_wait in (False, True):
        write = partial(
            _write_cancel_requests, selection, terminate, sorted(ids), may_wait
        )
        try:
            written, stale, keys = write_with_retries(rows, write)
        except Error:
            unwritten.update(ids)
            raise
        slots.wake_waiting_jobs_on_commit(rows, keys)
        unwritten.update(stale)
        if not (ids := ids - written - stale):
            return


def _write_cancel_requests(
    selection: JobSelection, terminate: bool, ids: list[int], may_wait: bool
) -> tuple[set[int], set[int], Counter[str]]:
    """Write the requests. Return the written ids, the stale ids and the freed concurrency keys."""
    rows = selection.rows
    columns = "pk", "status", "claims", "concurrency_key", "limits", DATABASE_NOW
    if may_wait:
        statuses = rows.values_list(*columns, named=True)
        unfinished = Q(status__in=UNFINISHED_STATUSES)
        locked = db.lock_rows_still_matching(statuses, ids, unfinished)
    else:
        jobs = db.filter_by_ids(rows, ids, status__in=UNFINISHED_STATUSES).order_by(
            "pk"
        )
        locked = db.lock_available_rows(jobs.values_list(*columns, named=True))
    stale = selection.find_stale_ids([row.pk for row in locked], locked=True)
    locked = [row for row in locked if row.pk not in stale]
    keys: Counter[str] = Counter()
    pending = [pk for pk, status, *_ in locked if status == Status.PENDING]
    running = {row.pk: row.claims for row in locked if row.status == Status.RUNNING}
    now: Any = locked[0][-1] if locked else None
    if pending:
        changes = _build_cancel_columns(now)
        db.filter_by_ids(rows, pending, status=Status.PENDING).update(**changes)
        cancelled = (row for row in locked if row.status == Status.PENDING)
        keys.update(key for row in cancelled for key in get_concurrency_keys(row))
    if running:
        changes = _build_cancel_request_columns(now)
        if terminate:
            # The event outlasts this run, so the claim count keeps it from ending a later one.
            details = {pk: {"terminate": claims} for pk, claims in running.items()}
            changes |= build_user_event_update_per_job(CANCEL_REQUESTED, now, details)
        db.filter_by_ids(rows, running, status=Status.RUNNING).update(**changes)
    return {row.pk for row in locked}, stale, keys


def _build_cancel_columns(now: datetime) -> JobColumns:
    return {**build_cancelled_columns(), **build_user_event_update(CANCELLED, now)}


def _build_cancel_request_columns(now: datetime) -> JobColumns:
    requested_at = Coalesce(
        F("cancel_requested_at"), db.DatabaseNow(), output_field=UTCDateTimeField()
    )
    return {
        "cancel_requested_at": requested_at,
        **CLEAR_RERUN_REQUEST,
        **build_user_event_update(CANCEL_REQUESTED, now),
    }


def get_cancel_requests(
    rows: QuerySet[Job], tokens: list[UUID]
) -> dict[UUID, set[int]]:
    """Return the ids of running jobs that have a cancel request, grouped by claim token."""
    jobs = db.filter_by_tokens(rows, tokens).filter(cancel_requested_at__isnull=False)
    ids_by_token: dict[UUID, set[int]] = defaultdict(set)
    for token, pk in jobs.order_by().values_list("processing_token", "pk"):
        if token is not None:
            ids_by_token[token].add(pk)
    return ids_by_token


def get_termination_requests(
    rows: QuerySet[Job], ids: Collection[int]
) -> set[tuple[UUID, int]]:
    """Return (claim token, job id) for the jobs in `ids` whose current run must be terminated."""
    jobs = db.filter_by_ids(rows, ids).order_by()
    return {
        (token, pk)
        for token, pk, events, claims in jobs.values_list(
            "processing_token", "pk", "events", "claims"
        )
        if token is not None and is_termination_requested(events, claims)
    }
