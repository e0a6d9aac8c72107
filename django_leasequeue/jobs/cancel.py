"""Cancel: pending jobs end at once; running ones are asked to, and end when their run stops."""

from __future__ import annotations

from collections import Counter, defaultdict
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from django.db import Error, connections
from django.db.models import F, Q, QuerySet
from django.db.models.functions import Coalesce

from django_leasequeue import db
from django_leasequeue.concurrency import slots
from django_leasequeue.fields import NOW, UTCDateTimeField
from django_leasequeue.jobs import deferred
from django_leasequeue.jobs.batching import RERUN_FOR, batches, in_batches
from django_leasequeue.jobs.columns import JobColumns
from django_leasequeue.jobs.events import CANCEL_REQUESTED, CANCELLED, event_by_user
from django_leasequeue.jobs.row_updates import NO_RERUN, cancelled
from django_leasequeue.jobs.selection import Selection
from django_leasequeue.states import Status
from django_leasequeue.workflows.dependencies import UNFINISHED

if TYPE_CHECKING:
    from django_leasequeue.models import Job


class CancelResult(NamedTuple):
    """What became of the jobs, by id.

    `cancelled`: they were pending. `requested`: they run, and are cancelled as soon as their
    tasks look for it, or end without success. `busy`: another transaction has locked the row;
    ask again.
    `unchanged`: they had ended before. `gone`: their rows were removed.
    """

    cancelled: set[int]
    requested: set[int]
    busy: set[int]
    unchanged: set[int]
    gone: set[int]


def cancel(selection: Selection) -> CancelResult:
    """Cancel the selected jobs and return what became of each.

    In the caller's transaction the request to a running job is a deferred write, so that a slow
    caller doesn't hold up the worker.
    """
    rows = selection.rows
    done = CancelResult(set(), set(), set(), set(), set())
    in_batches(done, partial(_cancel, selection), rows, selection.ids)
    for some in batches(done.requested):
        try:
            deferred.defer(rows, partial(_request, rows), some)
        except Error as error:
            if not db.is_lock_wait(error, connections[rows.db]):
                raise
            done.requested.difference_update(some)
            done.busy.update(some)
    return done


def _cancel(selection: Selection, rows: QuerySet[Job], ids: list[int]) -> CancelResult:
    with db.write_transaction(rows):
        pending = db.with_ids(rows, ids, status=Status.PENDING).order_by("pk")
        found = selection.lock(pending.values_list("pk", "concurrency_key", NOW))
        done = {pk for pk, *_ in found}
        if done:
            now = found[0][-1]
            db.with_ids(rows, done, status=Status.PENDING).update(**_cancelled(now))
    # Other jobs of the key may have waited for these to try first.
    keys = Counter(key for _, key, _ in found if key is not None)
    slots.freed_on_commit(rows, keys)
    others = dict(rows.filter(pk__in=set(ids) - done).values_list("pk", "status"))
    ended = {pk for pk, status in others.items() if status not in UNFINISHED}
    running = {pk for pk, status in others.items() if status == Status.RUNNING}
    running -= selection.no_longer_selected(running)
    busy = others.keys() - running - ended
    return CancelResult(done, running, busy, ended, set(ids) - done - others.keys())


def _request(rows: QuerySet[Job], ids: set[int]) -> None:
    """Ask the running jobs of these ids to end, and cancel those that are pending again."""
    db.retry_transient(rows.db, RERUN_FOR, _ask, rows, sorted(ids))


def _ask(rows: QuerySet[Job], ids: list[int]) -> None:
    # It waits for the lock: a job may be on its way back to pending, or from there into a
    # claim, and a read without a lock would miss it in between.
    unfinished = Q(status__in=UNFINISHED)
    statuses = rows.values_list("pk", "status", "concurrency_key", NOW)
    keys: Counter[str] = Counter()
    with db.write_transaction(rows), db.bounded_transaction(rows.db, RERUN_FOR):
        found = db.lock_if_unchanged(statuses, ids, unfinished)
        waiting = [pk for pk, status, *_ in found if status == Status.PENDING]
        running = [pk for pk, status, *_ in found if status == Status.RUNNING]
        now: Any = found[0][-1] if found else None
        if waiting:
            changes = _cancelled(now)
            db.with_ids(rows, waiting, status=Status.PENDING).update(**changes)
            keys.update(key for pk, _, key, _ in found if pk in waiting and key)
        if running:
            changes = _asked(now)
            db.with_ids(rows, running, status=Status.RUNNING).update(**changes)
    slots.freed_on_commit(rows, keys)


def _cancelled(now: datetime) -> JobColumns:
    return {**cancelled(), **event_by_user(CANCELLED, now)}


def _asked(now: datetime) -> JobColumns:
    since = Coalesce(
        F("cancel_requested_at"), db.DatabaseNow(), output_field=UTCDateTimeField()
    )
    return {
        "cancel_requested_at": since,
        **NO_RERUN,
        **event_by_user(CANCEL_REQUESTED, now),
    }


def requested(rows: QuerySet[Job], tokens: list[UUID]) -> dict[UUID, set[int]]:
    """Return the running jobs of these tokens for which a cancel was asked, by token."""
    asked = rows.filter(
        processing_token__in=tokens,
        status=Status.RUNNING,
        cancel_requested_at__isnull=False,
    )
    found: dict[UUID, set[int]] = defaultdict(set)
    for token, pk in asked.order_by().values_list("processing_token", "pk"):
        if token is not None:
            found[token].add(pk)
    return found
