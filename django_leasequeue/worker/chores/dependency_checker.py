"""Unblock jobs that wait for a group or for other jobs. Runs in the child's main loop."""

import random
from math import inf

from django_leasequeue import clock
from django_leasequeue.jobs.workflows.groups import DependencyCheckState
from django_leasequeue.models import Job
from django_leasequeue.worker.chores.chore import Chore
from django_leasequeue.worker.reporting.log import logger, plural

# Seconds between scans of all waiting jobs. They find the jobs whose predecessor expired,
# was superseded or deleted, or was finished by a process that died before its check.
_FULL_SCAN_INTERVAL_SECONDS = 10.0
# Seconds between checks of all jobs that this process has finished. They find a follower
# whose dispatch committed while its predecessor's outcome was being stored.
_CHECK_SECONDS = 1.0
# To limit the load, the pause after a check that unblocked nothing is at least this many
# times as long as the check took.
_CHECK_DURATION_FACTOR = 5
# Maximum seconds that one check spends on dependent jobs (jobs that wait for other
# jobs). It is short because the worker can't claim jobs meanwhile.
_MAX_DEPENDENT_CHECK_SECONDS = 0.1


class DependencyChecker(Chore):
    """Unblocks or cancels the waiting jobs that were left when outcomes were stored.

    The worker loop calls it between claims. A check is due immediately if a stored
    outcome has left jobs waiting. All other checks are a safety net.
    """

    def __init__(self, database: str, first_scan_at: float = 0.0) -> None:
        action = "unblock jobs that were waiting for a group"
        super().__init__(self.unblock_ready_jobs, _CHECK_SECONDS, database, action)
        self._database = database
        self._check_state = DependencyCheckState()
        # Finished jobs that no job seemed to wait for. They are checked at `_next_check_at`.
        self._finished_job_ids: list[int] = []
        self._next_check_at = 0.0
        # Whether a check is due as soon as the pause after the last one has ended.
        self._is_check_needed = False
        # When to start or resume the periodic scan of all jobs that wait for other jobs.
        self._next_full_scan_at = first_scan_at

    @property
    def is_in_progress(self) -> bool:
        state = self._check_state
        return bool(state.last_checked_group or state.backlog.last_scanned_job_id)

    @property
    def has_newly_finished_jobs(self) -> bool:
        """Whether the followers of any job that this process has finished are unchecked."""
        return bool(
            self._is_check_needed
            or self._finished_job_ids
            or self._check_state.backlog.dependent_job_ids
        )

    def record_finished_jobs(self, ids: list[int], awaited_ids: list[int]) -> None:
        """Record finished jobs. Other jobs are known to wait for those in `awaited_ids`."""
        self._finished_job_ids += ids
        if awaited_ids:
            self._is_check_needed = True
            self._check_state.backlog.finished_job_ids.update(awaited_ids)

    @property
    def seconds_until_due(self) -> float:
        at = 0.0 if self._is_check_needed else self._next_full_scan_at
        if self.has_newly_finished_jobs:
            at = min(at, self._next_check_at)
        return max(at - clock.now(), super().seconds_until_due)

    def unblock_ready_jobs(self, *, thorough: bool = False, final: bool = False) -> int:
        """Unblock jobs whose dependencies have finished; return how many.

        If `thorough` is true, there is no time limit, so a result of 0 means that every
        dependent job was checked. `final` is for the last check before the process exits.
        """
        began, state = clock.now(), self._check_state
        if thorough or final or began >= self._next_check_at:
            state.backlog.finished_job_ids.update(self._finished_job_ids)
            self._finished_job_ids.clear()
            self._next_check_at = began + _CHECK_SECONDS
        state.backlog_time_limit_seconds = (
            inf if thorough else _MAX_DEPENDENT_CHECK_SECONDS
        )
        is_sweep = state.backlog.is_full_scan_running = began >= self._next_full_scan_at
        jobs = Job.objects.using(self._database)
        started = jobs.start_after_groups(state).started
        if thorough and state.has_dependent_jobs and not started:
            started = jobs.start_after_groups().started
        self._schedule_next_check(clock.now() - began, started, is_sweep)
        if started:
            logger.debug(
                "Unblocked %s whose groups have finished.", plural(started, "job")
            )
        return started

    def _after_error(self) -> None:
        self._is_check_needed = True

    def _schedule_next_check(
        self, duration: float, started: int, is_sweep: bool
    ) -> None:
        now, state = clock.now(), self._check_state
        backlog, long_pause = state.backlog, _CHECK_DURATION_FACTOR * duration
        # A check handles only a batch of groups, and followers only until its time limit.
        # Followers also remain in the backlog if they are locked. Those are left for
        # `_next_check_at`, once a check has unblocked nothing.
        is_incomplete = bool(
            backlog.finished_job_ids or (started and backlog.dependent_job_ids)
        )
        self._is_check_needed = is_incomplete or bool(state.last_checked_group)
        self.run_in(duration if started or is_incomplete else long_pause)
        if backlog.is_full_scan_running:
            self._next_full_scan_at = now + max(_CHECK_SECONDS, long_pause)
        elif is_sweep:
            self._next_full_scan_at = (
                now + random.uniform(0.8, 1) * _FULL_SCAN_INTERVAL_SECONDS
            )
