"""Claim: a worker takes pending jobs that are due; from then on they run, on its lease.

Before that, running jobs whose lease is past become pending again, and jobs that have expired
are cancelled.

A claim goes lane by lane in claim order. It reads and locks rows through the claim index,
passing over those that are locked (SKIP LOCKED), and updates what it has locked; on SQLite
under the write lock. That read brings all that a run needs. If candidates were read without
a lock, all workers would want the same rows.

Jobs under which a worker was lost are claimed apart from all others, since they run solo: see
docs/workers.md.

A claim skips a job that is due if

- its queue is paused (LANES in db/postgresql.py, mysql.py, sqlite.py), or not one of the
  worker's (_claim, by QueueSelection.rank);
- `blocked` in its row says that it waits for a group, for predecessors, for a slot or for its turn
  in a line (states.py has the values); workflows/groups.py, workflows/followers.py,
  concurrency/slots.py and concurrency/lines.py end those waits;
- it has expired (_NOT_EXPIRED in the statements);
- it is solo and the claim is for others, or the reverse (worker/child/loop.py, SoloPolicy);
- the claim reaches its limit before it (worker/child/executor.py, Executor.room), or reads no
  further past jobs that must wait (claim_chosen in db/statements.py);
- another transaction has its row locked (SKIP LOCKED in the statements), or the database refused
  to change the row within the last minute (db/locks.py), or over 100 refused rows precede it
  (_around_refusals);
- its key has no free slot, or only one for an earlier job, or another claim has the key locked
  (concurrency/admission.py);
- it is limited, and one of its limits has no room for it (concurrency/lines.py); or it is, or comes
  after, a limited job that the worker could not start at once (claim_chosen);
- it has a key, and was dispatched after this claim had seen no job with one;
- the answer to the last claim was lost: then this one returns only what that one took.

No claim is sent while the process is full, has had its share of --stop-after or --max-jobs, stops,
runs a solo job, or waits for its other jobs to end before it runs one (worker/child/loop.py), nor
while the database or the supervisor can't be reached (worker/child/claimer.py).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from django.db import Error, transaction
from django.db.models import Q, QuerySet

from django_leasequeue import clock, db
from django_leasequeue.claim_order import LANE_ORDER
from django_leasequeue.concurrency import concurrency_keys, lines, slots
from django_leasequeue.concurrency.admission import Admission, MissingSlots
from django_leasequeue.conf import conf
from django_leasequeue.fields import read_json
from django_leasequeue.jobs import expiry
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.jobs.queues import QueueSelection
from django_leasequeue.jobs.row_updates import (
    log_changes,
    release_columns,
    rows_to_release,
)
from django_leasequeue.states import Blocked, Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Seconds for which a claim is repeated through passing trouble; the worker's loop asks again
# anyway.
RERUN_FOR = 5.0
# Jobs that the database refuses to change, past which one claim looks for others.
_REFUSALS = 100
# Jobs whose leases are past that one claim makes pending.
_RECOVERED = 500
# Where a row that a claim returns has the first field of a ClaimedJob.
_FIRST = db.ClaimedRow._fields.index("id")


class Claim(NamedTuple):
    """What a claim returns.

    `jobs`: in the order in which they are to be run. `due_in`: seconds until the next
    job is due that the same claim would take; 0 or less if more are due now, None if there is
    none. `solo_due`: whether solo jobs were due; `keyed`: whether jobs with a concurrency key
    were. `moved_lines`: whether waiting lines have changed, so that another claim may find more.
    """

    jobs: list[ClaimedJob]
    due_in: float | None
    solo_due: bool = False
    keyed: bool = False
    # Whether expired jobs may be left to cancel: the next claim should look again.
    more_expired: bool = False
    moved_lines: bool = False


def claim(
    rows: QuerySet[Job],
    selection: QueueSelection,
    limit: int,
    token: UUID,
    worker: str,
    expired: bool,
    since: float | None,
    solo: bool,
    at_once: int | None = None,
) -> Claim:
    """Take up to `limit` jobs for `worker` under `token`, and return them.

    `solo`: whether to take solo jobs, or all others. `expired`: whether to look first for
    leases that are past, and for jobs that have expired.

    `since`: None for a fresh token. If the answer to a claim was lost,
    the time by `clock.now()` at which it was first sent: then the jobs that it took are
    returned, as far as their leases last, and no others are taken. Raises the database's
    error if passing trouble does not pass within 5 s.

    `at_once`: how many of the jobs the worker starts at once; None if all. Limited jobs are not
    claimed beyond that.
    """
    if since is not None:
        found = db.retry_transient(rows.db, RERUN_FOR, db.claimed_rows, rows, token)
        claimed = _jobs(found, selection, token, worker, since)
        return Claim([job for job in claimed if job.is_held], 0.0)

    def take() -> Claim:
        more = expired and _end_overdue(rows, selection)
        done = _claim(rows, selection, limit, token, worker, expired, solo, at_once)
        return done._replace(due_in=0.0, more_expired=True) if more else done

    return db.retry_transient(rows.db, RERUN_FOR, take)


def _claim(
    rows: QuerySet[Job],
    selection: QueueSelection,
    limit: int,
    token: UUID,
    worker: str,
    expired: bool,
    solo: bool,
    at_once: int | None,
) -> Claim:
    sent_at = clock.now()
    wanted = None if selection.accepts_all else selection.named
    seen, line_due_in = db.lanes_and_lines(rows, wanted)
    moved = line_due_in is not None and line_due_in <= 0 and lines.advance_due(rows)
    if moved:
        seen, line_due_in = db.lanes_and_lines(rows, wanted)
    lanes = sorted(
        (selection.rank(lane.queue), -lane.priority, lane.due_in, lane)
        for lane in seen
        if selection.rank(lane.queue) is not None
    )
    waits = [wait for _, _, wait, lane in lanes if lane.solo == solo]
    if line_due_in is not None and not solo:
        waits.append(line_due_in)
    due = [lane for _, _, wait, lane in lanes if wait <= 0 and lane.solo == solo]
    solo_due = any(wait <= 0 and lane.solo for _, _, wait, lane in lanes)
    # If nothing is due, no lock is taken and no transaction opened.
    if not due:
        return Claim([], min(waits, default=None), solo_due, moved_lines=moved)
    targets = [_target(lane, token, worker) for lane in due]
    unwritable = db.unwritable_jobs(rows.db)
    try:
        if due[0].any_keyed or unwritable or any(lane.limited for lane in due):
            found, admission = _claim_chosen(
                rows, limit, targets, unwritable, at_once=at_once
            )
            keyed, moved = admission.saw_keys, moved or admission.moved_lines
        else:
            found, keyed = db.claim(rows, limit, targets), False
    except Error as error:
        if not db.is_refusal(error, transaction.get_connection(rows.db)):
            raise
        if at_once is not None and any(lane.limited for lane in due):
            limit = min(limit, at_once)
        found, keyed = _around_refusals(rows, limit, targets, unwritable), False
    if expired and not found and not keyed:
        # An expired job without a planned check, as from a fixture, would stay due for ever.
        for target in targets:
            heads = _due(rows, target, unwritable).values_list("pk", "expires_at")
            if ids := [pk for pk, at in heads[: expiry.ROWS] if at is not None]:
                expiry.cancel_among(rows, ids)
    if unwritable and not found:
        # These are left alone, so they must not count as due.
        waits = [wait for wait in waits if wait > 0]
        waits += [0.0 for target in targets if _due(rows, target, unwritable).exists()]
    claimed = _jobs(found, selection, token, worker, sent_at)
    due_in = min(waits, default=None)
    return Claim(claimed, due_in, solo_due, keyed, moved_lines=moved)


def _target(lane: db.Lane, token: UUID, worker: str) -> dict[str, Any]:
    """Return a lane as the target of a claim: the parameters of its statements."""
    return {
        "queue": lane.queue,
        "priority": lane.priority,
        "suspect": int(lane.solo),
        "limited": lane.limited,
        **_written(token, worker, lane.queue),
    }


def _written(token: UUID, worker: str, queue: str) -> dict[str, Any]:
    """Return the values that a claim writes into a row, by the names of its statements."""
    return {"token": token.hex, "worker": worker, "lease": conf.lease(queue)}


def _around_refusals(
    rows: QuerySet[Job],
    limit: int,
    targets: list[dict[str, Any]],
    unwritable: list[int],
) -> list[db.ClaimedRow]:
    """Take jobs one by one, without those that the database refuses to change."""
    found: list[db.ClaimedRow] = []

    def take(target: dict[str, Any], pk: int) -> bool:
        some, _ = _claim_chosen(
            rows, 1, [{**target, "id": pk, "even_if_not_due": False}]
        )
        found.extend(some)
        return len(found) < limit

    # All or none, so that a repeated claim knows which jobs it took.
    with db.write_transaction(rows):
        for target in targets:
            if len(found) < limit:
                ids = _due(rows, target, unwritable)[: limit + _REFUSALS]
                db.around_refusals(rows, ids, partial(take, target))
    return found


def _due(
    rows: QuerySet[Job], target: dict[str, Any], unwritable: list[int]
) -> QuerySet[Job, int]:
    """Return the ids of a lane's due jobs, in order."""
    lane = {name: target[name] for name in ("suspect", "queue", "priority")}
    lane |= (
        {"blocked": Blocked.NO_BUT_LIMITED, "limits__isnull": False}
        if target["limited"]
        else {"blocked": Blocked.NO}
    )
    due = rows.filter(status=Status.PENDING, run_at__lte=db.DatabaseNow(), **lane)
    due = db.but_for(due, unwritable) if unwritable else due
    return due.order_by(*LANE_ORDER).values_list("pk", flat=True)


def claim_job(
    rows: QuerySet[Job], pk: int, token: UUID, worker: str
) -> ClaimedJob | None:
    """Take the job of this id for `worker` if it is pending, due or not, and return it.

    A caller that names a job wants that one: it is taken from a paused queue too, and before
    jobs of its concurrency key that have waited longer. Returns None if it is not pending, has
    expired, waits for something other than a limit, exceeds a limit, or has its row locked by
    another transaction. Raises the database's error if passing trouble does not pass within 5 s.
    """
    return db.retry_transient(rows.db, RERUN_FOR, _claim_job, rows, pk, token, worker)


def _claim_job(
    rows: QuerySet[Job], pk: int, token: UUID, worker: str
) -> ClaimedJob | None:
    sent_at = clock.now()
    queue = rows.filter(pk=pk).values_list("queue", flat=True).first()
    if queue is None:
        return None
    target = {"id": pk, "even_if_not_due": True, **_written(token, worker, queue)}
    found, _ = _claim_chosen(rows, 1, [target], marking=False)
    claimed = _jobs(found, QueueSelection(), token, worker, sent_at)
    return claimed[0] if claimed else None


def _claim_chosen(
    rows: QuerySet[Job],
    limit: int,
    targets: list[dict[str, Any]],
    unwritable: Iterable[int] = (),
    marking: bool = True,
    at_once: int | None = None,
) -> tuple[list[db.ClaimedRow], Admission]:
    """Take jobs that no limit holds back; return them, and the admission that has decided."""
    busy = set[int]() if any(target.get("limited") for target in targets) else None
    while True:
        admission = Admission(rows, marking, busy)
        admit = admission.admit
        try:
            found = db.claim_chosen(
                rows,
                limit,
                admission.until_it_gives_way(targets),
                admit,
                unwritable=unwritable,
                at_once=at_once,
            )
        except MissingSlots as error:
            slots.make_rows(rows, error.keys)
        except lines.MissingLines as error:
            lines.make_lines(rows, error.limits)
        else:
            admission.wake_if_freed()
            # After it has given way, it looks for jobs that need none of the busy limits.
            if found or not admission.gives_way:
                return found, admission


def _jobs(
    found: Iterable[db.ClaimedRow],
    selection: QueueSelection,
    token: UUID,
    worker: str,
    sent_at: float,
) -> list[ClaimedJob]:
    """Return the jobs of these rows, sorted as they are to be run."""
    claimed = []
    of_queues: dict[str, tuple[int | None, float, float]] = {}
    for row in found:
        if row.queue not in of_queues:
            lease, buffer = conf.lease(row.queue), conf.safety_buffer(row.queue)
            of_queues[row.queue] = selection.rank(row.queue), lease, buffer
        rank, lease, buffer = of_queues[row.queue]
        values: tuple[Any, ...] = (*row[_FIRST:], worker, token, lease, buffer, sent_at)
        job = ClaimedJob(*values)
        job.timeout = row.timeout
        job.due_at, job.trace_context = row.run_at, row.trace_context
        job.nonce, job.created_at = row.nonce, row.created_at
        if row.unblocked_at is not None:
            job.due_at = max(row.run_at, row.unblocked_at)
        if row.expires_in is not None:
            job.start_by = sent_at + row.expires_in
        if row.limits is not None:
            job.limits = read_json(row.limits)
        # Limited jobs first: they were claimed for places that are free now.
        claimed.append((row.limits is None, rank, row.sort_key, job))
    claimed.sort(key=itemgetter(0, 1, 2))
    return [job for *_, job in claimed]


def _end_overdue(rows: QuerySet[Job], selection: QueueSelection) -> bool:
    """Release jobs whose lease is past, and cancel expired ones; return whether more have expired.

    One statement if there is nothing to do.
    """
    if selection.accepts_all:
        chosen = ~Q(queue__in=selection.exclude) if selection.exclude else Q()
    else:
        chosen = Q(queue__in=selection.named)
    past = rows.filter(status=Status.RUNNING, processing_until__lte=db.DatabaseNow())
    lost = past.filter(db.without_index(chosen, using=rows.db))
    lost = lost.order_by("processing_until", "id")
    any_lost, any_due = db.which_have_rows(lost, expiry.due_checks(rows))
    if any_lost:
        parts = db.apart_if_refused(lost, partial(_recover, rows), _RECOVERED)
        slots.wake_waiting(rows, sum(parts, Counter()))
    return any_due and expiry.sweep(rows)


def _recover(rows: QuerySet[Job], lost: QuerySet[Job]) -> Counter[str]:
    """Release these jobs in the transaction at hand; return how many slots became free by key."""
    freed: Counter[str] = Counter()
    for row in db.lock_available(rows_to_release(lost), through="leasequeue_lease"):
        freed.update(concurrency_keys(row))
        how = "its lease ended without a renewal"
        changes = release_columns(row, how, solo=bool(row.suspect))
        same = db.with_ids(rows, [row.pk], processing_token=row.processing_token)
        if same.update(**changes):
            is_cancelled = changes["status"] is Status.CANCELLED
            change = "cancelled" if is_cancelled else "recovered"
            log_changes(rows.db, **{change: [row.pk]})
    return freed
