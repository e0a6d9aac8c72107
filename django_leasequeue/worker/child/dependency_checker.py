"""Unblock jobs that wait for a group or for other jobs. Runs in the child's main loop."""

import random
from math import inf

from django_leasequeue import clock
from django_leasequeue.models import Job
from django_leasequeue.worker.database_outage import DatabaseRetry
from django_leasequeue.worker.log import logger, plural
from django_leasequeue.worker.statement_timeout import StatementTimeout
from django_leasequeue.workflows.groups import DependencyCheckState

# Seconds between dependency checks while this process finishes no jobs. These checks
# notice jobs that other workers have finished.
_FULL_SCAN_INTERVAL_SECONDS = 10.0
# How often to check for jobs to unblock while this process is finishing jobs. The
# normal interval is _CHECK_SECONDS. While any job waits for a group, it is
# _SHORT_CHECK_SECONDS. To limit the load, that short interval is at least
# _CHECK_DURATION_FACTOR times as long as the last check took.
_CHECK_SECONDS, _SHORT_CHECK_SECONDS, _CHECK_DURATION_FACTOR = 1.0, 0.1, 5
# Maximum seconds that one check spends on dependent jobs (jobs that wait for other
# jobs). It is short because the worker can't claim jobs meanwhile.
_MAX_DEPENDENT_CHECK_SECONDS = 0.1


class DependencyChecker:
    """Unblocks jobs once the groups or jobs that they depend on have finished.

    The worker loop calls it between claims. Finishing a job triggers a check, but
    checks are throttled: while no job waits for a group, there is at most one per
    second.
    """

    def __init__(self, database: str) -> None:
        self._database = database
        self._statement_timeout = StatementTimeout(database)
        self._database_retry = DatabaseRetry(
            "unblock jobs that were waiting for a group", database
        )
        self._check_state = DependencyCheckState()
        # Whether this process has finished any jobs since the last dependency check.
        self.has_newly_finished_jobs = False
        # The next dependency check is due at `_next_check_at` if this process has
        # finished a job since the last check. Otherwise it is due at
        # `_next_idle_check_at`.
        self._next_check_at = self._next_idle_check_at = 0.0
        # When to start or resume the periodic scan of all jobs that wait for other jobs.
        self._next_full_scan_at = 0.0

    @property
    def should_wake_when_job_finishes(self) -> bool:
        """Whether to wake the worker loop when a job finishes, as that may unblock
        dependent jobs.
        """
        return self._check_state.has_dependent_jobs and not self.has_newly_finished_jobs

    def record_finished_jobs(self, ids: list[int]) -> None:
        """Record finished jobs, so that the next check examines the jobs that wait for them."""
        self.has_newly_finished_jobs = True
        self._check_state.backlog.finished_job_ids.update(ids)

    @property
    def seconds_until_check(self) -> float:
        """Seconds until the next check is due; zero or negative if it is due now."""
        at = (
            self._next_check_at
            if self.has_newly_finished_jobs
            else self._next_idle_check_at
        )
        return at - clock.now()

    def unblock_ready_jobs(self, *, thorough: bool = False) -> int:
        """Unblock jobs whose dependencies have finished; return how many. Errors are logged.

        If `thorough` is true, there is no time limit, so a result of 0 means that every
        dependent job was checked.
        """
        # Reset the flag before the check, not after it. A job that finishes during the
        # check must trigger another one.
        self.has_newly_finished_jobs = False
        began, state = clock.now(), self._check_state
        state.backlog_time_limit_seconds = (
            inf if thorough else _MAX_DEPENDENT_CHECK_SECONDS
        )
        is_sweep = state.backlog.is_full_scan_running = began >= self._next_full_scan_at
        try:
            with self._statement_timeout:
                jobs = Job.objects.using(self._database)
                started, others_wait = jobs.start_after_groups(state)
                if thorough and state.has_dependent_jobs and not started:
                    started, others_wait = jobs.start_after_groups()
        except Exception as error:
            self.has_newly_finished_jobs = True
            self._next_check_at = began + max(
                _CHECK_SECONDS, self._database_retry.record_failure(error)
            )
            return 0
        self._database_retry.record_success()
        now = clock.now()
        pause = max(_SHORT_CHECK_SECONDS, _CHECK_DURATION_FACTOR * (now - began))
        self._next_check_at = now + (
            pause if others_wait or started else _CHECK_SECONDS
        )
        self._next_idle_check_at = now + max(
            pause, random.uniform(0.8, 1) * _FULL_SCAN_INTERVAL_SECONDS
        )
        if is_sweep:
            self._next_full_scan_at = self._next_idle_check_at
        if state.has_dependent_jobs:
            self._schedule_dependent_job_check(now, now - began, started)
        if started:
            logger.debug(
                "Unblocked %s whose groups have finished.", plural(started, "job")
            )
        return started

    def _schedule_dependent_job_check(
        self, now: float, duration: float, started: int
    ) -> None:
        """Bring the next check forward if jobs were just unblocked or some are still unchecked."""
        backlog = self._check_state.backlog
        self.has_newly_finished_jobs = bool(
            backlog.finished_job_ids or backlog.dependent_job_ids
        )
        if started or backlog.finished_job_ids:
            self._next_check_at = now + duration
        if backlog.is_full_scan_running:
            self._next_full_scan_at = now + max(
                _CHECK_SECONDS, _CHECK_DURATION_FACTOR * duration
            )
        self._next_idle_check_at = min(
            self._next_idle_check_at, self._next_full_scan_at
        )
