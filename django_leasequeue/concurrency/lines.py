"""Waiting lines, which decide when a limited job may start and keep its turn until then.

A limited job has a rate limit or several concurrency keys. Each limit has a line: a
WaitingLine row, which for a rate limit also stores the recent start times. A claim
locks all lines of a job, and starts the job only if every limit has capacity. It takes
all or nothing and never waits for a lock, so jobs can't deadlock.

A job that may not start gets an entry (a WaitingJob row) in the line of the limit that
blocks it. It is marked as Blocked.AWAITS_TURN, so claims skip it. Advancing a line
wakes (unblocks) as many of its first jobs as the limit allows. Woken jobs keep their
entries until they start, so newer jobs can't overtake them and advancing twice is
harmless. Each line stores when it should next be advanced, and the first claim after
that time advances it.

Entries are only changed while their line is locked. Cancelling, changing or deleting a
job doesn't touch its entries. A stale entry is deleted when it reaches the front of the
line.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from django.db import connections
from django.db.models import Q, QuerySet

from django_leasequeue import db
from django_leasequeue.claim_order import claim_sort_key
from django_leasequeue.concurrency import Limit, parse_limits, slots
from django_leasequeue.concurrency.slots import RETRY_SECONDS, lines_queryset
from django_leasequeue.concurrency.window import (
    SECOND,
    RateWindow,
    to_datetime,
    to_micros,
)
from django_leasequeue.fields import NOW
from django_leasequeue.states import Blocked, Status
from django_leasequeue.validation import MAX_INTEGER

if TYPE_CHECKING:
    from django_leasequeue.models import Job
    from django_leasequeue.models.line import WaitingJob, WaitingLine

# Maximum number of woken jobs per line and queue. Each job that starts wakes the next one.
FRONT_SIZE = 100
# Maximum number of due lines that one claim advances.
_ADVANCE_BATCH_SIZE = 20
# Lines are polled, because a woken job may be cancelled and a worker may die before it
# reports a free slot. The interval equals the time for which the line has been idle,
# within these bounds (in microseconds).
MIN_POLL_INTERVAL, MAX_POLL_INTERVAL = SECOND, 30 * SECOND
# Microseconds for which an empty line is kept after its last start has left the rate window.
_RETENTION_MICROS = 3600 * SECOND
# The ordering of the entries in a line, and the index that provides it.
ENTRY_ORDERING = ("queue", "rank", "due", "job")
ENTRY_INDEX = "leasequeue_line_order"


class MissingLines(Exception):
    """Raised if limits have no WaitingLine row yet.

    The caller creates the rows with create_lines() and retries the claim.
    """

    def __init__(self, limits: list[Limit]) -> None:
        self.limits = limits
        super().__init__(limits)


class _LineEntry(NamedTuple):
    """A job's entry in a waiting line (a WaitingJob row). The first three fields sort it."""

    rank: int
    due: int
    job: int
    limit: int
    awaits: int
    pk: int


@dataclass(slots=True)
class _LockedLine:
    """A WaitingLine row that this transaction has locked."""

    pk: int
    key: str
    per: float | None
    # The rate limit's sliding window. None if the line belongs to a concurrency key.
    window: RateWindow | None
    shared: set[int]
    has_jobs: bool
    used_at: int
    # Number of jobs that have moved from this line to other lines in this transaction.
    moved_count: int = 0
    # The first entries of the line, cached by queue and then by job id.
    front_entries: dict[str, dict[int, _LineEntry]] = field(default_factory=dict)


class LockedLines:
    """The waiting lines that one transaction has locked, with their state at the time `now`.

    `rows` is the unfiltered job queryset. `slots_in_use(key)` returns the number of
    occupied slots of a concurrency key.
    """

    def __init__(self, rows: QuerySet[Job], slots_in_use: Callable[[str], int]) -> None:
        self._rows, self._slots_in_use = rows, slots_in_use
        self._entries = slots.line_entries_queryset(rows)
        self._locked: dict[int, _LockedLine] = {}
        self._now = self._batch_size = 0
        # The existing entries of the claim's jobs, as {job id: {line id: entry id}}.
        self._entry_ids: defaultdict[int, dict[int, int]] = defaultdict(dict)
        # Pending changes for save(): entries to delete, entries to create, and jobs to block.
        self._entries_to_delete: list[int] = []
        self._entries_to_create: list[WaitingJob] = []
        self._jobs_to_block: list[int] = []
        # Ids of the lines that save() has to advance, because they have changed or are due.
        self._lines_to_advance: set[int] = set()
        #: Whether any jobs were added to a line or woken.
        self.has_moved_jobs = False
        #: Maps each concurrency key that jobs still wait for to the number of its slots in use.
        self.awaited_keys: dict[str, int] = {}

    @property
    def now(self) -> datetime:
        """The database time at which the lines were locked. It is used as the jobs' start time."""
        return to_datetime(self._now)

    def lock_for_jobs(self, limits: dict[int, list[Limit]]) -> set[int]:
        """Lock the lines for `limits`, which maps each job id to the job's limits.

        Return the ids of the lines that another claim has locked. Raise MissingLines if
        a line doesn't exist.
        """
        needed = {
            limit.line: limit for job_limits in limits.values() for limit in job_limits
        }
        table = lines_queryset(self._rows)
        self.load(db.lock_available(db.with_ids(table, needed).order_by("pk")))
        if contended := needed.keys() - self._locked.keys():
            existing = db.with_ids(table, contended).values_list("pk", flat=True)
            if missing := contended - set(existing):
                raise MissingLines([needed[pk] for pk in missing])
        self._batch_size = len(limits)
        if any(line.has_jobs for line in self._locked.values()):
            entries = self._entries.filter(job__in=list(limits))
            for pk, job, line in entries.values_list("pk", "job", "line"):
                self._entry_ids[job][line] = pk
        return contended

    def load(self, locked: Iterable[WaitingLine]) -> None:
        """Load WaitingLine rows that this transaction has locked, and read the database's clock."""
        # Read the clock while holding the locks, so that a line's starts are recorded
        # in chronological order.
        self._now = to_micros(db.database_now(self._rows.db))
        for row in locked:
            if row.wake_at is not None and row.wake_at <= self.now:
                self._lines_to_advance.add(row.pk)
            window = (
                None if row.per is None else RateWindow(row.starts, row.per, self._now)
            )
            has_jobs, used_at = row.wake_at is not None, to_micros(row.used_at)
            self._locked[row.pk] = _LockedLine(
                row.pk, row.key, row.per, window, set(row.shared), has_jobs, used_at
            )

    def has_locked_all(self, limits: list[Limit]) -> bool:
        """Return whether this transaction has locked the lines of all these limits."""
        return all(limit.line in self._locked for limit in limits)

    def get_blocking_limit(
        self, job: db.ClaimedRow, limits: list[Limit], in_order: bool
    ) -> Limit | None:
        """Return the limit that delays the job the longest, or None if the job may start now.

        If `in_order` is true, capacity is reserved for the jobs that are ahead of it in
        a line.
        """
        available_times = [
            (self._available_at(self._locked[limit.line], limit.limit), limit)
            for limit in limits
        ]
        available_at, slowest_limit = max(available_times, key=lambda pair: pair[0])
        if available_at > self._now:
            return slowest_limit
        sort_key = self._sort_key(job.priority, job.run_at, job.id)
        for limit in limits if in_order else ():
            line = self._locked[limit.line]
            front = self._get_front_entries(line, job.queue).values()
            limits_ahead = [
                entry.limit
                for entry in front
                if entry[:3] < sort_key and entry.job != job.id
            ]
            if self._count_startable(line, [*limits_ahead, limit.limit]) <= len(
                limits_ahead
            ):
                return limit
        return None

    def record_start(self, job: db.ClaimedRow, limits: list[Limit]) -> None:
        """Count the job's start against its limits, and remove it from their lines."""
        for limit in limits:
            line = self._locked[limit.line]
            self._remove_entry(line, job)
            self._lines_to_advance.add(line.pk)
            line.used_at = self._now
            if line.window is not None:
                line.window.add_start()

    def add_waiting_job(
        self, job: db.ClaimedRow, limits: list[Limit], blocking_limit: Limit
    ) -> None:
        """Add the job to the waiting line of the limit that blocks it."""
        self._jobs_to_block.append(job.id)
        self.has_moved_jobs = True
        needed = {limit.line for limit in limits}
        rank, due, _ = self._sort_key(job.priority, job.run_at, job.id)
        for limit in limits:
            line = self._locked[limit.line]
            had_entry = self._remove_entry(line, job)
            # The job keeps its entry in another line if all jobs in that line also need
            # the blocking limit. Otherwise they would all follow it from line to line,
            # and move back after each start.
            if limit != blocking_limit and not (
                had_entry and blocking_limit.line in line.shared
            ):
                line.moved_count += had_entry
                continue
            if not line.has_jobs:
                line.has_jobs, line.shared, line.used_at = True, needed, self._now
            line.shared = line.shared & needed
            entry = self._entries.model(
                line=line.pk,
                queue=job.queue,
                rank=rank,
                due=due,
                job=job.id,
                limit=limit.limit,
                awaits=blocking_limit.line,
            )
            self._entries_to_create.append(entry)
            self._lines_to_advance.add(line.pk)

    def save(self) -> None:
        """Write the pending changes to the database, and advance the lines."""
        self._delete_entries(self._entries_to_delete)
        self._entries.bulk_create(self._entries_to_create, batch_size=FRONT_SIZE)
        if self._jobs_to_block:
            waiting = db.with_ids(
                self._rows, self._jobs_to_block, status=Status.PENDING
            )
            waiting.update(blocked=Blocked.AWAITS_TURN)
        for line in self._locked.values():
            # Always advance the line of a concurrency key. A run that has just freed a
            # slot may have found the line locked, and so could not mark it as due.
            may_have_free_slot = line.has_jobs and line.window is None
            if line.pk not in self._lines_to_advance and not may_have_free_slot:
                continue
            times = []
            for front, queue in (
                self._front_entries_per_queue(line) if line.has_jobs else ()
            ):
                wake_at, any_woken = self._advance(line, front, queue)
                times.append(wake_at)
                self.has_moved_jobs |= any_woken
            if times and line.window is None:
                self.awaited_keys[line.key] = self._slots_in_use(line.key)
            retention = round((line.per or 0) * SECOND) + _RETENTION_MICROS
            db.with_ids(lines_queryset(self._rows), [line.pk]).update(
                starts=line.window.stored if line.window else [],
                shared=sorted(line.shared),
                wake_at=to_datetime(min(times)) if times else None,
                used_at=to_datetime(line.used_at),
                kept_until=to_datetime(line.used_at + retention),
            )

    def _advance(
        self, line: _LockedLine, front: list[_LineEntry], queue: str
    ) -> tuple[int, bool]:
        """Wake as many of one queue's first jobs in the line as the limit allows.

        Return when to advance the line again, and whether any job was woken.
        """
        capacity = self._count_startable(line, [entry.limit for entry in front])
        # If jobs have just moved to other lines, the next ones will probably move too.
        # Wake extra jobs, so that a job behind thousands of them reaches the front
        # quickly.
        candidates = front[: capacity + 2 * line.moved_count] if capacity else []
        blocked, stale = self._find_blocked_and_stale(
            line, front[: len(candidates) + 1], queue
        )
        if stale:
            blocked, stale = self._find_blocked_and_stale(line, front, queue)
        to_wake = {entry.job for entry in candidates if entry.awaits == line.pk} | stale
        woken = _wake_jobs(self._rows, to_wake & blocked)
        # A job that stays blocked because its row is locked must keep its entry, or
        # nothing would wake it later.
        dropped_ids = stale - (blocked - woken)
        dropped_ids |= {entry.job for entry in front if entry.awaits not in line.shared}
        self._delete_entries([entry.pk for entry in front if entry.job in dropped_ids])
        if woken:
            line.used_at = max(line.used_at, self._now)
        if dropped_ids:
            return self._now, bool(woken)
        times = [self._next_poll_at(line)] if capacity or stale else []
        if capacity < len(front):
            times.append(self._available_at(line, front[capacity].limit - capacity))
            # Cancelling, changing or deleting the first job doesn't update the line. So
            # poll the line whenever a job further back could start under its own,
            # higher limit. The limits of jobs beyond the first FRONT_SIZE entries are
            # unknown, so assume the maximum.
            highest = (
                max(entry.limit for entry in front)
                if len(front) < FRONT_SIZE
                else MAX_INTEGER
            )
            times.append(
                max(self._available_at(line, highest), self._next_poll_at(line))
            )
        return min(times), bool(woken)

    def _find_blocked_and_stale(
        self, line: _LockedLine, entries: list[_LineEntry], queue: str
    ) -> tuple[set[int], set[int]]:
        """Return the ids of these entries' jobs that are blocked, and of those with a
        stale entry.
        """
        by_job = {entry.job: entry for entry in entries}
        waiting = {
            "status": Status.PENDING,
            "blocked__in": [Blocked.NO_BUT_LIMITED, Blocked.AWAITS_TURN],
        }
        jobs = db.with_ids(self._rows, by_job, **waiting).order_by()
        expired = Q(started_at__isnull=True, expires_at__lte=db.DatabaseNow())
        blocked, stale = set(), set(by_job)
        for job in jobs.annotate(
            due=db.SortableTime("run_at"), expired=expired
        ).values_list(
            "pk", "blocked", "queue", "priority", "due", "limits", "expired", named=True
        ):
            entry = by_job[job.pk]
            if job.blocked == Blocked.AWAITS_TURN:
                blocked.add(job.pk)
            if (
                job.queue == queue
                and not job.expired
                and self._sort_key(job.priority, job.due, job.pk) == entry[:3]
                and Limit(line.key, entry.limit, line.per) in parse_limits(job.limits)
            ):
                stale.remove(job.pk)
        return blocked, stale

    def _count_startable(self, line: _LockedLine, limits: list[int]) -> int:
        """Return how many of the jobs with these limits may start now, taken in order."""
        for jobs_ahead, limit in enumerate(limits[:FRONT_SIZE]):
            if self._available_at(line, limit - jobs_ahead) > self._now:
                return jobs_ahead
        return min(len(limits), FRONT_SIZE)

    def _available_at(self, line: _LockedLine, limit: int) -> int:
        """Return when `limit` next allows a start, or the next poll time if that is unknown."""
        if line.window is not None and limit > 0:
            return line.window.next_start_at(limit)
        if line.window is None and self._slots_in_use(line.key) < limit:
            return self._now
        return self._next_poll_at(line)

    def _next_poll_at(self, line: _LockedLine) -> int:
        """Return when to poll the line next. The interval grows while the line is idle."""
        idle_time = self._now - line.used_at
        return self._now + min(max(idle_time, MIN_POLL_INTERVAL), MAX_POLL_INTERVAL)

    def _get_front_entries(
        self, line: _LockedLine, queue: str
    ) -> dict[int, _LineEntry]:
        """Return a queue's first entries in the line, by job id.

        Extra entries are read, so that FRONT_SIZE remain even if all of the claim's
        jobs leave.
        """
        if line.has_jobs and queue not in line.front_entries:
            entries = self._read_entries(
                line, FRONT_SIZE + self._batch_size, queue=queue
            )
            removed_ids = set(self._entries_to_delete)
            line.front_entries[queue] = {
                entry.job: entry for _, entry in entries if entry.pk not in removed_ids
            }
        return line.front_entries.get(queue, {})

    def _front_entries_per_queue(
        self, line: _LockedLine
    ) -> Iterator[tuple[list[_LineEntry], str]]:
        """Yield (first entries, queue) for each queue that has jobs in the line.

        Each queue is advanced separately, because not every worker serves every queue.
        """
        queue = ""
        while entries := self._read_entries(line, FRONT_SIZE, queue__gt=queue):
            queue = entries[0][0]
            yield [entry for name, entry in entries if name == queue], queue
            if len(entries) < FRONT_SIZE and entries[-1][0] == queue:
                return

    def _read_entries(
        self, line: _LockedLine, limit: int, **queues: str
    ) -> list[tuple[str, _LineEntry]]:
        """Return up to `limit` (queue, entry) pairs from the front of the line."""
        entries = self._entries.filter(line=line.pk, **queues)
        entries = entries.order_by(*ENTRY_ORDERING)
        entries = db.force_index(entries, ENTRY_INDEX)
        values = list(entries.values_list("queue", *_LineEntry._fields)[:limit])
        return [(queue, _LineEntry(*entry)) for queue, *entry in values]

    def _remove_entry(self, line: _LockedLine, job: db.ClaimedRow) -> bool:
        """Remove the job's entry from the line, and return whether it had one."""
        pk = self._entry_ids[job.id].pop(line.pk, None)
        if pk is not None:
            self._entries_to_delete.append(pk)
            self._lines_to_advance.add(line.pk)
            line.front_entries.get(job.queue, {}).pop(job.id, None)
        return pk is not None

    def _delete_entries(self, entries: list[int]) -> None:
        if entries:
            db.delete_rows(db.with_ids(self._entries, entries))

    def _sort_key(
        self, priority: int, run_at: float | datetime | str, pk: int
    ) -> tuple[int, int, int]:
        """Return a job's sort key within a line. `run_at` is a value from db.SortableTime."""
        if isinstance(run_at, int | float):
            return claim_sort_key(priority, round(run_at * SECOND), pk)
        connection = connections[self._rows.db]
        return claim_sort_key(
            priority, to_micros(db.parse_db_datetime(run_at, connection)), pk
        )


def _wake_jobs(rows: QuerySet[Job], ids: set[int]) -> set[int]:
    """Unblock these waiting jobs, skipping locked rows. Return the ids that were unblocked."""

    def wake_unlocked(jobs: QuerySet[Job]) -> list[int]:
        locked_ids = db.lock_available(jobs.values_list("pk", flat=True))
        db.with_ids(rows, locked_ids, status=Status.PENDING).update(
            blocked=Blocked.NO_BUT_LIMITED, unblocked_at=db.DatabaseNow()
        )
        return locked_ids

    if not ids:
        return set()
    blocked = db.with_ids(rows, ids, blocked=Blocked.AWAITS_TURN).order_by("pk")
    return set().union(*db.change_with_row_fallback(blocked, wake_unlocked))


def advance_due_lines(rows: QuerySet[Job]) -> bool:
    """Advance a batch of due waiting lines. Return False if none is due, or all are locked."""
    in_use: dict[str, int] = {}
    lines = LockedLines(rows, in_use.__getitem__)
    due = lines_queryset(rows).filter(wake_at__lte=db.DatabaseNow()).order_by("wake_at")
    # Find the lines without locking them. Then lock them by primary key, in the same
    # way as claims.
    ids = list(due.values_list("pk", flat=True)[: 25 * _ADVANCE_BATCH_SIZE])
    with db.write_transaction(rows):
        locked_lines: list[WaitingLine] = []
        while ids and not locked_lines:
            batch = db.with_ids(
                lines_queryset(rows),
                ids[:_ADVANCE_BATCH_SIZE],
                wake_at__lte=db.DatabaseNow(),
            )
            locked_lines, ids = (
                db.lock_available(batch.order_by("pk")),
                ids[_ADVANCE_BATCH_SIZE:],
            )
        if not locked_lines:
            return False
        for row in locked_lines:
            if row.per is None:
                in_use[row.key] = len(slots.get_holder_ids(rows, row.key))
        lines.load(locked_lines)
        lines.save()
    report_freed_slots(rows, lines.awaited_keys)
    return True


def report_freed_slots(rows: QuerySet[Job], in_use: dict[str, int]) -> None:
    """Mark the lines of these concurrency keys as due if a slot has been freed.

    `in_use` has the number of occupied slots that the transaction saw for each key.
    Call this after the commit. A run that ended before the commit either did not see
    the waiting jobs or found the line locked.
    """
    with slots.ignore_database_errors():
        freed = [
            key for key in in_use if len(slots.get_holder_ids(rows, key)) < in_use[key]
        ]
        if freed:
            slots.make_lines_due(rows, freed)


def create_lines(rows: QuerySet[Job], limits: list[Limit]) -> None:
    """Create the WaitingLine rows for these limits, ignoring any that already exist."""
    table = lines_queryset(rows)
    times = {
        "used_at": db.DatabaseNow(),
        "kept_until": db.DatabaseNow(_RETENTION_MICROS / SECOND),
    }
    new_lines = [
        table.model(pk=limit.line, key=limit.key, per=limit.per, **times)
        for limit in sorted(limits, key=lambda limit: limit.line)
    ]
    create = partial(table.bulk_create, new_lines, ignore_conflicts=True)
    db.retry_transient(rows.db, RETRY_SECONDS, create)


def get_exhausted_rates(
    rows: QuerySet[Job], limits: list[Limit]
) -> dict[Limit, datetime]:
    """Map each rate limit that allows no start now to the time when it does. Takes no locks."""
    rates = {limit.line: limit for limit in limits if limit.per is not None}
    queryset = db.with_ids(lines_queryset(rows), rates).order_by("key", "per")
    exhausted = {}
    for pk, starts, per, now in queryset.values_list("pk", "starts", "per", NOW):
        available_at = to_datetime(
            RateWindow(starts, per, to_micros(now)).next_start_at(rates[pk].limit)
        )
        if available_at > now:
            exhausted[rates[pk]] = available_at
    return exhausted


def prune(rows: QuerySet[Job]) -> int:
    """Delete waiting lines that have no jobs and no recent starts, and return the count."""
    table, removed = lines_queryset(rows), 0
    unused = {"wake_at__isnull": True, "kept_until__lt": db.DatabaseNow()}

    def remove(ids: list[int]) -> int:
        with db.write_transaction(rows):
            still_unused = db.with_ids(table, ids, **unused).order_by("pk")
            locked_ids = db.lock_available(still_unused.values_list("pk", flat=True))
            return db.delete_rows(db.with_ids(table, locked_ids)) if locked_ids else 0

    while True:
        ids = list(
            table.filter(**unused).values_list("pk", flat=True)[: slots.KEY_BATCH_SIZE]
        )
        count = db.retry_transient(rows.db, RETRY_SECONDS, remove, ids) if ids else 0
        removed += count
        if count < slots.KEY_BATCH_SIZE:
            return removed
