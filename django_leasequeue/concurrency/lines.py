"""Waiting lines: when a limited job may start, and where it waits until then.

A limited job has a rate limit or several concurrency keys. Each of its limits has a line: a row
of WaitingLine, which for a rate also has the recent starts. A claim locks all lines of a job and
starts it only if each has room. It takes all or nothing and never waits for a lock, so jobs can't
deadlock.

A job that may not start gets a place in the line that holds it back (WaitingJob), and claims pass
it over (AWAITS_TURN). To advance a line is to wake as many of its first jobs as there is room for.
They keep their places until they start, so no newer job overtakes them, and to advance twice does
no harm. Each line stores when to advance it next; the first claim after that time does it.

Places are changed only under the lock of their line. Cancels, changes and removals of jobs leave
them alone: a place that is out of date is dropped when it comes to the front.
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
from django_leasequeue.concurrency import Limit, read_limits, slots
from django_leasequeue.concurrency.slots import RERUN_FOR, lines_of
from django_leasequeue.concurrency.window import SECOND, Window, to_datetime, to_micros
from django_leasequeue.fields import NOW
from django_leasequeue.states import Blocked, Status
from django_leasequeue.validation import LARGEST

if TYPE_CHECKING:
    from django_leasequeue.models import Job
    from django_leasequeue.models.line import WaitingJob, WaitingLine

# Jobs of one line and queue that are awake at a time. Each start wakes the next.
FRONT = 100
# Lines that one claim advances because their time has come.
_LINES = 20
# A woken job may be cancelled, and a worker may die before it reports a free slot. So a line is
# checked again after as long as it has stood still, within these bounds.
MIN_POLL_INTERVAL, MAX_POLL_INTERVAL = SECOND, 30 * SECOND
# How long an empty line is kept after its last start has left the window.
_KEPT = 3600 * SECOND
# The order of the places of one line, and their index.
ORDER = ("queue", "rank", "due", "job")
INDEX = "leasequeue_line_order"


class MissingLines(Exception):
    """These limits have no line yet: the caller has make_lines() store them, and claims again."""

    def __init__(self, limits: list[Limit]) -> None:
        self.limits = limits
        super().__init__(limits)


class _Place(NamedTuple):
    """A row of WaitingJob. Its first three fields are the order of the line."""

    rank: int
    due: int
    job: int
    limit: int
    awaits: int
    pk: int


@dataclass(slots=True)
class _Line:
    """A row of WaitingLine that this transaction has locked."""

    pk: int
    key: str
    per: float | None
    # None for a concurrency key.
    window: Window | None
    shared: set[int]
    has_jobs: bool
    used_at: int
    # How many jobs have just left it for other lines.
    moved: int = 0
    # By queue, its first places, by job.
    fronts: dict[str, dict[int, _Place]] = field(default_factory=dict)


class Lines:
    """The lines that one transaction has locked, as they are at the instant `now`.

    `rows`: the whole job table. `slots_in_use(key)`: how many slots of a concurrency key are taken.
    """

    def __init__(self, rows: QuerySet[Job], slots_in_use: Callable[[str], int]) -> None:
        self._rows, self._slots_in_use = rows, slots_in_use
        self._places = slots.places_of(rows)
        self._locked: dict[int, _Line] = {}
        self._now = self._batch = 0
        # By job and line, the ids of the places that the claim's jobs have.
        self._own: defaultdict[int, dict[int, int]] = defaultdict(dict)
        # What store() has to write: places to remove and to add, and jobs that wait.
        self._left: list[int] = []
        self._joined: list[WaitingJob] = []
        self._waiting: list[int] = []
        # The lines that it has to advance: those that have changed, or whose time has come.
        self._changed: set[int] = set()
        #: Whether jobs were put into lines or woken.
        self.has_moved = False
        #: By concurrency key for which jobs still wait, how many of its slots were in use.
        self.awaited_keys: dict[str, int] = {}

    @property
    def now(self) -> datetime:
        """The database's time once the lines were locked: that of the starts."""
        return to_datetime(self._now)

    def lock_for(self, limits: dict[int, list[Limit]]) -> set[int]:
        """Lock the lines of these jobs; return those that another claim has locked.

        Raises MissingLines.
        """
        needed = {limit.line: limit for own in limits.values() for limit in own}
        table = lines_of(self._rows)
        self.take(db.lock_available(db.with_ids(table, needed).order_by("pk")))
        if busy := needed.keys() - self._locked.keys():
            known = db.with_ids(table, busy).values_list("pk", flat=True)
            if absent := busy - set(known):
                raise MissingLines([needed[pk] for pk in absent])
        self._batch = len(limits)
        if any(line.has_jobs for line in self._locked.values()):
            places = self._places.filter(job__in=list(limits))
            for pk, job, line in places.values_list("pk", "job", "line"):
                self._own[job][line] = pk
        return busy

    def take(self, locked: Iterable[WaitingLine]) -> None:
        """Take these rows of WaitingLine, which the transaction has locked, and read the clock."""
        # Read under the locks, so that the starts of a line are in the order of their times.
        self._now = to_micros(db.database_now(self._rows.db))
        for row in locked:
            if row.wake_at is not None and row.wake_at <= self.now:
                self._changed.add(row.pk)
            window = None if row.per is None else Window(row.starts, row.per, self._now)
            has_jobs, used_at = row.wake_at is not None, to_micros(row.used_at)
            self._locked[row.pk] = _Line(
                row.pk, row.key, row.per, window, set(row.shared), has_jobs, used_at
            )

    def has_all(self, limits: list[Limit]) -> bool:
        """Whether the lines of all these limits are locked by this transaction."""
        return all(limit.line in self._locked for limit in limits)

    def obstacle(
        self, job: db.ClaimedRow, limits: list[Limit], in_order: bool
    ) -> Limit | None:
        """Return the limit that holds the job back longest; None if it may start now.

        `in_order`: whether to leave room for the jobs that wait before it.
        """
        opening = [
            (self._opens_at(self._locked[one.line], one.limit), one) for one in limits
        ]
        opens, last = max(opening, key=lambda pair: pair[0])
        if opens > self._now:
            return last
        own = self._order(job.priority, job.run_at, job.id)
        for limit in limits if in_order else ():
            line = self._locked[limit.line]
            front = self._front(line, job.queue).values()
            before = [one.limit for one in front if one[:3] < own and one.job != job.id]
            if self._room_for(line, [*before, limit.limit]) <= len(before):
                return limit
        return None

    def start(self, job: db.ClaimedRow, limits: list[Limit]) -> None:
        """Count the job's start, and give up its places."""
        for limit in limits:
            line = self._locked[limit.line]
            self._leave(line, job)
            self._changed.add(line.pk)
            line.used_at = self._now
            if line.window is not None:
                line.window.add_start()

    def wait(self, job: db.ClaimedRow, limits: list[Limit], obstacle: Limit) -> None:
        """Put the job into the line of its obstacle."""
        self._waiting.append(job.id)
        self.has_moved = True
        needed = {limit.line for limit in limits}
        rank, due, _ = self._order(job.priority, job.run_at, job.id)
        for limit in limits:
            line = self._locked[limit.line]
            had_place = self._leave(line, job)
            # It keeps a place in another line if all jobs there have the same obstacle. Else they
            # would all follow it from line to line, and back again after each start.
            if limit != obstacle and not (had_place and obstacle.line in line.shared):
                line.moved += had_place
                continue
            if not line.has_jobs:
                line.has_jobs, line.shared, line.used_at = True, needed, self._now
            line.shared = line.shared & needed
            place = self._places.model(
                line=line.pk,
                queue=job.queue,
                rank=rank,
                due=due,
                job=job.id,
                limit=limit.limit,
                awaits=obstacle.line,
            )
            self._joined.append(place)
            self._changed.add(line.pk)

    def store(self) -> None:
        """Write what was decided and advance the lines."""
        self._drop(self._left)
        self._places.bulk_create(self._joined, batch_size=FRONT)
        if self._waiting:
            waiting = db.with_ids(self._rows, self._waiting, status=Status.PENDING)
            waiting.update(blocked=Blocked.AWAITS_TURN)
        for line in self._locked.values():
            # A run that has just freed a slot may have found the line of its key locked.
            may_have_room = line.has_jobs and line.window is None
            if line.pk not in self._changed and not may_have_room:
                continue
            times = []
            for front, queue in self._fronts(line) if line.has_jobs else ():
                wake_at, any_woken = self._advance(line, front, queue)
                times.append(wake_at)
                self.has_moved |= any_woken
            if times and line.window is None:
                self.awaited_keys[line.key] = self._slots_in_use(line.key)
            kept = round((line.per or 0) * SECOND) + _KEPT
            db.with_ids(lines_of(self._rows), [line.pk]).update(
                starts=line.window.stored if line.window else [],
                shared=sorted(line.shared),
                wake_at=to_datetime(min(times)) if times else None,
                used_at=to_datetime(line.used_at),
                kept_until=to_datetime(line.used_at + kept),
            )

    def _advance(
        self, line: _Line, front: list[_Place], queue: str
    ) -> tuple[int, bool]:
        """Wake the first jobs of one queue; return when to do it again, and whether any woke."""
        room = self._room_for(line, [place.limit for place in front])
        # Where jobs have left for other lines, the next ones probably will. More of them try at
        # once, so that a job behind thousands of these soon comes to the front.
        called = front[: room + 2 * line.moved] if room else []
        asleep, outdated = self._check(line, front[: len(called) + 1], queue)
        if outdated:
            asleep, outdated = self._check(line, front, queue)
        to_wake = {place.job for place in called if place.awaits == line.pk} | outdated
        woken = _wake(self._rows, to_wake & asleep)
        # A job that sleeps on, since its row is locked, needs its place to be found again.
        gone = outdated - (asleep - woken)
        gone |= {place.job for place in front if place.awaits not in line.shared}
        self._drop([place.pk for place in front if place.job in gone])
        if woken:
            line.used_at = max(line.used_at, self._now)
        if gone:
            return self._now, bool(woken)
        times = [self._check_at(line)] if room or outdated else []
        if room < len(front):
            times.append(self._opens_at(line, front[room].limit - room))
            # A cancel, change or removal of the first job does not update the line. So the line
            # is polled while a job further back could start under its own, higher limit. Limits
            # behind a full front are unknown.
            highest = max(one.limit for one in front) if len(front) < FRONT else LARGEST
            times.append(max(self._opens_at(line, highest), self._check_at(line)))
        return min(times), bool(woken)

    def _check(
        self, line: _Line, places: list[_Place], queue: str
    ) -> tuple[set[int], set[int]]:
        """Return which jobs of these places are not awake, and whose places are out of date."""
        by_job = {place.job: place for place in places}
        waiting = {
            "status": Status.PENDING,
            "blocked__in": [Blocked.NO_BUT_LIMITED, Blocked.AWAITS_TURN],
        }
        found = db.with_ids(self._rows, by_job, **waiting).order_by()
        expired = Q(started_at__isnull=True, expires_at__lte=db.DatabaseNow())
        asleep, outdated = set(), set(by_job)
        for job in found.annotate(
            due=db.SortableTime("run_at"), expired=expired
        ).values_list(
            "pk", "blocked", "queue", "priority", "due", "limits", "expired", named=True
        ):
            place = by_job[job.pk]
            if job.blocked == Blocked.AWAITS_TURN:
                asleep.add(job.pk)
            if (
                job.queue == queue
                and not job.expired
                and self._order(job.priority, job.due, job.pk) == place[:3]
                and Limit(line.key, place.limit, line.per) in read_limits(job.limits)
            ):
                outdated.remove(job.pk)
        return asleep, outdated

    def _room_for(self, line: _Line, limits: list[int]) -> int:
        """Return how many jobs with these limits may start now, one after the other."""
        for before, limit in enumerate(limits[:FRONT]):
            if self._opens_at(line, limit - before) > self._now:
                return before
        return min(len(limits), FRONT)

    def _opens_at(self, line: _Line, limit: int) -> int:
        """Return when the line has room under this limit, or else when to check again."""
        if line.window is not None and limit > 0:
            return line.window.opens_at(limit)
        if line.window is None and self._slots_in_use(line.key) < limit:
            return self._now
        return self._check_at(line)

    def _check_at(self, line: _Line) -> int:
        still = self._now - line.used_at
        return self._now + min(max(still, MIN_POLL_INTERVAL), MAX_POLL_INTERVAL)

    def _front(self, line: _Line, queue: str) -> dict[int, _Place]:
        """Return the first places of a queue, enough for all jobs of the claim to leave theirs."""
        if line.has_jobs and queue not in line.fronts:
            found = self._read(line, FRONT + self._batch, queue=queue)
            left = set(self._left)
            line.fronts[queue] = {
                one.job: one for _, one in found if one.pk not in left
            }
        return line.fronts.get(queue, {})

    def _fronts(self, line: _Line) -> Iterator[tuple[list[_Place], str]]:
        """Yield the first places of each queue, since not every worker takes every queue."""
        queue = ""
        while found := self._read(line, FRONT, queue__gt=queue):
            queue = found[0][0]
            yield [place for name, place in found if name == queue], queue
            if len(found) < FRONT and found[-1][0] == queue:
                return

    def _read(self, line: _Line, most: int, **queues: str) -> list[tuple[str, _Place]]:
        places = self._places.filter(line=line.pk, **queues)
        places = places.order_by(*ORDER)
        places = db.force_index(places, INDEX)
        found = list(places.values_list("queue", *_Place._fields)[:most])
        return [(queue, _Place(*place)) for queue, *place in found]

    def _leave(self, line: _Line, job: db.ClaimedRow) -> bool:
        """Give up the job's place in the line; return whether it had one."""
        pk = self._own[job.id].pop(line.pk, None)
        if pk is not None:
            self._left.append(pk)
            self._changed.add(line.pk)
            line.fronts.get(job.queue, {}).pop(job.id, None)
        return pk is not None

    def _drop(self, places: list[int]) -> None:
        if places:
            db.delete(db.with_ids(self._places, places))

    def _order(
        self, priority: int, run_at: float | datetime | str, pk: int
    ) -> tuple[int, int, int]:
        """Return a job's order in a line. `run_at`: as db.SortableTime reads it."""
        if isinstance(run_at, int | float):
            return claim_sort_key(priority, round(run_at * SECOND), pk)
        connection = connections[self._rows.db]
        return claim_sort_key(priority, to_micros(db.read_time(run_at, connection)), pk)


def _wake(rows: QuerySet[Job], ids: set[int]) -> set[int]:
    """Let claims see these waiting jobs again; return those whose rows were not locked."""

    def wake_unlocked(found: QuerySet[Job]) -> list[int]:
        free = db.lock_available(found.values_list("pk", flat=True))
        db.with_ids(rows, free, status=Status.PENDING).update(
            blocked=Blocked.NO_BUT_LIMITED, unblocked_at=db.DatabaseNow()
        )
        return free

    if not ids:
        return set()
    asleep = db.with_ids(rows, ids, blocked=Blocked.AWAITS_TURN).order_by("pk")
    return set().union(*db.apart_if_refused(asleep, wake_unlocked))


def advance_due(rows: QuerySet[Job]) -> bool:
    """Advance some lines whose time has come; return whether there were any that are not locked."""
    in_use: dict[str, int] = {}
    lines = Lines(rows, in_use.__getitem__)
    due = lines_of(rows).filter(wake_at__lte=db.DatabaseNow()).order_by("wake_at")
    # Found without a lock, and locked by primary key, as claims lock them.
    ids = list(due.values_list("pk", flat=True)[: 25 * _LINES])
    with db.write_transaction(rows):
        found: list[WaitingLine] = []
        while ids and not found:
            some = db.with_ids(
                lines_of(rows), ids[:_LINES], wake_at__lte=db.DatabaseNow()
            )
            found, ids = db.lock_available(some.order_by("pk")), ids[_LINES:]
        if not found:
            return False
        for row in found:
            if row.per is None:
                in_use[row.key] = len(slots.holders(rows, row.key))
        lines.take(found)
        lines.store()
    report_freed(rows, lines.awaited_keys)
    return True


def report_freed(rows: QuerySet[Job], in_use: dict[str, int]) -> None:
    """Have the lines of these keys advanced if fewer slots are in use now. After the commit.

    A run that ended before the commit did not see that jobs wait, or found the line locked.
    """
    with slots.as_far_as_possible():
        freed = [key for key in in_use if len(slots.holders(rows, key)) < in_use[key]]
        if freed:
            slots.make_lines_due(rows, freed)


def make_lines(rows: QuerySet[Job], limits: list[Limit]) -> None:
    """Make the lines of these limits, unless another process does so at the same time."""
    table = lines_of(rows)
    times = {"used_at": db.DatabaseNow(), "kept_until": db.DatabaseNow(_KEPT / SECOND)}
    new = [
        table.model(pk=limit.line, key=limit.key, per=limit.per, **times)
        for limit in sorted(limits, key=lambda limit: limit.line)
    ]
    create = partial(table.bulk_create, new, ignore_conflicts=True)
    db.retry_transient(rows.db, RERUN_FOR, create)


def used_up_rates(rows: QuerySet[Job], limits: list[Limit]) -> dict[Limit, datetime]:
    """Return those of these rates that allow no start now, and when they do. Without a lock."""
    rates = {limit.line: limit for limit in limits if limit.per is not None}
    found = db.with_ids(lines_of(rows), rates).order_by("key", "per")
    used_up = {}
    for pk, starts, per, now in found.values_list("pk", "starts", "per", NOW):
        opens = to_datetime(
            Window(starts, per, to_micros(now)).opens_at(rates[pk].limit)
        )
        if opens > now:
            used_up[rates[pk]] = opens
    return used_up


def prune(rows: QuerySet[Job]) -> int:
    """Remove lines in which no job waits and no start counts; return how many."""
    table, removed = lines_of(rows), 0
    unused = {"wake_at__isnull": True, "kept_until__lt": db.DatabaseNow()}

    def remove(ids: list[int]) -> int:
        with db.write_transaction(rows):
            still = db.with_ids(table, ids, **unused).order_by("pk")
            free = db.lock_available(still.values_list("pk", flat=True))
            return db.delete(db.with_ids(table, free)) if free else 0

    while True:
        ids = list(table.filter(**unused).values_list("pk", flat=True)[: slots.KEYS])
        count = db.retry_transient(rows.db, RERUN_FOR, remove, ids) if ids else 0
        removed += count
        if count < slots.KEYS:
            return removed
