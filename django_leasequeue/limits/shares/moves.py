"""Store the turns that a sweep has planned, without waiting for any lock."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import partial
from typing import TYPE_CHECKING

from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.limits import slots
from django_leasequeue.limits.shares.due_times import DUE_AT
from django_leasequeue.limits.shares.turns import Move
from django_leasequeue.limits.window import micros_to_datetime
from django_leasequeue.states import Blocked, Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# The number of jobs per transaction. Claims pass over these jobs until it commits.
BATCH_SIZE = 250


class MoveWriter:
    """Stores the moves of one lane. A job that has changed since it was read is left alone.

    Jobs whose concurrency key has a limit of 1 are *serial*, and users rely on their order.
    So their key is locked while they move, and none is moved past one that couldn't be.
    """

    def __init__(self, rows: QuerySet[Job], queue: str, priority: int) -> None:
        self._rows, self._queue, self._priority = rows, queue, priority
        # The shares whose remaining moves are left to the next sweep.
        self._postponed_shares: set[str] = set()
        # The serial jobs that were locked elsewhere in this sweep, and in the one before.
        self._busy_ids: set[int] = set()
        self._formerly_busy_ids: set[int] = set()

    def write(self, moves: list[Move]) -> Iterator[bool]:
        """Store the moves in their order, and yield True after each transaction."""
        self._postponed_shares = set()
        self._formerly_busy_ids, self._busy_ids = self._busy_ids, set()
        for start in range(0, len(moves), BATCH_SIZE):
            batch = moves[start : start + BATCH_SIZE]
            jobs = db.filter_by_ids(
                self._rows,
                [move.id for move in batch],
                status=Status.PENDING,
                queue=self._queue,
                priority=self._priority,
                run_at__gt=db.EARLIEST_DUE_TIME,
                run_at__lte=db.DatabaseNow(),
            )
            parts = db.update_in_bulk_or_one_by_one(
                jobs.order_by("pk"), partial(self._write_batch, batch)
            )
            # A job that ended meanwhile couldn't wake the locked jobs that wait for its slot.
            if keys := set[str]().union(*parts):
                slots.wake_jobs_for_free_slots(self._rows, keys)
            yield True

    def _write_batch(self, batch: list[Move], jobs: QuerySet[Job]) -> set[str]:
        """Move those of `jobs` that are unchanged. Return the keys that locked jobs wait for."""
        serial = {m.id: m.job for m in batch if m.job.concurrency_limit == 1}
        busy_keys = self._lock_keys(
            {job.concurrency_key or "" for job in serial.values()}
        )
        micros = db.ShareStatements(self._rows).run_at_micros
        columns = jobs.annotate(micros=micros).values_list(
            "pk", "micros", "share", "blocked", "concurrency_key", named=True
        )
        locked = {row.pk: row for row in db.lock_available_rows(columns)}
        missing = db.filter_by_ids(jobs, serial.keys() - locked.keys())
        self._busy_ids.update(missing.values_list("pk", flat=True))
        # Like a claim, pass over a job that stays locked.
        newly_busy_ids = self._busy_ids - self._formerly_busy_ids
        moves = []
        for move in batch:
            job, row = move.job, locked.get(move.id)
            if job.id in newly_busy_ids or job.concurrency_key in busy_keys:
                self._postponed_shares.add(job.share)
            is_unchanged = row and (row.micros, row.share) == (job.run_at, job.share)
            if is_unchanged and job.share not in self._postponed_shares:
                moves.append(move)
        self._update_times(moves)
        # A job's entry in a waiting line has its old `run_at`. A claim will replace it.
        self._filter(
            [m.id for m in moves if locked[m.id].blocked == Blocked.AWAITS_TURN_IN_LINE]
        ).update(blocked=Blocked.NOT_BLOCKED_WITH_LIMITS, unblocked_at=db.DatabaseNow())
        return {
            row.concurrency_key
            for row in locked.values()
            if row.blocked == Blocked.AWAITS_SLOT and row.concurrency_key
        }

    def _lock_keys(self, keys: set[str]) -> set[str]:
        """Lock the rows of these concurrency keys, and return the keys that claims have locked."""
        if not keys or not db.has_row_locks(self._rows):
            return set()
        key_rows = slots.slots_queryset(self._rows).values_list("key", flat=True)
        busy = set(key_rows.filter(key__in=sorted(keys)))
        for _ in slots.iter_slot_row_lock_attempts():
            busy -= set(db.lock_available_rows(key_rows.filter(key__in=sorted(busy))))
            if not busy:
                break
        return busy

    def _update_times(self, moves: list[Move]) -> None:
        turns = {
            m.id: micros_to_datetime(m.run_at)
            for m in moves
            if m.run_at != m.job.due_at
        }
        # MySQL assigns from left to right, so the due time must be read first.
        if turns:
            turn = db.ShareStatements(self._rows).build_time_by_id(turns)
            self._filter(turns).update(
                run_at_before_turn=DUE_AT, run_at=turn, turn_at=turn
            )
        if withdrawn := [move.id for move in moves if move.id not in turns]:
            self._filter(withdrawn).update(
                run_at=DUE_AT, turn_at=None, run_at_before_turn=None
            )

    def _filter(self, ids: Collection[int]) -> QuerySet[Job]:
        return db.filter_by_ids(self._rows, ids, status=Status.PENDING)
