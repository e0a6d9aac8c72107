"""Give turns to the jobs that will be claimed soon, in each lane where shares compete.

A sweep is a generator that yields between its transactions, so that a worker can go on
claiming. It may stop anywhere, and several may run at once: that can only make the order
less fair until the next sweep.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import TYPE_CHECKING

from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.concurrency.window import MICROS_PER_SECOND, micros_to_datetime
from django_leasequeue.shares.backlog import Backlog
from django_leasequeue.shares.moves import MoveWriter
from django_leasequeue.shares.slow_limits import SlowLimits
from django_leasequeue.shares.turns import Move, get_limits, plan_turns, withdraw_turns
from django_leasequeue.states import NOT_BLOCKED_STATES, Blocked, Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# The window is the number of a lane's jobs that should have a turn. It lasts for
# _SWEEPS_PER_WINDOW sweeps at the current speed, and shrinks slowly. The maximum keeps a
# sweep short, because a new share has to wait for the next one.
MIN_WINDOW, FIRST_WINDOW, _MAX_WINDOW = 200, 1000, 5000
_SWEEPS_PER_WINDOW, _WINDOW_DECAY = 3, 0.9
# For this many sweeps, existing turns stay ahead of an older job without a share. Without
# that patience, a lane with both kinds of jobs would have its turns withdrawn all the time.
MAX_SWEEPS_PASSING = 4
# The number of jobs without a share that are read to find one that isn't locked.
_OLDER_JOBS_READ = 20


class Sweeper:
    """Sweeps the lanes of one database. `rows` is the unfiltered job queryset."""

    def __init__(self, rows: QuerySet[Job]) -> None:
        self._rows = rows
        self._lanes: dict[tuple[str, int], _LaneSweeper] = {}
        #: The number of index ranges with due jobs in the last sweep, about one per share.
        self.range_count = 0

    @property
    def is_short_of_turns(self) -> bool:
        """Whether the turns of some lane will probably be used up very soon."""
        return any(lane.is_short_of_turns for lane in self._lanes.values())

    def sweep(self) -> None:
        """Run a whole sweep."""
        for _ in self.sweep_in_steps():
            pass

    def sweep_in_steps(self, min_wait: float = 0) -> Iterator[bool]:
        """Run a sweep. After each step, yield whether that step stored turns.

        A lane is left alone until one of its jobs has been due for `min_wait` seconds.
        """
        ranges, waiting = defaultdict(list), set()
        for share_range, age in db.ShareStatements(self._rows).read_due_ranges():
            lane = share_range.queue, share_range.priority
            ranges[lane].append(share_range)
            if age >= min_wait * MICROS_PER_SECOND:
                waiting.add(lane)
        self.range_count = sum(map(len, ranges.values()))
        yield False
        self._lanes = {
            lane: self._lanes.get(lane) or _LaneSweeper(self._rows, *lane)
            for lane in ranges
        }
        for lane, sweeper in self._lanes.items():
            if lane in waiting:
                yield from sweeper.sweep(ranges[lane])
            else:
                sweeper.is_short_of_turns = False


class _LaneSweeper:
    """Sweeps one queue and priority, and remembers how fast its turns are used."""

    def __init__(self, rows: QuerySet[Job], queue: str, priority: int) -> None:
        self._rows, self._queue, self._priority = rows, queue, priority
        self._writer = MoveWriter(rows, queue, priority)
        self._slow_limits = SlowLimits()
        self._has_planned = False
        self._window = FIRST_WINDOW
        # How many jobs had a turn after the last sweep, and the latest of these turns.
        self._turn_count = self._last_turn = 0
        # The jobs without a share that were older than all ready jobs with one, and for
        # how many sweeps there have been such jobs.
        self._older_ids: set[int] = set()
        self._sweeps_passing = 0
        # The job without a share that must start before the shares get another round.
        self._awaited_id: int | None = None
        self.is_short_of_turns = False

    def sweep(self, ranges: list[db.ShareRange]) -> Iterator[bool]:
        is_contended = len({share_range.share for share_range in ranges}) > 1
        needs_window = is_contended and self._awaited_id is None
        backlog = Backlog(self._rows, ranges)
        yield from backlog.read(self._window if needs_window else 0)
        turn_count = sum(job.has_turn for job in backlog.jobs)
        self._resize_window(backlog.jobs, turn_count)
        yield from backlog.read(self._window if needs_window else 0)
        jobs, slow_jobs = self._slow_limits.split(backlog.jobs)
        moves = self._plan(jobs, backlog.rounds, is_contended)
        turns = _get_turns_after(moves, jobs)
        self._last_turn = max(turns, default=self._last_turn)
        if slow_jobs:
            before = min(turns, default=None)
            moves += plan_turns(slow_jobs, backlog.rounds, before=before)
        self._turn_count = len(turns) + len(_get_turns_after(moves, slow_jobs))
        yield from self._writer.write(moves)

    def _plan(
        self, jobs: list[db.SharedJobRow], rounds: float, is_contended: bool
    ) -> list[Move]:
        is_first_plan, self._has_planned = not self._has_planned, True
        older_job = self._find_older_job_without_share(jobs)
        self._sweeps_passing = self._sweeps_passing + 1 if older_job else 0
        may_pass = (
            not (is_first_plan or self._awaited_id)
            and self._sweeps_passing <= MAX_SWEEPS_PASSING
            and any(job.has_turn for job in jobs)
        )
        if older_job is None or may_pass:
            self.is_short_of_turns |= self._awaited_id is not None
            self._awaited_id = None
            # A share that is alone gets no turns, but those that it has must stay in order.
            if jobs and (is_contended or _has_job_passed_by_turns(jobs)):
                return plan_turns(jobs, rounds, last_turn=self._last_turn)
            return []
        # Jobs without a share can't be moved, so they start only when turns run out.
        # Alternate between them and a single round.
        run_at, pk = older_job
        if pk == self._awaited_id:
            return []
        self._awaited_id, self.is_short_of_turns = pk, True
        if is_first_plan:
            # The previous sweeper may have just given the shares their round.
            return withdraw_turns(jobs)
        return plan_turns(
            jobs, 1, last_turn=self._last_turn, before=run_at, withdraw_others=True
        )

    def _resize_window(self, jobs: list[db.SharedJobRow], turn_count: int) -> None:
        used = self._turn_count - turn_count
        self.is_short_of_turns = 2 * used > self._window
        # A rate may start no job for a long time, and then its whole limit at once.
        bursts = (
            min((limit.limit for limit in get_limits(job) if limit.per), default=0)
            for job in jobs
            if job.blocked == Blocked.AWAITS_TURN_IN_LINE
        )
        needed = max(_SWEEPS_PER_WINDOW * used, 2 * max(bursts, default=0), MIN_WINDOW)
        self._window = min(max(needed, int(self._window * _WINDOW_DECAY)), _MAX_WINDOW)

    def _find_older_job_without_share(
        self, jobs: list[db.SharedJobRow]
    ) -> tuple[int, int] | None:
        """Return (run_at, id) of the lane's oldest ready job if it has no share, or else None."""
        ready_times = [job.due_at for job in jobs if job.blocked in NOT_BLOCKED_STATES]
        if not ready_times:
            return None
        older = db.ShareStatements(self._rows).read_jobs_without_share(
            self._queue,
            self._priority,
            micros_to_datetime(min(ready_times)),
            _OLDER_JOBS_READ,
        )
        ids = {pk for _, pk in older}
        # A job that claims can't take must not keep the shares from getting turns.
        unavailable = self._find_locked_ids(ids & self._older_ids)
        unavailable.update(db.get_unwritable_job_ids(self._rows.db))
        self._older_ids = ids
        return next((job for job in older if job[1] not in unavailable), None)

    def _find_locked_ids(self, ids: set[int]) -> set[int]:
        if not ids or not db.has_row_locks(self._rows):
            return set()
        jobs = db.filter_by_ids(self._rows, ids, status=Status.PENDING).order_by("pk")
        with db.write_transaction(self._rows):
            return ids.difference(
                db.lock_available_rows(jobs.values_list("pk", flat=True))
            )


def _get_turns_after(moves: list[Move], jobs: list[db.SharedJobRow]) -> list[int]:
    """Return the turns that these jobs will have once the moves are stored."""
    times = {move.id: move.run_at for move in moves}
    return [at for job in jobs if (at := times.get(job.id, job.run_at)) != job.due_at]


def _has_job_passed_by_turns(jobs: list[db.SharedJobRow]) -> bool:
    """Return whether a job without a turn was due before one that has a turn."""
    latest = max(((job.due_at, job.id) for job in jobs if job.has_turn), default=(0, 0))
    return any((job.due_at, job.id) < latest for job in jobs if not job.has_turn)
