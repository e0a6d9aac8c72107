"""Unblock jobs that wait for a group or for other jobs. Runs in the child's main loop."""

import random
from math import inf

from django_leasequeue import clock
from django_leasequeue.models import Job
from django_leasequeue.worker.database import DatabaseRetry
from django_leasequeue.worker.log import logger, plural
from django_leasequeue.worker.statement_timeout import StatementTimeout
from django_leasequeue.workflows.groups import DependencyCheckState

# Seconds between checks when no job has finished here, to catch jobs finished by other workers.
_SWEEP_SECONDS = 10.0
# Seconds between checks after outcomes were stored. The short interval applies while
# some job is waiting for a group, but is at least _CHECK_DURATION_FACTOR times the
# duration of the last check.
_CHECK_SECONDS, _SHORT_CHECK_SECONDS, _CHECK_DURATION_FACTOR = 1.0, 0.1, 5
# Time budget of one check for followers (jobs that wait for other jobs), in seconds. It
# is short because the loop can't claim jobs meanwhile.
_FOLLOWER_BUDGET_SECONDS = 0.1


class DependencyChecker:
    """Unblocks jobs whose groups or predecessors have finished. The loop calls it between claims.

    Stored outcomes trigger a check, but checks are throttled: while no job waits for a
    group, there is at most one per second.
    """

    def __init__(self, database: str) -> None:
        self._database = database
        self._statement_timeout = StatementTimeout(database)
        self._retry = DatabaseRetry(
            "unblock jobs that were waiting for a group", database
        )
        self._state = DependencyCheckState()
        # Whether outcomes have been stored since the last check.
        self.has_new_outcomes = False
        # The `clock.now()` time of the next check if outcomes were stored, and if none were.
        self._next_check_at = self._next_sweep_at = 0.0
        # When to start or resume the periodic scan of all jobs that wait for other jobs.
        self._next_follower_sweep_at = 0.0

    @property
    def should_wake_on_outcome(self) -> bool:
        """Whether storing an outcome should wake the loop, because it may unblock a follower."""
        return self._state.has_followers and not self.has_new_outcomes

    def note_outcomes(self, ids: list[int]) -> None:
        """Record finished jobs, so that the next check examines the jobs that wait for them."""
        self.has_new_outcomes = True
        self._state.backlog.ended.update(ids)

    @property
    def seconds_until_check(self) -> float:
        """Seconds until the next check is due; zero or negative if it is due now."""
        at = self._next_check_at if self.has_new_outcomes else self._next_sweep_at
        return at - clock.now()

    def check(self, *, thorough: bool = False) -> int:
        """Unblock jobs whose dependencies have finished; return how many. Errors are logged.

        If `thorough` is true, return 0 only after checking all followers, however long
        that takes.
        """
        # Reset the flag first, since outcomes stored during this check may need another one.
        self.has_new_outcomes = False
        began, state = clock.now(), self._state
        state.max_follower_seconds = inf if thorough else _FOLLOWER_BUDGET_SECONDS
        is_sweep = state.backlog.is_sweeping = began >= self._next_follower_sweep_at
        try:
            with self._statement_timeout:
                jobs = Job.objects.using(self._database)
                started, others_wait = jobs.start_after_groups(state)
                if thorough and state.has_followers and not started:
                    started, others_wait = jobs.start_after_groups()
        except Exception as error:
            self.has_new_outcomes = True
            self._next_check_at = began + max(
                _CHECK_SECONDS, self._retry.record_failure(error)
            )
            return 0
        self._retry.record_success()
        now = clock.now()
        pause = max(_SHORT_CHECK_SECONDS, _CHECK_DURATION_FACTOR * (now - began))
        self._next_check_at = now + (
            pause if others_wait or started else _CHECK_SECONDS
        )
        self._next_sweep_at = now + max(pause, random.uniform(0.8, 1) * _SWEEP_SECONDS)
        if is_sweep:
            self._next_follower_sweep_at = self._next_sweep_at
        if state.has_followers:
            self._schedule_follower_check(now, now - began, started)
        if started:
            logger.debug(
                "Unblocked %s whose groups have finished.", plural(started, "job")
            )
        return started

    def _schedule_follower_check(
        self, now: float, duration: float, started: int
    ) -> None:
        """Schedule the next check sooner while a chain of jobs advances or a backlog remains."""
        backlog = self._state.backlog
        self.has_new_outcomes = bool(backlog.ended or backlog.followers)
        if started or backlog.ended:
            self._next_check_at = now + duration
        if backlog.is_sweeping:
            self._next_follower_sweep_at = now + max(
                _CHECK_SECONDS, _CHECK_DURATION_FACTOR * duration
            )
        self._next_sweep_at = min(self._next_sweep_at, self._next_follower_sweep_at)
