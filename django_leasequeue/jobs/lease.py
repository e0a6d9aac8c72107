"""What happens to a lease between claim and settle: renew, release by the worker, forced release.

A renewal starts the leases of a worker's jobs anew. A release gives running jobs back before
their lease ends: they are pending and due again. A forced release does so for a person, of
jobs whose worker hangs.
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
from django_leasequeue.concurrency import concurrency_keys, slots
from django_leasequeue.conf import conf
from django_leasequeue.jobs import deferred
from django_leasequeue.jobs.batching import in_batches
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.jobs.columns import JobColumns
from django_leasequeue.jobs.events import BY_HAND
from django_leasequeue.jobs.row_updates import (
    RunningJobRow,
    not_started,
    release_columns,
    requests_of,
    rows_to_release,
)
from django_leasequeue.jobs.selection import Selection
from django_leasequeue.states import Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Seconds for which a renewal or a release is repeated through passing trouble. The keeper
# renews again soon anyway, and jobs that are not given back run again when their lease ends.
RERUN_FOR = 5.0


class Renewal(NamedTuple):
    """What became of the jobs of a token, by id; a job in none of the sets has left it.

    `lost`: the row still has the token, but the lease is past or within the safety buffer.
    `busy`: another transaction has locked the row; its lease still lasts, so try again soon.
    """

    renewed: set[int]
    lost: set[int]
    busy: set[int]


# A job's id and its processing_token.
_Lease = tuple[int, UUID | None]


class _LeaseEnded(Exception):
    """A lease ran out between the lock and the update: nothing of the group is written."""


def renew(rows: QuerySet[Job], tokens: list[UUID]) -> dict[UUID, Renewal]:
    """Start the leases of all running jobs of these tokens anew, each as long as its queue says.

    Returns what became of them by token. The number of statements does not rise with the jobs.
    """
    while True:
        try:
            return db.retry_transient(rows.db, RERUN_FOR, _renew, rows, tokens)
        except _LeaseEnded:
            # The condition of the next pass leaves that job out.
            continue


def _renew(rows: QuerySet[Job], tokens: list[UUID]) -> dict[UUID, Renewal]:
    # Found without a lock, then locked by primary key, as in a worker's other writes.
    mine = {"processing_token__in": tokens, "status": Status.RUNNING}
    by_terms = defaultdict(set)
    found = rows.filter(**mine).order_by()
    for pk, queue, token in found.values_list("pk", "queue", "processing_token"):
        by_terms[conf.lease(queue), conf.safety_buffer(queue)].add((pk, token))
    results = {token: Renewal(set(), set(), set()) for token in tokens}
    for (lease, buffer), held in by_terms.items():
        ids = sorted(pk for pk, _ in held)
        lasts = {**mine, "processing_until__gt": db.DatabaseNow(buffer)}
        # A job that the database refuses to renew counts as one whose row is locked.
        parts = db.apart_if_refused(
            db.with_ids(rows, ids, **lasts), partial(_extend, rows, lasts, lease)
        )
        locked = set[_Lease]().union(*parts)
        missed = held - locked
        busy = missed & _pairs(rows, missed, lasts)
        lost = (missed - busy) & _pairs(rows, missed - busy, mine)
        for place, pairs in enumerate((locked, lost, busy)):  # as Renewal has them
            for pk, token in pairs:
                if token is not None:
                    results[token][place].add(pk)
    return results


def _extend(
    rows: QuerySet[Job], lasts: dict[str, Any], lease: float, found: QuerySet[Job]
) -> set[_Lease]:
    """Renew those of these jobs that are not locked; return them with their tokens."""
    # A job may have gone from one of these tokens to another meanwhile.
    locked = set(
        db.lock_available(found.order_by("pk").values_list("pk", "processing_token"))
    )
    renewed = db.with_ids(rows, sorted(pk for pk, _ in locked), **lasts).update(
        processing_until=db.DatabaseNow(lease)
    )
    if renewed != len(locked):
        raise _LeaseEnded
    return locked


def _pairs(
    rows: QuerySet[Job], pairs: set[_Lease], condition: dict[str, Any]
) -> set[_Lease]:
    """Return those of these (id, token) pairs whose jobs meet the condition now."""
    ids = sorted(pk for pk, _ in pairs)
    found = db.with_ids(rows, ids, **condition) if ids else rows.none()
    return set(found.values_list("pk", "processing_token"))


def renew_own(rows: QuerySet[Job], job: ClaimedJob) -> bool:
    """Renew a job's lease in a transaction of its own run; return whether it is still the run's.

    Even if the lease has ended, since the transaction may have kept the supervisor from renewing
    it. On SQLite it keeps all leases from that, so those of the other running jobs are renewed,
    too.
    """
    own = {"processing_token": job.token, "status": Status.RUNNING}
    found = db.with_ids(rows, [job.id], **own)
    is_own = any(db.apart_if_refused(found, partial(_start_anew, job.lease)))
    if not db.has_row_locks(rows):
        # But not those that had ended before: their workers are gone.
        since = db.DatabaseNow(job.renewed_at - clock.now())
        running = rows.filter(status=Status.RUNNING, processing_until__gt=since)
        tokens = defaultdict(set)
        for queue, token in running.values_list("queue", "processing_token"):
            tokens[queue].add(token)
        for queue, some in tokens.items():
            found = running.filter(queue=queue, processing_token__in=some)
            db.apart_if_refused(found, partial(_start_anew, conf.lease(queue)))
    return is_own


def _start_anew(lease: float, found: QuerySet[Job]) -> int:
    """Renew those of these jobs that are not locked; return how many."""
    ids = db.lock_available(found.order_by("pk").values_list("pk", flat=True))
    return db.with_ids(found, ids).update(processing_until=db.DatabaseNow(lease))


# Release, by the worker that holds the token


def release(
    rows: QuerySet[Job],
    token: UUID,
    ids: Iterable[int] | None = None,
    death: str | None = None,
    solo: bool = False,
    why: str | None = None,
) -> set[int]:
    """Give back the running jobs of `token`, due at once, and return their ids.

    For the worker that holds the token, or its supervisor. `ids`: only these of them. `death`:
    how the worker that ran them died, which is kept in their errors and counts as a recovery;
    None for a stop and for jobs that had not started, which counts nothing. `solo`: whether
    it ran only this one. `why`: a word for why jobs that had started are given back, which
    their events keep. Without `death` and `why` the jobs count as not started, and can expire.
    """
    return db.retry_transient(
        rows.db, RERUN_FOR, _release, rows, token, ids, death, solo, why
    )


def _release(
    rows: QuerySet[Job],
    token: UUID,
    ids: Iterable[int] | None,
    death: str | None,
    solo: bool,
    why: str | None,
) -> set[int]:
    found = rows.filter(processing_token=token, status=Status.RUNNING).order_by()
    if ids is not None:
        found = found.filter(pk__in=list(ids))
    known = list(found.values_list("pk", flat=True))
    if not known:
        return set()
    # A job that the database refuses to change keeps its lease until that ends.
    parts = db.apart_if_refused(
        db.with_ids(rows, known, **_mine(token)),
        partial(_give_back, rows, token, death, solo, why),
    )
    released = [row for part in parts for row in part]
    keys = Counter(key for row in released for key in concurrency_keys(row))
    slots.wake_waiting(rows, keys)
    return {row.pk for row in released}


def _give_back(
    rows: QuerySet[Job],
    token: UUID,
    death: str | None,
    solo: bool,
    why: str | None,
    found: QuerySet[Job],
) -> list[RunningJobRow]:
    """Give back those of these jobs that are not locked; return their rows."""
    released: set[int] = set()
    locked = db.lock_available(rows_to_release(found.order_by("pk")))
    for (buffer, *_), group in _alike(locked, death, why):
        changes = release_columns(group[0], death, solo, why)
        if death is None and why is None:
            changes |= not_started()
        ids = {row.pk for row in group}
        released |= _written(rows, token, ids, buffer, changes)
    return [row for row in locked if row.pk in released]


def _mine(token: UUID) -> dict[str, Any]:
    return {"processing_token": token, "status": Status.RUNNING}


def _alike(
    found: Iterable[RunningJobRow], death: str | None, why: str | None
) -> Iterable[tuple[tuple[float, datetime | None, int | None], list[RunningJobRow]]]:
    """Return the rows in groups that share an update; nearly always it is one group."""
    groups = defaultdict(list)
    for row in found:
        plain = death is None and not any(requests_of(row))
        # One claim may have taken jobs of several lanes, each at its own time.
        since = None if why is None else row.last_attempted_at
        own = None if plain else row.pk
        groups[conf.safety_buffer(row.queue), since, own].append(row)
    return groups.items()


def _written(
    rows: QuerySet[Job],
    token: UUID,
    ids: set[int],
    buffer: float,
    changes: JobColumns,
) -> set[int]:
    """Update those of these locked rows whose leases last, and return their ids."""
    until = db.DatabaseNow(buffer)
    lasting = db.with_ids(rows, ids, **_mine(token), processing_until__gt=until)
    if lasting.update(**changes) == len(ids):
        return ids
    left = db.with_ids(rows, ids, **_mine(token)).order_by()
    return ids - set(left.values_list("pk", flat=True))


# Forced release, by a person


class ReleaseResult(NamedTuple):
    """What became of the jobs of a forced release, by id.

    `released`: they are pending, and no worker has them. `cancelled`: they have ended, since
    they had been asked to stop or were superseded. `claimed_since`: they run, but not the run that
    was meant. `not_running`: they were pending, or had ended. `busy`: another transaction has
    locked the row; ask again. `gone`: their rows were removed.
    """

    released: set[int]
    cancelled: set[int]
    claimed_since: set[int]
    not_running: set[int]
    busy: set[int]
    gone: set[int]


def force_release(
    selection: Selection, claims: Mapping[int, int] | None = None
) -> ReleaseResult:
    """Take the selected running jobs from their workers: see Job.objects.force_release.

    Whether their leases last or not. Rows that are locked are passed over, so that this never
    waits for a settle, nor a settle for it. A dispatch that asked for another run has it.
    """
    done = ReleaseResult(set(), set(), set(), set(), set(), set())
    release = partial(_force_some, selection, claims or {})
    return in_batches(done, release, selection.rows, selection.ids)


def _force_some(
    selection: Selection, claims: Mapping[int, int], rows: QuerySet[Job], ids: list[int]
) -> ReleaseResult:
    released: set[int] = set()
    cancelled: set[int] = set()
    with db.write_transaction(rows):
        running = db.with_ids(rows, ids, status=Status.RUNNING).order_by("pk")
        locked = selection.lock(rows_to_release(running))
        # A job that was asked to stop may be pending again, and must not start before the commit.
        asked = db.with_ids(
            rows, deferred.jobs_with_writes(rows, ids), status=Status.PENDING
        )
        selection.lock(asked.order_by("pk").values_list("pk"))
        # Each claim raises the number, and none can happen under the lock.
        meant = [row for row in locked if row.claims == claims.get(row.pk, row.claims)]
        # Rows that get the same columns share an update; nearly always all do.
        groups = defaultdict(list)
        for row in meant:
            groups[requests_of(row)].append(row)
        for group in groups.values():
            changes = release_columns(group[0], death=None, why=BY_HAND)
            some = {row.pk for row in group}
            db.with_ids(rows, some, status=Status.RUNNING).update(**changes)
            ended = changes.get("status") == Status.CANCELLED
            (cancelled if ended else released).update(some)
    keys = Counter(key for row in meant for key in concurrency_keys(row))
    slots.freed_on_commit(rows, keys)
    claimed_since = {row.pk for row in locked} - released - cancelled
    others = set(ids) - released - cancelled - claimed_since
    statuses = dict(rows.filter(pk__in=others).values_list("pk", "status"))
    busy = {pk for pk, status in statuses.items() if status == Status.RUNNING}
    return ReleaseResult(
        released,
        cancelled,
        claimed_since,
        not_running=statuses.keys() - busy,
        busy=busy,
        gone=others - statuses.keys(),
    )
