"""Dispatch jobs that have dedup ids: find the holder of each id, or insert the job that holds it.

A dispatch with a dedup id looks up the id's holder without a lock, locks it by primary key,
checks it again, and acts by the rules in duplicates.py; without a holder it inserts. The
unique constraint decides between rivals: the loser runs again and finds the winner.

The holder is the job whose row has the id. Its hold may have ended since: dedup.holds()
tells. It is locked by primary key because a worker's writes lock the row, then
the index entry: a locking read through the dedup index locks them the other way round, which
deadlocks on InnoDB.

One case starts from the index all the same. A lost insert leaves the winner's index entry locked on
InnoDB, and at REPEATABLE READ only a locking read through that entry can see the winner. So
whatever removes a job skips it while its entry is locked: see db.locks.lock_dedup_entries().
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
    insert_new,
)
from django_leasequeue.tasks.job_spec import DedupKey, Place, PreparedJob
from django_leasequeue.workflows import dependencies

if TYPE_CHECKING:
    from django.db.backends.base.base import BaseDatabaseWrapper

    from django_leasequeue.models import Job

# The new job or the holder of the dedup id, and what the dispatch did.
Result: TypeAlias = "tuple[Job, DispatchOutcome]"


class DedupPass:
    """One attempt to dispatch jobs of which some have dedup ids.

    A pass that fails is rolled back, and leaves the caller's transaction usable. A batch runs in
    a transaction from its start. A single row begins one only when it needs to, so a skipped
    duplicate, or a new job in autocommit mode, costs just two statements.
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
        self.followed_keys = _get_followed_keys(batch)
        self.exit_stack = ExitStack()
        self.has_begun = False

    def run(self) -> list[Result] | None:
        """Return the result of each dispatch, or None if a holder changed before it was locked."""
        with self.exit_stack:
            if not self.is_single_row:
                self._begin()
            elif self.in_caller_transaction:
                db.take_write_lock(self.rows)
            found = self._find_holders(self.batch)
            if not _may_cancel_a_holder(self.batch, found):
                results = self._decide(self.batch, found)
            else:
                results = self._decide_one_by_one()
            if results is not None and any(job.follows for job in self.batch):
                jobs = [job for job, _ in results]
                is_new = [outcome is DispatchOutcome.ADDED for _, outcome in results]
                new = compress(range(len(jobs)), is_new)
                dependencies.store(self.rows, self.batch, jobs, new)
            return results

    def _begin(self) -> None:
        """Begin the transaction of this pass, or its savepoint, unless it has begun."""
        if self.has_begun:
            return
        self.has_begun = True
        seconds = _seconds_left(self.deadline)
        self.exit_stack.enter_context(db.bounded_transaction(self.rows.db, seconds))
        # In the remaining case run() has taken the lock already.
        if not (self.is_single_row and self.in_caller_transaction):
            db.take_write_lock(self.rows)

    def _find_holders(self, batch: list[PreparedJob]) -> Holders:
        keys = duplicates.group_by_key(batch)
        return duplicates.find_holders(self.rows, keys, locking=self.use_locking_read)

    def _decide_one_by_one(self) -> list[Result] | None:
        results: list[Result] = []
        for prepared in self.batch:
            decided = self._decide([prepared], self._find_holders([prepared]))
            if decided is None:
                return None
            results += decided
        return results

    def _decide(self, batch: list[PreparedJob], found: Holders) -> list[Result] | None:
        """Lock the holders that were found, insert the new jobs, and apply the duplicates."""
        by_key = duplicates.group_by_key(batch)
        is_fresh = not found or self._reads_are_fresh()
        if is_fresh:
            duplicates.check_tasks(found, by_key)
        unlocked = {
            key: holder
            for key, holder in found.items()
            if is_fresh and not self._needs_lock(holder, by_key[key])
        }
        holders = dict(unlocked)
        if to_lock := [holder for key, holder in found.items() if key not in unlocked]:
            self._begin()
            locked = duplicates.lock_holders(self.rows, to_lock, is_fresh)
            if locked is None:
                return None
            former_holders = []
            for key, job in locked.items():
                if key not in by_key or key in unlocked:
                    continue  # The job's queue or dedup id was changed meanwhile.
                if dedup.holds(job):
                    holders[key] = job
                else:
                    former_holders.append(job)
            duplicates.check_tasks(holders, by_key)
            if former_holders:
                duplicates.release_ids(self.rows, former_holders)
        return self._write(batch, holders, unlocked)

    def _reads_are_fresh(self) -> bool:
        """Return whether the look-up saw the newest rows, rather than an older snapshot."""
        if not self.in_caller_transaction:
            return True
        return not self.use_locking_read and db.reads_are_fresh(self.connection)

    def _needs_lock(self, holder: Job, dispatches: list[PreparedJob]) -> bool:
        return (
            self.in_manual_transaction
            or dispatches[0].key in self.followed_keys
            or duplicates.needs_lock(holder, dispatches, self.in_caller_transaction)
        )

    def _write(
        self, batch: list[PreparedJob], holders: Holders, unlocked: Holders
    ) -> list[Result]:
        """Insert the jobs whose ids are free, and apply the other dispatches to their holders."""
        # The first dispatch of a free id adds the job that is the holder for the later ones.
        new: dict[int, PreparedJob] = {}
        taken = set(holders)
        for index, prepared in enumerate(batch):
            if (key := prepared.key) not in taken:
                new[index] = prepared
                if key is not None:
                    taken.add(key)
        jobs = self._insert(list(new.values())) if new else []
        added = dict(zip(new, jobs, strict=True))

        results: list[Result] = []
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
                duplicates.extend_on_commit(self.rows, holder)
            else:
                duplicates.write_locked(self.rows, holder, prepared, action)
        duplicates.count_locked(self.rows, skipped_locked)
        duplicates.count_on_commit(self.rows, skipped_unlocked)
        return results

    def _insert(self, batch: list[PreparedJob]) -> list[Job]:
        if not self.is_single_row:
            return insert_new(self.rows, batch)
        if not (self.in_caller_transaction or self.has_begun):
            return [insert(self.rows, batch[0], _seconds_left(self.deadline))]
        # The savepoint keeps the caller's transaction usable if a rival takes the id first.
        self._begin()
        return [insert(self.rows, batch[0])]


def _may_cancel_a_holder(batch: list[PreparedJob], found: Holders) -> bool:
    """Whether one dispatch of the batch may end a job that another one finds as its holder.

    It can supersede that job, or give it an expiry that has passed. The order then matters, so
    such a batch is decided one dispatch at a time.
    """
    if len(batch) == 1:
        return False
    # By concurrency key, the dedup ids of the dispatches that supersede; None for those without.
    superseding = defaultdict(set)
    for prepared in batch:
        if prepared.supersedes:
            superseding[prepared.values["concurrency_key"]].add(prepared.key)
    for key, dispatches in duplicates.group_by_key(batch).items():
        holder, is_repeated = found.get(key), len(dispatches) > 1
        if is_repeated and any(isinstance(job.expires, datetime) for job in dispatches):
            return True
        concurrency_keys = {job.values["concurrency_key"] for job in dispatches}
        if holder is not None and dedup.holds(holder):
            concurrency_keys.add(holder.concurrency_key)
        elif not is_repeated:
            continue
        # The holder's own duplicates add no job, so they supersede nothing.
        for name in concurrency_keys:
            if any(other != key for other in superseding.get(name, ())):
                return True
    return False


def _get_followed_keys(batch: list[PreparedJob]) -> set[DedupKey | None]:
    """Return the dedup ids of the jobs that others of the batch follow: their holders must stay."""
    return {
        batch[predecessor.number].key
        for prepared in batch
        if prepared.follows
        for predecessor in prepared.follows.predecessors
        if isinstance(predecessor, Place)
    }


def _seconds_left(deadline: float) -> float:
    """Return the seconds until the deadline; never 0, since each statement may wait a moment."""
    return max(0.05, deadline - clock.now())


def retry_until_decided(
    rows: QuerySet[Job],
    batch: list[PreparedJob],
    *,
    is_single_row: bool,
    timeout: float,
) -> list[Result]:
    """Run passes until one decides, and return its results.

    A pass that loses its insert, is the victim of a deadlock or finds a holder changed is rolled
    back as a whole, and the next one finds the winner.

    Raises DispatchConflict after `timeout` seconds, or if no read of the caller's transaction can
    find the holder. Errors about that transaction itself are raised unchanged, and so is a
    violation of anything but the dedup constraint.
    """
    connection = connections[rows.db]
    deadline = clock.now() + timeout
    use_locking_read = False
    lost_insert = None

    def run_pass() -> list[Result] | None:
        return DedupPass(
            rows,
            batch,
            is_single_row=is_single_row,
            deadline=deadline,
            use_locking_read=use_locking_read,
        ).run()

    while True:
        # After a wait that used up the time, one more pass is made.
        is_last = clock.now() > deadline
        try:
            results = db.retry_transient(rows.db, _seconds_left(deadline), run_pass)
            if results is not None:
                return results
            lost_insert = None
        except IntegrityError as error:
            if not db.is_violation(error, rows.model, "queue", "dedup_id"):
                raise
            use_locking_read = _winner_is_hidden(
                connection, batch, error, lost_insert is not None
            )
            lost_insert = error
        except Error as error:
            if db.is_lock_wait(error, connection) or (
                not db.in_transaction(connection) and db.is_transient(error, connection)
            ):
                raise _conflict(
                    batch,
                    "it timed out waiting for a lock, which an open transaction may hold on "
                    "the job with this id",
                ) from error
            raise
        if is_last:
            raise _conflict(
                batch,
                "concurrent dispatches or changes to the job kept interfering for "
                f"{timeout:g} seconds",
            ) from lost_insert


def _winner_is_hidden(
    connection: BaseDatabaseWrapper,
    batch: list[PreparedJob],
    error: IntegrityError,
    has_lost_before: bool,
) -> bool:
    """Whether only a locking read finds the winner; raise DispatchConflict if none does."""
    findable = db.locking_read_is_fresh(connection)
    if db.reads_are_fresh(connection):
        # MySQL does not tell an isolation level that was set for one transaction only, so a
        # second loss counts as a sign of one.
        return has_lost_before and findable and db.in_transaction(connection)
    if not findable:
        raise _conflict(
            batch, "the id is held by a job that this transaction's snapshot can't see"
        ) from error
    return True


def _conflict(batch: list[PreparedJob], reason: str) -> DispatchConflict:
    (queue, dedup_id), *others = duplicates.group_by_key(batch)
    if others:
        reason += f" (that id, or one of the {len(others)} others in its batch)"
    return DispatchConflict(dedup_id, queue, reason)
