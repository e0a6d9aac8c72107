"""Start the jobs that wait for a group or for other jobs, in the thread of the child's loop."""

import random
from math import inf

from django_leasequeue import clock
from django_leasequeue.models import Job
from django_leasequeue.worker.database import DatabaseRetry
from django_leasequeue.worker.log import logger, plural
from django_leasequeue.worker.statement_timeout import TimeLimit
from django_leasequeue.workflows.groups import GroupState

# Seconds between two looks if no job has ended here: for what other workers have ended.
_SWEEP_EVERY = 10.0
# Seconds between two looks after outcomes were stored: while no job waits for a group, and while
# some do, which is also at least so many times as long as a look took.
_PAUSE, _SHORT_PAUSE, _GROUP_PAUSE_FACTOR = 1.0, 0.1, 5
# Seconds that one look spends on followers, since the loop claims nothing meanwhile.
_FOLLOWER_SECONDS = 0.1


class GroupChecker:
    """Lets jobs start whose groups or predecessors are done, between two claims of the loop.

    It looks after outcomes were stored, but not after each: while no job waits for a group, one
    look a second is all that groups cost.
    """

    def __init__(self, database: str) -> None:
        self._database = database
        self._bounded = TimeLimit(database)
        self._outage = DatabaseRetry(
            "unblock jobs that were waiting for a group", database
        )
        self._seen = GroupState()
        # Whether outcomes were stored since the last look.
        self.has_cause = False
        # When to look if outcomes were stored, and when if none were, by `clock.now()`.
        self._with_cause_at = self._sweep_at = 0.0
        # When to begin or go on with the sweep over all followers.
        self._followers_at = 0.0

    @property
    def wants_outcomes(self) -> bool:
        """Whether the next stored outcome should wake the loop, since a follower may start."""
        return self._seen.has_followers and not self.has_cause

    def note_outcomes(self, ids: list[int]) -> None:
        """Have the next look check what follows these jobs."""
        self.has_cause = True
        self._seen.backlog.ended.update(ids)

    @property
    def due_in(self) -> float:
        """Seconds until the next look; 0 or less if it is due."""
        at = self._with_cause_at if self.has_cause else self._sweep_at
        return at - clock.now()

    def look(self, *, thorough: bool = False) -> int:
        """Let the jobs start whose wait is over; return how many. Raises nothing.

        `thorough`: return 0 only after all followers were checked, however long that takes.
        """
        # Before the look: what is stored during it may need another one.
        self.has_cause = False
        began, seen = clock.now(), self._seen
        seen.seconds = inf if thorough else _FOLLOWER_SECONDS
        is_sweep = seen.backlog.is_sweeping = began >= self._followers_at
        try:
            with self._bounded:
                jobs = Job.objects.using(self._database)
                started, others_wait = jobs.start_after_groups(seen)
                if thorough and seen.has_followers and not started:
                    started, others_wait = jobs.start_after_groups()
        except Exception as error:
            self.has_cause = True
            self._with_cause_at = began + max(_PAUSE, self._outage.failed(error))
            return 0
        self._outage.worked()
        now = clock.now()
        pause = max(_SHORT_PAUSE, _GROUP_PAUSE_FACTOR * (now - began))
        self._with_cause_at = now + (pause if others_wait or started else _PAUSE)
        self._sweep_at = now + max(pause, random.uniform(0.8, 1) * _SWEEP_EVERY)
        if is_sweep:
            self._followers_at = self._sweep_at
        if seen.has_followers:
            self._plan_for_followers(now, now - began, started)
        if started:
            logger.debug(
                "Unblocked %s whose groups have finished.", plural(started, "job")
            )
        return started

    def _plan_for_followers(self, now: float, took: float, started: int) -> None:
        """Bring the next look forward while a chain advances, or a backlog is left."""
        backlog = self._seen.backlog
        self.has_cause = bool(backlog.ended or backlog.followers)
        if started or backlog.ended:
            self._with_cause_at = now + took
        if backlog.is_sweeping:
            self._followers_at = now + max(_PAUSE, _GROUP_PAUSE_FACTOR * took)
        self._sweep_at = min(self._sweep_at, self._followers_at)
