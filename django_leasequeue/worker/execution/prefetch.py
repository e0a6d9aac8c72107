"""Estimate how many jobs a child process should claim in advance."""

from math import inf

from django_leasequeue import clock
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob

# A worker claims jobs in advance (prefetches them) only if it expects to start them
# within this many seconds. This lets fast jobs keep running during database round
# trips, without noticeably delaying jobs that an idle worker could have taken.
PREFETCH_SECONDS = 0.1
# A prefetched job is released if it still hasn't started this many seconds later than expected.
PREFETCH_GRACE_SECONDS = 1.0
# Maximum number of prefetched jobs per process. One interpreter runs about 20,000 jobs per second.
_MAX_PREFETCHED_JOBS = 2000
# Maximum size of their arguments together, as JSON.
_MAX_PREFETCHED_BYTES = 16 * 2**20
# The weight of the latest run in the moving averages of job duration and throughput.
# About ten fast runs offset one slow run.
_MOVING_AVERAGE_WEIGHT = 0.2


class PrefetchEstimator:
    """Uses recent jobs' durations and sizes to estimate how many jobs to claim in advance.

    It may be used from any thread without a lock, because a lost update is harmless.
    """

    def __init__(self) -> None:
        # Moving averages, in seconds, of how long a run takes and of the interval
        # between finished runs (excluding idle time). Both start at infinity, so that
        # nothing is prefetched before the first measurement.
        self._mean_run_seconds = self._mean_seconds_between_runs = inf
        self._last_run_ended_at = 0.0
        self._bytes_per_job = 1.0

    def record_claim(self, jobs: list[ClaimedJob]) -> None:
        """Update the expected size of a job's arguments."""
        if jobs:
            size = sum([len(job.args) + len(job.kwargs) for job in jobs]) / len(jobs)
            # Large jobs count at once, and are forgotten slowly.
            average = _update_moving_average(self._bytes_per_job, size)
            self._bytes_per_job = max(size, average, 1.0)

    def record_run(self, started_at: float) -> None:
        """Update the averages with a run that began at `started_at` and has just ended."""
        now = clock.now()
        self._mean_run_seconds = _update_moving_average(
            self._mean_run_seconds, now - started_at
        )
        since = max(started_at, self._last_run_ended_at)
        self._mean_seconds_between_runs = _update_moving_average(
            self._mean_seconds_between_runs, max(now - since, 0.0)
        )
        self._last_run_ended_at = now

    def get_prefetch_count(self, usable_fraction: float = 1.0) -> int:
        """Return how many jobs to claim in advance.

        `usable_fraction` is the share of threads or coroutines that aren't busy with slow
        jobs. Return 0 if runs take longer than PREFETCH_SECONDS, so that slow jobs are
        left to idle workers.
        """
        if self._mean_run_seconds > PREFETCH_SECONDS:
            return 0
        limit = min(_MAX_PREFETCHED_JOBS, _MAX_PREFETCHED_BYTES / self._bytes_per_job)
        if self._mean_seconds_between_runs * limit < PREFETCH_SECONDS:
            return int(usable_fraction * limit)
        return int(usable_fraction * PREFETCH_SECONDS / self._mean_seconds_between_runs)


def _update_moving_average(average: float, new_value: float) -> float:
    return (
        new_value
        if average == inf
        else average + _MOVING_AVERAGE_WEIGHT * (new_value - average)
    )
