"""Dispatch jobs that have dedup ids: find the job that holds each id, or insert a new one.

A dispatch looks up the holder of its dedup id without a lock, locks it by primary key,
checks it again, and applies the rules in duplicates.py. If there is no holder, it
inserts a job. The unique constraint decides between concurrent dispatches: the loser
retries and finds the winner.

The holder is the job whose row has the dedup id. Its hold on the id may have ended,
which dedup.holds_dedup_id() checks. The holder is locked by primary key because a worker's
writes lock the row first and the index entry second. A locking read through the dedup
index locks them in the opposite order, which deadlocks on InnoDB.

There is one exception. On InnoDB, an INSERT that loses the race leaves the winner's
index entry locked, and at REPEATABLE READ only a locking read through that entry can
see the winner. Code that deletes jobs therefore skips a job whose entry is locked: see
db.locks.lock_dedup_entries().
"""

from __future__ import annotations

from collections import Counter, defaultdict
from contextlib import ExitStack
from datetime import datetime
from itertools import compress
from typing import TYPE_CHECKING, TypeAlias

from django.db import Error, IntegrityError, connections
from django.db.models import QuerySet

from django_leasequeue import clock, db, dedup
from django_leasequeue.dedup import DispatchOutcome
from django_leasequeue.exceptions import DispatchConflict
from django_leasequeue.jobs import duplicates
from django_leasequeue.jobs.duplicates import Holders
from django_leasequeue.jobs.insert import (
    insert,
    insert_with_related,
)
from django_leasequeue.tasks.job_spec import BatchIndex, DedupKey, PreparedJob
from django_leasequeue.workflows import dependencies

if TYPE_CHECKING:
    from django.db.backends.base.base import BaseDatabaseWrapper

    from django_leasequeue.models import Job

# The result of one dispatch: the new job or the existing job with its dedup id, and the outcome.
JobAndOutcome: TypeAlias = "tuple[Job, DispatchOutcome]"


class DedupAttempt:
    """One attempt to dispatch a batch in which some jobs have dedup ids.

    A failed attempt is rolled back and leaves the caller's transaction usable. A batch
    always runs in a transaction. A single job opens one only when necessary, so a
    skipped duplicate, or a new job in autocommit mode, costs just two statements.
    """

    def __init__(
        self,
        rows: QuerySet[Job],
        batch: list[PreparedJob],
        *,
        is_single_row: bool,
        deadline: float,
        use_locking_read: bool,
    ) -> None:
        self.rows, self.batch = rows, batch
        self.is_single_row = is_single_row
        self.deadline = deadline
        self.use_locking_read = use_locking_read
        self.connection = connections[rows.db]
        self.in_caller_transaction = db.in_transaction(self.connection)
        # Without an atomic block there is no on_commit(), so no write can be deferred.
        self.in_manual_transaction = (
            self.in_caller_transaction and not self.connection.in_atomic_block
        )
        self.predecessor_keys = _get_predecessor_keys(batch)
        self.exit_stack = ExitStack()
        self.has_begun = False

    def run(self) -> list[JobAndOutcome] | None:
        """Return the result of each dispatch, or None if a holder changed before it was locked."""
        with self.exit_stack:
            if not self.is_single_row:
                self._begin()
            elif self.in_caller_transaction:
                db.take_write_lock(self.rows)
            found_holders = self._find_holders(self.batch)
            if not _may_cancel_a_holder(self.batch, found_holders):
                results = self._dispatch_batch(self.batch, found_holders)
            else:
                results = self._dispatch_one_by_one()
            if results is not None and any(job.follows for job in self.batch):
                jobs = [job for job, _ in results]
                is_new = [outcome is DispatchOutcome.ADDED for _, outcome in results]
                new = compress(range(len(jobs)), is_new)
                dependencies.store(self.rows, self.batch, jobs, new)
            return results

    def _begin(self) -> None:
        """Open this attempt's transaction or savepoint, unless it is already open."""
        if self.has_begun:
            return
        self.has_begun = True
        seconds = _seconds_left(self.deadline)
        self.exit_stack.enter_context(
            db.atomic_with_lock_timeout(self.rows.db, seconds)
        )
        # For a single job inside the caller's transaction, run() has already taken the write lock.
        if not (self.is_single_row and self.in_caller_transaction):
            db.take_write_lock(self.rows)

    def _find_holders(self, batch: list[PreparedJob]) -> Holders:
        keys = duplicates.group_by_key(batch)
        return duplicates.find_holders(self.rows, keys, locking=self.use_locking_read)

    def _dispatch_one_by_one(self) -> list[JobAndOutcome] | None:
        results: list[JobAndOutcome] = []
        for prepared in self.batch:
            decided = self._dispatch_batch([prepared], self._find_holders([prepared]))
            if decided is None:
                return None
            results += decided
        return results

    def _dispatch_batch(
        self, batch: list[PreparedJob], found_holders: Holders
    ) -> list[JobAndOutcome] | None:
        """Lock the jobs that hold the dedup ids, then insert new jobs and handle the duplicates.

        Return None if a holder changed before it was locked.
        """
        by_key = duplicates.group_by_key(batch)
        is_fresh = not found_holders or self._reads_are_fresh()
        if is_fresh:
            duplicates.check_tasks(found_holders, by_key)
        unlocked = {
            key: holder
            for key, holder in found_holders.items()
            if is_fresh and not self._needs_lock(holder, by_key[key])
        }
        holders = dict(unlocked)
        if to_lock := [
            holder for key, holder in found_holders.items() if key not in unlocked
        ]:
            self._begin()
            locked = duplicates.lock_holders(self.rows, to_lock, is_fresh)
            if locked is None:
                return None
            former_holders = []
            for key, job in locked.items():
                if key not in by_key or key in unlocked:
                    continue  # The job's queue or dedup id was changed concurrently.
                if dedup.holds_dedup_id(job):
                    holders[key] = job
                else:
                    former_holders.append(job)
            duplicates.check_tasks(holders, by_key)
            if former_holders:
                duplicates.release_dedup_ids(self.rows, former_holders)
        return self._write(batch, holders, unlocked)

    def _reads_are_fresh(self) -> bool:
        """Return whether the lookup saw the latest committed rows, rather than an older
        snapshot.
        """
        if not self.in_caller_transaction:
            return True
        return not self.use_locking_read and db.reads_see_latest_commits(
            self.connection
        )

    def _needs_lock(self, holder: Job, dispatches: list[PreparedJob]) -> bool:
        return (
            self.in_manual_transaction
            or dispatches[0].key in self.predecessor_keys
            or duplicates.needs_lock(holder, dispatches, self.in_caller_transaction)
        )

    def _write(
        self, batch: list[PreparedJob], holders: Holders, unlocked: Holders
    ) -> list[JobAndOutcome]:
        """Insert the jobs whose dedup ids are free, and apply the duplicates to the
        existing jobs.
        """
        # The first dispatch with a free dedup id inserts a job. Later dispatches with
        # that id are duplicates of it.
        new: dict[int, PreparedJob] = {}
        taken = set(holders)
        for index, prepared in enumerate(batch):
            if (key := prepared.key) not in taken:
                new[index] = prepared
                if key is not None:
                    taken.add(key)
        jobs = self._insert(list(new.values())) if new else []
        added = dict(zip(new, jobs, strict=True))

        results: list[JobAndOutcome] = []
        skipped_locked: Counter[Job] = Counter()
        skipped_unlocked: Counter[Job] = Counter()
        for index, prepared in enumerate(batch):
            key = prepared.key
            if key is None or index in added:
                results.append((added[index], DispatchOutcome.ADDED))
                if key is not None:
                    holders[key] = added[index]
                continue
            holder = holders[key]
            action = duplicates.action_for(prepared, holder)
            results.append((holder, action.outcome))
            if not action.columns:
                (skipped_unlocked if key in unlocked else skipped_locked)[holder] += 1
            elif key in unlocked:
                duplicates.extend_window_on_commit(self.rows, holder)
            else:
                duplicates.update_locked_holder(self.rows, holder, prepared, action)
        duplicates.count_skipped_on_locked(self.rows, skipped_locked)
        duplicates.count_skipped_on_commit(self.rows, skipped_unlocked)
        return results

    def _insert(self, batch: list[PreparedJob]) -> list[Job]:
        if not self.is_single_row:
            return insert_with_related(self.rows, batch)
        if not (self.in_caller_transaction or self.has_begun):
            return [insert(self.rows, batch[0], _seconds_left(self.deadline))]
        # The savepoint keeps the caller's transaction usable if a concurrent dispatch
        # takes the dedup id first.
        self._begin()
        return [insert(self.rows, batch[0])]


def _may_cancel_a_holder(batch: list[PreparedJob], found_holders: Holders) -> bool:
    """Return whether a dispatch in the batch may cancel the job that another one duplicates.

    A dispatch can supersede that job, or give it an expiry in the past. The order then
    matters, so such a batch is processed one dispatch at a time.
    """
    if len(batch) == 1:
        return False
    # Map each concurrency key to the dedup keys of the dispatches that supersede its
    # jobs. None represents a dispatch without a dedup id.
    superseding = defaultdict(set)
    for prepared in batch:
        if prepared.supersedes:
            superseding[prepared.values["concurrency_key"]].add(prepared.key)
    for key, dispatches in duplicates.group_by_key(batch).items():
        holder, is_repeated = found_holders.get(key), len(dispatches) > 1
        if is_repeated and any(isinstance(job.expires, datetime) for job in dispatches):
            return True
        concurrency_keys = {job.values["concurrency_key"] for job in dispatches}
        if holder is not None and dedup.holds_dedup_id(holder):
            concurrency_keys.add(holder.concurrency_key)
        elif not is_repeated:
            continue
        # Duplicates of the holder insert no job and supersede nothing, so only
        # dispatches with a different dedup id count.
        for name in concurrency_keys:
            if any(other != key for other in superseding.get(name, ())):
                return True
    return False


def _get_predecessor_keys(batch: list[PreparedJob]) -> set[DedupKey | None]:
    """Return the dedup keys of the jobs that other jobs in the batch depend on.

    The holders of these keys must be locked, so that they aren't deleted concurrently.
    """
    return {
        batch[predecessor.position].key
        for prepared in batch
        if prepared.follows
        for predecessor in prepared.follows.predecessors
        if isinstance(predecessor, BatchIndex)
    }


def _seconds_left(deadline: float) -> float:
    """Return the seconds until the deadline, but at least 0.05 so that statements can still run."""
    return max(0.05, deadline - clock.now())


def dispatch_with_dedup(
    rows: QuerySet[Job],
    batch: list[PreparedJob],
    *,
    is_single_row: bool,
    timeout: float,
) -> list[JobAndOutcome]:
    """Retry the dispatch until an attempt succeeds, and return its results.

    An attempt is rolled back if its INSERT loses a race, it is a deadlock victim, or a
    holder changes before it is locked. The next attempt then finds the winner.

    Raise DispatchConflict after `timeout` seconds, or if the caller's transaction can't
    see the holder at all. Errors that concern that transaction, and violations of any
    constraint other than the dedup constraint, are raised unchanged.
    """
    connection = connections[rows.db]
    deadline = clock.now() + timeout
    use_locking_read = False
    lost_insert = None

    def run_attempt() -> list[JobAndOutcome] | None:
        return DedupAttempt(
            rows,
            batch,
            is_single_row=is_single_row,
            deadline=deadline,
            use_locking_read=use_locking_read,
        ).run()

    while True:
        # If a lock wait has used up the time, make one final attempt.
        is_last = clock.now() > deadline
        try:
            results = db.retry_transient(rows.db, _seconds_left(deadline), run_attempt)
            if results is not None:
                return results
            lost_insert = None
        except IntegrityError as error:
            if not db.is_unique_violation(error, rows.model, "queue", "dedup_id"):
                raise
            use_locking_read = _needs_locking_read(
                connection, batch, error, lost_insert is not None
            )
            lost_insert = error
        except Error as error:
            if db.is_lock_timeout(error, connection) or (
                not db.in_transaction(connection) and db.is_transient(error, connection)
            ):
                raise _build_conflict_error(
                    batch,
                    "it timed out waiting for a lock, which an open transaction may hold on "
                    "the job with this id",
                ) from error
            raise
        if is_last:
            raise _build_conflict_error(
                batch,
                "concurrent dispatches or changes to the job kept interfering for "
                f"{timeout:g} seconds",
            ) from lost_insert


def _needs_locking_read(
    connection: BaseDatabaseWrapper,
    batch: list[PreparedJob],
    error: IntegrityError,
    has_lost_before: bool,
) -> bool:
    """Return whether a locking read is needed to see the job that won the race for a dedup id.

    Raise DispatchConflict if not even a locking read can see it.
    """
    locking_read_helps = db.locking_read_bypasses_snapshot(connection)
    if db.reads_see_latest_commits(connection):
        # MySQL doesn't report an isolation level that was set for a single transaction.
        # Losing the race twice is taken as a sign that this transaction reads from a
        # snapshot.
        return has_lost_before and locking_read_helps and db.in_transaction(connection)
    if not locking_read_helps:
        raise _build_conflict_error(
            batch, "the id is held by a job that this transaction's snapshot can't see"
        ) from error
    return True


def _build_conflict_error(batch: list[PreparedJob], reason: str) -> DispatchConflict:
    (queue, dedup_id), *others = duplicates.group_by_key(batch)
    if others:
        reason += f" (that id, or one of the {len(others)} others in its batch)"
    return DispatchConflict(dedup_id, queue, reason)
