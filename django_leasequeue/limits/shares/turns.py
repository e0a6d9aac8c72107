"""Compute the turns of a lane's jobs. This module sends no queries.

Times are microseconds since the Unix epoch. A *round* is ROUND microseconds long, and has
as many turns of each share as its weight. All turns lie shortly before the due time of
the lane's oldest job with a share, so jobs with a turn start before those without.

No clock or account is stored: the turns of the pending jobs are the whole state. Whatever
has happened to those jobs, the next plan is fair again.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import chain
from statistics import median_low
from typing import NamedTuple

from django_leasequeue.concurrency import Limit, parse_limits
from django_leasequeue.db import SharedJobRow
from django_leasequeue.fields import decode_json_column
from django_leasequeue.limits.window import MICROS_PER_SECOND
from django_leasequeue.shares import MAX_WEIGHT
from django_leasequeue.states import NOT_BLOCKED_STATES, Blocked

# Most small weights divide this number, and none is off by more than 4% after rounding.
ROUND = 1260
# A share's first turn may be this much later than that of the share before it.
MAX_GAP = 2 * ROUND
# Bounds on the room that is left for later turns. When it is used up, all turns move back.
_MIN_ROOM, _MAX_ROOM = MICROS_PER_SECOND, 30 * MICROS_PER_SECOND
# Turns follow the oldest due time once they lag this far behind their place, so that jobs
# without a share and other queues aren't passed for ever. Many turns are moved less often.
_MAX_LAG, _MAX_LAG_PER_TURN = 5 * MICROS_PER_SECOND, 1000
# A job in a waiting line is this many times as costly to move, since it must line up again.
_WAITING_LINE_COST = 10


class Move(NamedTuple):
    """A job's new `run_at`, which is a turn or else its due time."""

    run_at: int
    id: int
    job: SharedJobRow


class Contender:
    """Jobs of one share that take their turns in the order in which they became due."""

    def __init__(self, jobs: list[SharedJobRow]) -> None:
        self.jobs = sorted(jobs, key=lambda job: job.due_order)
        self.turns = sorted(job.run_at for job in jobs if job.has_turn)

    @property
    def cost_to_move(self) -> int:
        """The relative cost of rewriting all turns."""
        return sum(
            _WAITING_LINE_COST if job.blocked == Blocked.AWAITS_TURN_IN_LINE else 1
            for job in self.jobs[: len(self.turns)]
        )

    def extend_turns(self, rounds: float) -> None:
        """Add turns after the existing ones, until there are enough for this many rounds."""
        length = 0.0
        for index, job in enumerate(self.jobs[:-1], start=1):
            length += 1 / get_weight(job)
            if round(length, 6) >= rounds:
                return
            if index == len(self.turns):
                self.turns.append(self.turns[-1] + round(ROUND / get_weight(job)))


def get_weight(job: SharedJobRow) -> int:
    """Return the job's weight, or the nearest valid one after a manual edit."""
    return min(max(job.weight or 1, 1), MAX_WEIGHT)


def get_limits(job: SharedJobRow) -> Sequence[Limit]:
    """Return the job's concurrency and rate limits."""
    if job.limits is not None:
        return _parse_limits_text(job.limits)
    key = job.concurrency_key
    return () if key is None else [Limit(key, job.concurrency_limit or 1)]


@lru_cache(maxsize=1024)
def _parse_limits_text(text: str) -> Sequence[Limit]:
    return parse_limits(decode_json_column(text))


def plan_turns(
    jobs: Sequence[SharedJobRow],
    rounds: float,
    *,
    last_turn: int = 0,
    before: int | None = None,
    withdraw_others: bool = False,
) -> list[Move]:
    """Return the moves that give each share turns for this many rounds.

    `jobs` must include all jobs that have a turn. If none has, the turns continue from
    `last_turn`, because claims on PostgreSQL would read the dead index entries of earlier
    turns. With `before`, all turns precede that time. Existing turns beyond `rounds` may
    stay, unless `withdraw_others` is true.

    Storing any number of the first moves keeps the jobs of each share in their order.
    """
    contenders = split_into_contenders(jobs)
    present = sorted((c for c in contenders if c.turns), key=lambda c: c.turns[0])
    first_turns = _close_gaps(present)
    if withdraw_others or first_turns != [c.turns[0] for c in present]:
        for contender, turn in zip(present, first_turns, strict=True):
            contender.turns = [turn]
    # A new share joins the end of the current round. At its front, a stream of new shares
    # would keep the others from ever starting.
    if first_turns:
        last_turn = min(first_turns[-1], median_low(first_turns) + ROUND)
    for contender in contenders:
        contender.turns = contender.turns or [last_turn]
        contender.extend_turns(rounds)
    oldest = min(job.due_at for job in jobs)
    shift = _get_shift(contenders, min(oldest, before or oldest))
    return _sort_moves(
        Move(
            c.turns[index] + shift if index < len(c.turns) else job.due_at, job.id, job
        )
        for c in contenders
        for index, job in enumerate(c.jobs)
    )


def withdraw_turns(jobs: Sequence[SharedJobRow]) -> list[Move]:
    """Return the moves that give each job its due time back."""
    return _sort_moves(Move(job.due_at, job.id, job) for job in jobs)


def split_into_contenders(jobs: Sequence[SharedJobRow]) -> list[Contender]:
    """Group jobs by share, and separate those that a limit holds back from the share's others."""
    awaited = {
        (job.share, limit.waiting_line_id)
        for job in jobs
        if job.blocked not in NOT_BLOCKED_STATES
        for limit in get_limits(job)
    }
    groups = defaultdict(list)
    for job in jobs:
        is_held_back = bool(awaited) and any(
            (job.share, limit.waiting_line_id) in awaited for limit in get_limits(job)
        )
        groups[job.share, is_held_back].append(job)
    return list(map(Contender, groups.values()))


def _close_gaps(contenders: list[Contender]) -> list[int]:
    """Return the first turn that each of the sorted contenders should have.

    A share falls behind while a limit holds it back, and gets ahead if its first jobs are
    cancelled. Neither must count later. Shares that are close together may compete for the
    same limit, so they move together and keep their places in the round.
    """
    first_turns: list[int] = []
    shift, cost_by_shift = 0, defaultdict[int, int](int)
    for contender in contenders:
        if first_turns and contender.turns[0] - shift - first_turns[-1] > MAX_GAP:
            shift = contender.turns[0] - first_turns[-1] - 1
        first_turns.append(contender.turns[0] - shift)
        cost_by_shift[shift] += contender.cost_to_move
    # Leave those shares in place that would cost the most to move. Prefer the later ones,
    # since they have used up some turns, and dead index entries lie before them.
    highest = max(cost_by_shift.values(), default=0)
    kept = max(
        (s for s, cost in cost_by_shift.items() if 2 * cost >= highest), default=0
    )
    return [turn + kept for turn in first_turns]


def _get_shift(contenders: list[Contender], before: int) -> int:
    """Return how far all turns must move to lie shortly before the given time."""
    turns = list(chain.from_iterable(contender.turns for contender in contenders))
    first, last = min(turns), max(turns)
    room = min(_MIN_ROOM + 8 * (last - first), _MAX_ROOM)
    max_lag = _MAX_LAG + _MAX_LAG_PER_TURN * len(turns)
    return 0 if before - room - max_lag <= last < before else before - room - last


def _sort_moves(moves: Iterable[Move]) -> list[Move]:
    """Drop the moves that change nothing, and sort the others so that no job passes another."""
    ordered = sorted(moves)
    earlier = [move for move in ordered if move.run_at < move.job.run_at]
    later = [move for move in reversed(ordered) if move.run_at > move.job.run_at]
    return earlier + later
