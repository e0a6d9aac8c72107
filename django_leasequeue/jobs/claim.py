"""Claim due jobs for a worker, which holds a lease on each job while it runs.

A claim has three steps:

1. Periodically, it recovers jobs whose lease has ended and cancels expired ones (recovery.py).
2. It polls for lanes (the jobs of one queue and priority) that are due, without taking a lock.
3. It starts jobs, lane by lane in claim order, on one of two paths. Without limits, that is one
   UPDATE per lane. With limits (concurrency keys or rates), it locks rows, lets an Admission choose
   among them, and starts the chosen jobs. MySQL and MariaDB always take the second path.

Step 3 locks rows as it reads them, and skips those that are locked (SKIP LOCKED; SQLite has one
write lock instead). If candidates were read without a lock, all workers would compete for the same
rows. Jobs whose worker was lost are claimed separately, since they run solo: see docs/workers.md.

A claim skips a job that is due if

- its queue is paused (NOT_PAUSED in db/base.py), or is not one of the worker's (_poll);
- it is blocked by a group, by predecessors, by a slot or by a waiting line (Blocked in states.py);
- it has expired (not_expired in db/base.py);
- it is solo and the claim is for other jobs, or the reverse (SoloPolicy in worker/child/loop.py);
- the claim reaches its limit first (see Executor in worker/child/executor.py), or stops reading
  after many jobs that must wait (_start_admitted);
- another transaction has locked its row, or the database refused to change the row within the last
  minute (unwritable_job_ids in db/), or over 100 refused rows precede it (_start_one_by_one);
- its key has no free slot, or only one for an earlier job, or another claim has locked the key
  (concurrency/admission.py);
- it is limited, and one of its limits is exhausted (concurrency/lines.py); or it is, or comes
  after, a limited job that the worker could not start immediately (_start_with_limits);
- it has a key, and was dispatched after this claim's poll had found no job with a key;
- the reply to the last claim was lost, so that only that claim's jobs are returned (find_claimed).

No claim is sent while the process is full, has reached its share of --stop-after or --max-jobs, is
stopping, runs a solo job, or waits for its other jobs to end before it runs one
(worker/child/loop.py), nor while the database or the supervisor is unreachable
(worker/child/claimer.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple
from uuid import UUID

from django.db import Error, connections
from django.db.models import QuerySet

from django_leasequeue import clock, db
from django_leasequeue.claim_order import LANE_ORDER, claim_sort_key
from django_leasequeue.concurrency import lines, slots
from django_leasequeue.concurrency.admission import Admission, MissingSlots
from django_leasequeue.conf import conf
from django_leasequeue.jobs import expiry
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.jobs.queues import QueueSelection
from django_leasequeue.jobs.recovery import process_overdue_jobs
from django_leasequeue.states import Blocked, Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Seconds to retry a claim after transient errors. After that, the worker's loop tries again.
RETRY_SECONDS = 5.0
# Maximum number of unwritable rows (for example, rejected by a trigger) that one claim
# skips per lane (queue and priority).
_MAX_UNWRITABLE_ROWS = 100
# If a limit blocks some of the jobs that a claim has read, the claim reads further
# jobs, in growing batches. These constants bound the number of reads and their size.
_MAX_READS = 5
_MIN_REREAD_ROWS, _MAX_REREAD_ROWS = 50, 500


@dataclass(frozen=True, slots=True, kw_only=True)
class ClaimRequest:
    """The parameters of a claim: which jobs a worker wants, and how many."""

    selection: QueueSelection
    limit: int
    token: UUID
    worker: str
    # Whether to claim only solo jobs, which run in a process of their own, instead of
    # ordinary jobs.
    solo: bool = False
    # Whether to first recover jobs whose lease has ended, and cancel expired jobs.
    check_overdue: bool = False
    # How many jobs the worker can start immediately. None means all of them.
    free_threads: int | None = None

    @property
    def max_limited_jobs(self) -> int:
        """The maximum number of limited jobs (with a rate or several concurrency keys) to claim.

        Such jobs must start immediately, so they aren't prefetched.
        """
        return (
            self.limit
            if self.free_threads is None
            else min(self.limit, self.free_threads)
        )

    def target(self, lane: db.Lane) -> db.ClaimTarget:
        """Return the parameters of the SQL that claims jobs from a lane (queue and priority)."""
        return db.ClaimTarget(
            token=self.token,
            worker=self.worker,
            lease_seconds=conf.lease(lane.queue),
            lane=lane,
        )


class Claim(NamedTuple):
    """The result of a claim."""

    # The claimed jobs, in the order in which they should run.
    jobs: list[ClaimedJob]
    # Seconds until the same request would find a due job. It is 0 or less if more jobs
    # may be due now, and None if no job is waiting.
    seconds_until_due: float | None
    # Whether solo jobs, which need a process of their own, were due.
    solo_due: bool = False
    # Whether jobs with a concurrency key were due.
    has_keyed_jobs: bool = False
    # Whether more expired jobs may remain, so that the next claim should check again.
    more_expired: bool = False
    # Whether the claim advanced the waiting line of a limit, so that another claim may
    # find more jobs.
    moved_lines: bool = False


class _PollResult(NamedTuple):
    """The result of polling for due jobs, which a claim does before it takes any lock."""

    # The lanes (queue and priority) that have due jobs, in claim order.
    due_lanes: list[db.Lane]
    # Seconds until each requested lane has a due job, and until the next waiting line is due.
    seconds_until_due: list[float]
    solo_due: bool
    moved_lines: bool


class _StartResult(NamedTuple):
    """The rows that a claim has marked as running, and what it found out about limits."""

    rows: list[db.ClaimedRow]
    saw_keyed_jobs: bool = False
    moved_lines: bool = False


def claim(rows: QuerySet[Job], request: ClaimRequest) -> Claim:
    """Mark due jobs as running for the requesting worker, and return them.

    Raise the database's error if a transient error lasts longer than RETRY_SECONDS.
    """
    return db.retry_transient(rows.db, RETRY_SECONDS, _claim, rows, request)


def _claim(rows: QuerySet[Job], request: ClaimRequest) -> Claim:
    more_expired = request.check_overdue and process_overdue_jobs(
        rows, request.selection
    )
    sent_at = clock.now()
    poll = _poll(rows, request)
    started, waits = _StartResult([]), poll.seconds_until_due
    # If nothing is due, no lock is taken and no transaction is opened.
    if poll.due_lanes:
        unwritable = db.unwritable_job_ids(rows.db)
        started = _start(rows, request, poll.due_lanes, unwritable)
        if not started.rows and request.check_overdue and not started.saw_keyed_jobs:
            _cancel_expired_at_front(rows, poll.due_lanes, unwritable)
        if not started.rows and unwritable:
            # A lane with only unwritable jobs must not count as due, or the worker would spin.
            waits = [wait for wait in waits if wait > 0]
            if any(
                _due_jobs(rows, lane, unwritable).exists() for lane in poll.due_lanes
            ):
                waits.append(0.0)
    return Claim(
        jobs=_build_jobs(started.rows, request, sent_at),
        seconds_until_due=0.0 if more_expired else min(waits, default=None),
        solo_due=poll.solo_due,
        has_keyed_jobs=started.saw_keyed_jobs,
        more_expired=more_expired,
        moved_lines=poll.moved_lines or started.moved_lines,
    )


def _poll(rows: QuerySet[Job], request: ClaimRequest) -> _PollResult:
    """Find the lanes (queue and priority) with due jobs in the worker's queues, without locking.

    Waiting lines that are due are advanced first, since that can unblock jobs.
    """
    selection = request.selection
    queues = None if selection.accepts_all else selection.named_queues
    lanes, line_due_in = db.get_lanes_and_line_delay(rows, queues)
    moved = (
        line_due_in is not None and line_due_in <= 0 and lines.advance_due_lines(rows)
    )
    if moved:
        lanes, line_due_in = db.get_lanes_and_line_delay(rows, queues)
    ranked = sorted(
        (rank, claim_sort_key(lane.priority, lane.due_in_seconds), lane)
        for lane in lanes
        if (rank := selection.rank(lane.queue)) is not None
    )
    lanes = [lane for *_, lane in ranked]
    requested = [lane for lane in lanes if lane.solo == request.solo]
    waits = [lane.due_in_seconds for lane in requested]
    if line_due_in is not None and not request.solo:
        waits.append(line_due_in)
    return _PollResult(
        due_lanes=[lane for lane in requested if lane.due_in_seconds <= 0],
        seconds_until_due=waits,
        solo_due=any(lane.solo and lane.due_in_seconds <= 0 for lane in lanes),
        moved_lines=moved,
    )


def _start(
    rows: QuerySet[Job],
    request: ClaimRequest,
    lanes: list[db.Lane],
    unwritable: list[int],
) -> _StartResult:
    """Mark jobs from these lanes as running, checking limits only if necessary. This is atomic."""
    targets = [request.target(lane) for lane in lanes]
    try:
        # Only _start_with_limits() can skip rows that the database refuses to update.
        if unwritable or any(lane.may_have_keys or lane.limited for lane in lanes):
            return _start_with_limits(rows, request, targets, unwritable)
        return _start_without_limits(rows, request, targets)
    except Error as error:
        if not db.is_row_rejection(error, connections[rows.db]):
            raise
        return _start_one_by_one(rows, request, lanes, unwritable)


# --- Claiming jobs that have no concurrency or rate limits


def _start_without_limits(
    rows: QuerySet[Job], request: ClaimRequest, targets: list[db.ClaimTarget]
) -> _StartResult:
    """Start the first due jobs of each target, until the request's limit is reached."""
    is_one_statement = len(targets) == 1 and db.can_write_without_transaction(rows)
    started: list[db.ClaimedRow] = []
    with nullcontext() if is_one_statement else db.write_transaction(rows):
        for target in targets:
            if remaining := request.limit - len(started):
                started += db.start_due(rows, target, remaining)
    return _StartResult(started)


# --- Claiming jobs that may have concurrency or rate limits


def _start_with_limits(
    rows: QuerySet[Job],
    request: ClaimRequest,
    targets: list[db.ClaimTarget],
    unwritable: Sequence[int] = (),
    *,
    marking: bool = True,
) -> _StartResult:
    """Start the first due jobs that their concurrency and rate limits allow.

    `marking` is whether jobs without a free slot are marked as blocked: see Admission.
    """
    busy = set[int]() if any(target.is_limited for target in targets) else None
    while True:
        admission = Admission(rows, marking, busy)
        started: list[db.ClaimedRow] = []
        try:
            with db.write_transaction(rows):
                for target in targets:
                    limit = (
                        request.max_limited_jobs if target.is_limited else request.limit
                    )
                    started += _start_admitted(
                        rows, target, limit - len(started), admission, unwritable
                    )
                    # Once `max_limited_jobs` is reached, don't claim from later lanes
                    # either. Their prefetched jobs would take every free thread, and
                    # the limited jobs would never start.
                    if len(started) >= limit or admission.should_release_locks:
                        break
        # The first job with a new concurrency key or rate needs a row for that limit.
        # Create the row and try again.
        except MissingSlots as error:
            slots.create_slot_rows(rows, error.keys)
        except lines.MissingLines as error:
            lines.create_lines(rows, error.limits)
        else:
            admission.wake_if_freed()
            # If another claim had locked a limit and nothing started, loop again for
            # jobs that don't need the locked limits.
            if started or not admission.should_release_locks:
                return _StartResult(
                    started,
                    admission.has_concurrency_keys,
                    admission.changed_waiting_lines,
                )


def _start_admitted(
    rows: QuerySet[Job],
    target: db.ClaimTarget,
    limit: int,
    admission: Admission,
    unwritable: Sequence[int],
) -> list[db.ClaimedRow]:
    """Lock due jobs of one target, and start up to `limit` of those that their limits allow."""
    started: list[db.ClaimedRow] = []
    read_size = limit
    for _ in range(_MAX_READS):
        if len(started) >= limit:
            break
        locked = db.lock_due(rows, target, read_size, unwritable)
        admitted, read_again = admission.admit(locked, limit - len(started))
        db.start_locked(rows, target, admitted)
        started += admitted
        if not read_again:
            break
        read_size = min(max(4 * read_size, _MIN_REREAD_ROWS), _MAX_REREAD_ROWS)
    return started


# --- Jobs that are due but can't start


def _start_one_by_one(
    rows: QuerySet[Job],
    request: ClaimRequest,
    lanes: list[db.Lane],
    unwritable: list[int],
) -> _StartResult:
    """Start jobs one at a time, skipping rows whose UPDATE is rejected, for example by
    a trigger.
    """
    has_limited = any(lane.limited for lane in lanes)
    limit = request.max_limited_jobs if has_limited else request.limit
    single = replace(request, limit=1, free_threads=None)
    started: list[db.ClaimedRow] = []

    def start_job(lane: db.Lane, pk: int) -> bool:
        target = replace(request.target(lane), job_id=pk)
        started.extend(_start_with_limits(rows, single, [target]).rows)
        return len(started) < limit

    # Use one transaction, so that a claim that fails and is retried has started nothing.
    with db.write_transaction(rows):
        for lane in lanes:
            if len(started) < limit:
                ids = _due_jobs(rows, lane, unwritable).values_list("pk", flat=True)
                db.change_each_skipping_rejected(
                    rows, ids[: limit + _MAX_UNWRITABLE_ROWS], partial(start_job, lane)
                )
    return _StartResult(started)


def _cancel_expired_at_front(
    rows: QuerySet[Job], lanes: list[db.Lane], unwritable: list[int]
) -> None:
    """Cancel the expired jobs at the front of these lanes (queue and priority).

    process_overdue_jobs() misses a job that has no Expiry row, such as one loaded from
    a fixture. That job's lane would otherwise appear due forever.
    """
    for lane in lanes:
        heads = _due_jobs(rows, lane, unwritable).values_list("pk", "expires_at")
        if ids := [pk for pk, at in heads[: expiry.BATCH_SIZE] if at is not None]:
            expiry.cancel_expired(rows, ids)


def _due_jobs(
    rows: QuerySet[Job], lane: db.Lane, unwritable: list[int]
) -> QuerySet[Job]:
    """Return the due jobs of a lane in claim order, including those that have expired."""
    due = rows.filter(
        status=Status.PENDING,
        suspect=int(lane.solo),
        queue=lane.queue,
        priority=lane.priority,
        run_at__lte=db.DatabaseNow(),
    )
    if lane.limited:
        due = due.filter(blocked=Blocked.NO_BUT_LIMITED, limits__isnull=False)
    else:
        due = due.filter(blocked=Blocked.NO)
    if unwritable:
        due = db.exclude_ids(due, unwritable)
    return due.order_by(*LANE_ORDER)


# --- Other ways to get claimed jobs


def find_claimed(rows: QuerySet[Job], request: ClaimRequest, sent_at: float) -> Claim:
    """Return the jobs of an earlier claim whose database response was lost, without claiming more.

    Jobs whose lease has ended are left out. `sent_at` is the `clock.now()` reading from
    when that claim was first sent.
    """
    claimed = db.retry_transient(
        rows.db, RETRY_SECONDS, db.get_claimed_rows, rows, request.token
    )
    jobs = _build_jobs(claimed, request, sent_at)
    return Claim([job for job in jobs if job.is_held], seconds_until_due=0.0)


def claim_job(
    rows: QuerySet[Job], pk: int, token: UUID, worker: str
) -> ClaimedJob | None:
    """Start the job with this id if it is pending, due or not, and return it.

    The job is taken even from a paused queue, and ahead of jobs with the same concurrency key that
    have waited longer. Returns None if it is not pending, has expired, waits for other jobs,
    exceeds a limit, or is locked by another transaction. Raises errors as claim() does.
    """
    request = ClaimRequest(
        selection=QueueSelection(), limit=1, token=token, worker=worker
    )
    return db.retry_transient(rows.db, RETRY_SECONDS, _claim_job, rows, request, pk)


def _claim_job(
    rows: QuerySet[Job], request: ClaimRequest, pk: int
) -> ClaimedJob | None:
    sent_at = clock.now()
    queue = rows.filter(pk=pk).values_list("queue", flat=True).first()
    if queue is None:
        return None
    target = db.ClaimTarget(
        token=request.token,
        worker=request.worker,
        lease_seconds=conf.lease(queue),
        job_id=pk,
        even_if_not_due=True,
    )
    started = _start_with_limits(rows, request, [target], marking=False)
    jobs = _build_jobs(started.rows, request, sent_at)
    return jobs[0] if jobs else None


def _build_jobs(
    claimed: list[db.ClaimedRow], request: ClaimRequest, sent_at: float
) -> list[ClaimedJob]:
    """Build a ClaimedJob for each claimed row, in the order in which the jobs should run."""
    queues = {row.queue for row in claimed}
    ranks = {queue: request.selection.rank(queue) for queue in queues}
    leases = {queue: conf.lease(queue) for queue in queues}
    buffers = {queue: conf.safety_buffer(queue) for queue in queues}
    # Jobs with a rate or several concurrency keys come first, because they were claimed
    # for threads that are free now.
    ordered = sorted(
        claimed, key=lambda row: (row.limits is None, ranks[row.queue], row.sort_key)
    )
    return [
        ClaimedJob.from_row(
            row,
            worker=request.worker,
            token=request.token,
            lease=leases[row.queue],
            buffer=buffers[row.queue],
            sent_at=sent_at,
        )
        for row in ordered
    ]
