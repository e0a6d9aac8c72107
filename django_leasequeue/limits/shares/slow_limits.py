"""Set aside the jobs that a limit keeps below their fair number of starts.

Turns lie before the oldest job that takes part in them. If that were an old job behind a
slow rate, all new jobs with a share would pass the older jobs of other queues, and those
without a share. So the jobs of such a *slow limit* take turns among themselves, ahead of
the others. That is fair for as long as they start less often than the others. For the same
reason, those jobs are split again if some of their limits are slower still.
"""

from collections import defaultdict
from itertools import pairwise

from django_leasequeue.db import SharedJobRow
from django_leasequeue.limits.shares.turns import (
    MAX_GAP,
    get_limits,
    get_weight,
    split_into_contenders,
)
from django_leasequeue.states import NOT_BLOCKED_STATES

# A limit is no longer slow once its jobs are more than this many rounds ahead.
_MAX_LEAD = 1.0


class SlowLimits:
    """Finds the slow limits of one lane, by comparing its jobs from one sweep to the next."""

    def __init__(self) -> None:
        self._limit_ids: set[int] = set()
        # The number of rounds by which the slow jobs have got ahead of the others.
        # They may have used up their allowance under the previous sweeper.
        self._lead = _MAX_LEAD
        self._previous_jobs: list[SharedJobRow] = []
        self._slower: SlowLimits | None = None

    def __bool__(self) -> bool:
        return bool(self._limit_ids)

    def split(self, jobs: list[SharedJobRow]) -> list[list[SharedJobRow]]:
        """Return the ordinary jobs, and then ever slower groups. Call this once per sweep."""
        previous, self._previous_jobs = self._previous_jobs, jobs
        if self._limit_ids:
            remaining = {job.id for job in jobs}
            ordinary, slow = self._partition(
                [job for job in previous if job.id not in remaining]
            )
            self._lead = max(
                self._lead + _count_rounds(slow) - _count_rounds(ordinary), 0
            )
        if self._lead <= _MAX_LEAD:
            self._limit_ids |= _find_limits_that_lag(self._partition(jobs)[0])
            ordinary, slow = self._partition(jobs)
            if ordinary and slow:
                self._limit_ids &= set().union(*map(_get_limit_ids, slow))
                self._slower = self._slower or SlowLimits()
                return [ordinary, *self._slower.split(slow)]
        self._limit_ids, self._lead, self._slower = set(), 0.0, None
        return [jobs]

    def _partition(
        self, jobs: list[SharedJobRow]
    ) -> tuple[list[SharedJobRow], list[SharedJobRow]]:
        if not self._limit_ids:
            return jobs, []
        parts: tuple[list[SharedJobRow], list[SharedJobRow]] = [], []
        for job in jobs:
            parts[bool(self._limit_ids & _get_limit_ids(job))].append(job)
        return parts


def _get_limit_ids(job: SharedJobRow) -> set[int]:
    return {limit.waiting_line_id for limit in get_limits(job)}


def _count_rounds(started: list[SharedJobRow]) -> float:
    """Return the highest number of rounds that one share has used for these jobs."""
    rounds = defaultdict[str, float](float)
    for job in started:
        rounds[job.share] += 1 / get_weight(job)
    return max(rounds.values(), default=0)


def _find_limits_that_lag(jobs: list[SharedJobRow]) -> set[int]:
    """Return the limits of the waiting jobs whose turns the claims have left far behind."""
    waiting = [
        job for job in jobs if job.blocked not in NOT_BLOCKED_STATES and job.has_turn
    ]
    if not waiting:
        return set()
    first_turns = sorted(c.turns[0] for c in split_into_contenders(jobs) if c.turns)
    front = max((b for a, b in pairwise(first_turns) if b - a > MAX_GAP), default=0)
    return set().union(*(_get_limit_ids(job) for job in waiting if job.run_at < front))
