"""The pool of threads in which a child process runs synchronous tasks."""

import threading
import time
from collections.abc import Callable
from math import inf
from typing import NamedTuple

from django_leasequeue import clock
from django_leasequeue.worker.connections.connection_threads import (
    QueueThreadPool,
)
from django_leasequeue.worker.execution.runs import Run

# Very fast jobs can run faster on one thread than on several, so the pool may pause
# ("park") all threads but one. It tries that only while more than this many jobs are
# waiting for a thread, which only happens when jobs are fast.
_MIN_BACKLOG_TO_PARK_THREADS = 20
# While all job threads but one are paused, check that the remaining thread keeps up.
# These are the seconds between checks and the maximum number of checks.
_PARK_CHECK_SECONDS, _MAX_PARK_CHECKS = 0.01, 25
# Minimum and maximum seconds between attempts to speed up fast jobs by pausing all
# threads but one. The interval grows each time that doesn't help.
_MIN_PARK_INTERVAL_SECONDS, _MAX_PARK_INTERVAL_SECONDS = 0.01, 2.0
# Maximum seconds per job for a fast job, and for a trivial job (one that takes less
# time than claiming it and storing its outcome).
_FAST_JOB_SECONDS, _TRIVIAL_JOB_SECONDS = 0.002, 0.0001
# Thresholds for this process's CPU usage, in cores. Usage above _BUSY_CORES means that
# jobs rarely wait for I/O. Usage above _PARALLEL_CORES means that they release the GIL
# and run in parallel.
_BUSY_CORES, _PARALLEL_CORES = 0.75, 1.4


class TooManyThreads(RuntimeError):
    """Raised when the operating system can't start the requested number of job threads."""


class ThreadPool(QueueThreadPool[Run]):
    """A fixed number of threads, each of which runs one job at a time.

    `run_job(run)` runs a job and must not raise. `on_freed()` is called when a job has
    ended.
    """

    def __init__(
        self,
        capacity: int,
        run_job: Callable[[Run], None],
        on_freed: Callable[[], None],
    ) -> None:
        super().__init__("leasequeue", run_job)
        self._on_capacity_freed = on_freed
        self._lock = threading.Lock()
        self.capacity = capacity
        # The number of idle threads; negative while jobs are queued for a thread.
        self.free_capacity = capacity
        # The total number of jobs that this pool has finished.
        self.finished_job_count = 0
        self._thread_parker = ThreadParker(self)
        for started in range(capacity):
            try:
                self.start_thread()
            except RuntimeError as error:
                self.close(0)
                raise TooManyThreads(
                    f"Only {started} of {capacity} job threads could be started."
                ) from error

    def start(self, runs: list[Run]) -> None:
        """Queue jobs to be run, in order, by the next free threads."""
        with self._lock:
            self.free_capacity -= len(runs)
        for run in runs:
            self.queue.put(run)

    def _on_item_done(self, item: Run) -> None:
        with self._lock:
            self.free_capacity += 1
            self.finished_job_count += 1
        self._on_capacity_freed()
        if (
            self.free_capacity < -_MIN_BACKLOG_TO_PARK_THREADS
            and threading.current_thread() is not self.threads[0]
        ):
            self._thread_parker.park_if_due()


class _ThroughputSample(NamedTuple):
    """A sample of the clock, this process's CPU time, and the number of finished jobs."""

    taken_at: float
    cpu_seconds: float
    finished_job_count: int


class ThreadParker:
    """Pauses ("parks") all but one of a pool's threads while a single thread is faster.

    When jobs are very short and never wait for I/O, several threads only compete for
    the GIL and SQLite's lock. To find out whether that is the case, this class pauses
    the threads now and then, and measures the throughput.
    """

    def __init__(self, pool: ThreadPool) -> None:
        self._pool = pool
        self._lock = threading.Lock()
        self._parking_interval_seconds, self._next_parking_at = (
            _MIN_PARK_INTERVAL_SECONDS,
            0.0,
        )
        self._sample_after_last_parking = self._take_throughput_sample()

    def park_if_due(self) -> None:
        """If a trial is due, pause this thread to see whether a single thread is faster.

        The thread stays paused while the one active thread keeps up, for a limited
        time.
        """
        if clock.now() < self._next_parking_at:
            return
        # One parked thread measures the throughput while the others block on this lock.
        with self._lock:
            if clock.now() < self._next_parking_at:
                return
            longer_interval = min(
                self._parking_interval_seconds * 4, _MAX_PARK_INTERVAL_SECONDS
            )
            start = self._take_throughput_sample()
            kept_up = self._sleep_while_one_thread_suffices()
            end = self._take_throughput_sample()
            # Check whether pausing the threads helped, by comparing the time per job
            # before and during the pause. CPU usage alone would mislead: one CPU-bound
            # job can keep it high while all other jobs wait for I/O.
            shared_seconds_per_job = _get_seconds_per_job(
                self._sample_after_last_parking, start
            )
            has_helped = kept_up and _get_seconds_per_job(start, end) <= max(
                2 * shared_seconds_per_job, _TRIVIAL_JOB_SECONDS
            )
            self._parking_interval_seconds = (
                _MIN_PARK_INTERVAL_SECONDS if has_helped else longer_interval
            )
            self._sample_after_last_parking, self._next_parking_at = (
                end,
                end.taken_at + self._parking_interval_seconds,
            )

    def _sleep_while_one_thread_suffices(self) -> bool:
        """Sleep while jobs are queued and the one active thread runs them fast enough.

        Return whether a single thread proved fast enough.
        """
        first = last = self._take_throughput_sample()
        if _exceeds_cpu_usage(_PARALLEL_CORES, self._sample_after_last_parking, first):
            return False
        for check in range(_MAX_PARK_CHECKS):
            time.sleep(_PARK_CHECK_SECONDS)
            if self._pool.free_capacity >= 0:
                break
            now = self._take_throughput_sample()
            max_seconds = (
                _FAST_JOB_SECONDS
                if _exceeds_cpu_usage(_BUSY_CORES, first, now)
                else _TRIVIAL_JOB_SECONDS
            )
            if _get_seconds_per_job(last, now) >= max_seconds:
                # The single thread is too slow now. It counts as having kept up only if
                # it passed at least two checks, because the first check includes jobs
                # that the other threads had already started.
                return check > 1
            last = now
        return True

    def _take_throughput_sample(self) -> _ThroughputSample:
        return _ThroughputSample(
            clock.now(), time.process_time(), self._pool.finished_job_count
        )


def _get_seconds_per_job(start: _ThroughputSample, end: _ThroughputSample) -> float:
    done = end.finished_job_count - start.finished_job_count
    return (end.taken_at - start.taken_at) / done if done else inf


def _exceeds_cpu_usage(
    cores: float, start: _ThroughputSample, end: _ThroughputSample
) -> bool:
    return end.cpu_seconds - start.cpu_seconds > cores * (end.taken_at - start.taken_at)
