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
from django_leasequeue.limits.shares.alternation import Alternation
from django_leasequeue.limits.shares.backlog import Backlog
from django_leasequeue.limits.shares.key_order import find_pinned_jobs
from django_leasequeue.limits.shares.limits_in_force import apply_limits_in_force
from django_leasequeue.limits.shares.moves import MoveWriter
from django_leasequeue.limits.shares.slow_limits import SlowLimits
from django_leasequeue.limits.shares.turns import (
    Move,
    get_limits,
    plan_turns,
    split_into_contenders,
    withdraw_turns,
)
from django_leasequeue.limits.window import MICROS_PER_SECOND
from django_leasequeue.states import Blocked

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# The window is the number of a lane's jobs that should have a turn. It lasts for
# _SWEEPS_PER_WINDOW sweeps at the current speed, and shrinks slowly. The maximum keeps a
# sweep short, because a new share has to wait for the next one.
MIN_WINDOW, FIRST_WINDOW, _MAX_WINDOW = 200, 1000, 5000
_SWEEPS_PER_WINDOW, _WINDOW_DECAY = 3, 0.9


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

    @property
    def has_slow_limits(self) -> bool:
        """Whether some jobs are ahead of the other turns because their limit is slow."""
        return any(lane.slow_limits for lane in self._lanes.values())

    def sweep(self) -> None:
        """Run a whole sweep."""
        for _ in self.sweep_in_steps():
            pass

    def sweep_in_steps(self, min_wait: float = 0) -> Iterator[bool]:
        """Run a sweep. After each step, yield whether that step stored turns.

        A lane is left alone until one of its jobs has been due for `min_wait` seconds.
        """
        ranges, waiting = defaultdict(list), set()
        due_ranges = db.ShareStatements(self._rows).read_due_ranges()
        has_limit_keys = any(flag for *_, flag in due_ranges)
        for share_range, age, _ in due_ranges:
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
                yield from sweeper.sweep(ranges[lane], has_limit_keys)
            else:
                sweeper.is_short_of_turns = False


class _LaneSweeper:
    """Sweeps one queue and priority, and remembers how fast its turns are used."""

    def __init__(self, rows: QuerySet[Job], queue: str, priority: int) -> None:
        self._rows, self._lane = rows, (queue, priority)
        self._writer = MoveWriter(rows, queue, priority)
        self.slow_limits = SlowLimits()
        self._alternation = Alternation(rows, queue, priority)
        self._window = FIRST_WINDOW
        # How many jobs had a turn after the last sweep, and the latest of these turns.
        self._turn_count = self._last_turn = 0
        self.is_short_of_turns = False

    def sweep(
        self, ranges: list[db.ShareRange], has_limit_keys: bool
    ) -> Iterator[bool]:
        def apply_limits(jobs: list[db.SharedJobRow]) -> list[db.SharedJobRow]:
            return apply_limits_in_force(self._rows, jobs) if has_limit_keys else jobs

        is_contended = len({share_range.share for share_range in ranges}) > 1
        needs_window = is_contended and not self._alternation.is_active
        backlog = Backlog(self._rows, ranges)
        yield from backlog.read(self._window if needs_window else 0)
        jobs = apply_limits(backlog.jobs)
        self._resize_window(jobs, sum(job.has_turn for job in jobs))
        yield from backlog.read(self._window if needs_window else 0)
        jobs = apply_limits(backlog.jobs)
        if has_limit_keys:  # A paused share doesn't compete.
            is_contended = len({job.share for job in jobs}) > 1
        groups = self.slow_limits.split(jobs)
        pinned: set[db.SharedJobRow] = set()
        if any(job.concurrency_key for job in jobs):
            contenders = [c for group in groups for c in split_into_contenders(group)]
            pinned = find_pinned_jobs(
                db.ShareStatements(self._rows),
                self._lane,
                contenders,
                backlog.read_until,
                apply_limits,
            )
            groups = [[job for job in group if job not in pinned] for group in groups]
            yield False
        jobs, *slow_groups = groups
        moves = withdraw_turns([*pinned]) + self._plan(
            jobs, backlog.rounds, is_contended
        )
        turns = _get_turns_after(moves, jobs)
        self._last_turn = max(turns, default=self._last_turn)
        for slow_jobs in filter(None, slow_groups):
            before = min(turns, default=None)
            moves += plan_turns(slow_jobs, backlog.rounds, before=before)
            turns += _get_turns_after(moves, slow_jobs)
        self._turn_count = len(turns)
        yield from self._writer.write(moves)

    def _plan(
        self, jobs: list[db.SharedJobRow], rounds: float, is_contended: bool
    ) -> list[Move]:
        was_alternating = self._alternation.is_active
        moves = self._alternation.plan(jobs, self._last_turn)
        if moves is not None:
            self.is_short_of_turns |= bool(moves) or not was_alternating
            return moves
        self.is_short_of_turns |= was_alternating
        # A share that is alone gets no turns, but those that it has must stay in order.
        if jobs and (is_contended or _has_job_passed_by_turns(jobs)):
            return plan_turns(jobs, rounds, last_turn=self._last_turn)
        return []

    def _resize_window(self, jobs: list[db.SharedJobRow], turn_count: int) -> None:
        used = self._turn_count - turn_count
        self.is_short_of_turns = 2 * used > self._window
        # A rate may start no job for a long time, and then its whole limit at once.
        bursts = (
            min(
                (rate.limit // rate.cost for rate in get_limits(job) if rate.per),
                default=0,
            )
            for job in jobs
            if job.blocked == Blocked.AWAITS_TURN_IN_LINE
        )
        needed = max(_SWEEPS_PER_WINDOW * used, 2 * max(bursts, default=0), MIN_WINDOW)
        self._window = min(max(needed, int(self._window * _WINDOW_DECAY)), _MAX_WINDOW)


def _get_turns_after(moves: list[Move], jobs: list[db.SharedJobRow]) -> list[int]:
    """Return the turns that these jobs will have once the moves are stored."""
    times = {move.id: move.run_at for move in moves}
    return [at for job in jobs if (at := times.get(job.id, job.run_at)) != job.due_at]


def _has_job_passed_by_turns(jobs: list[db.SharedJobRow]) -> bool:
    """Return whether a job without a turn was due before one that has a turn."""
    latest = max((job.due_order for job in jobs if job.has_turn), default=(0, 0))
    return any(job.due_order < latest for job in jobs if not job.has_turn)
