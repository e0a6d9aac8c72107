"""The jobs that a child process holds, and the thread and coroutine pools that run them.

A job is held from its claim until its outcome is stored and its callbacks have
finished.
"""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextvars import Context
from dataclasses import dataclass, field
from datetime import timedelta
from itertools import chain, groupby
from math import inf
from operator import attrgetter
from typing import Any, NamedTuple
from uuid import UUID

from django.db import connections

from django_leasequeue import clock
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.outcomes import Cancelled, Failed, Outcome, RetryLater
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.liveness import EventLoopWatch
from django_leasequeue.worker.log import log_job_message, logger
from django_leasequeue.worker.run.connection_threads import (
    DatabaseThreadPool,
    EventLoopExecutor,
    QueueThreadPool,
)
from django_leasequeue.worker.threads import create_essential_thread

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


@dataclass(slots=True, eq=False)
class Run:
    """One execution of a claimed job. `task` is None if the task isn't registered here."""

    job: ClaimedJob
    task: TaskOptions | None
    context: JobContext
    # When this process received the job, and when it started (None while it is queued).
    received_at: float = field(default_factory=clock.now)
    started_at: float | None = None
    # The run's index in the shared memory table of started jobs, reserved until its
    # outcome is stored.
    job_table_index: int | None = None
    # Whether the outcome is decided, because the task ended or the job was released.
    is_outcome_decided: bool = False
    # Whether the loss of its lease has been logged.
    is_lease_loss_logged: bool = False
    # The run's outcome, once it has been written to the database.
    stored_outcome: Outcome | None = None
    # The run's tracing.RunSpan, if the TRACING setting is enabled.
    tracing_span: Any = None

    @property
    def needs_lease(self) -> bool:
        """Whether the run is unfinished, so that a lost lease or a cancel request affects it."""
        return not (self.is_outcome_decided or self.context.is_settled)

    @property
    def is_async(self) -> bool:
        """Whether the task is `async def` and so runs in the event loop."""
        return self.task is not None and self.task.is_async


@dataclass(frozen=True, slots=True, eq=False)
class KilledRun:
    """A run that timed out and whose process was killed, with the outcome that was stored.

    The killed process can't call the job's callbacks, so the supervisor sends this
    object to another child process, which calls them. That child reads the remaining
    details from the job's row. By then, the job may have been restarted with different
    arguments.
    """

    job_id: int
    round: int
    outcome: Outcome
    # Distinguishes this job from a later job that reuses its id. None if the supervisor
    # is an older release.
    identity: str | None = None

    def to_message(self) -> dict[str, Any]:
        """Serialize this run as a message for the child that will call its callbacks."""
        outcome, wait = self.outcome, None
        if isinstance(outcome, RetryLater):
            wait = outcome.delay.total_seconds()
        error = getattr(outcome, "error", None)
        return {
            "do": "killed",
            "id": self.job_id,
            "round": self.round,
            "error": error,
            "wait": wait,
            "identity": self.identity,
        }

    @classmethod
    def from_message(cls, message: dict[str, Any]) -> "KilledRun":
        """Build a KilledRun from the supervisor's message."""
        error, wait = message["error"], message["wait"]
        outcome: Outcome = Cancelled()
        if wait is not None:
            outcome = RetryLater(timedelta(seconds=wait), error)
        elif error is not None:
            outcome = Failed(error)
        return cls(message["id"], message["round"], outcome, message.get("identity"))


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


class CoroutinePool:
    """A thread with an event loop that runs up to `capacity` async jobs concurrently.

    The thread is started by the first job. `run_job(run)` runs a job and must not
    raise. `on_freed()` is called when a job has ended.
    """

    def __init__(
        self,
        capacity: int,
        run_job: Callable[[Run], Coroutine[Any, Any, None]],
        on_freed: Callable[[], None],
    ) -> None:
        self._run_job, self._on_capacity_freed = run_job, on_freed
        self._lock = threading.Lock()
        self.capacity = capacity
        # The number of jobs that could start immediately; negative while jobs are queued.
        self.free_capacity = capacity
        self._event_loop: asyncio.AbstractEventLoop | None = None
        self._event_loop_thread: threading.Thread | None = None
        self._is_closed = False
        self._queued_runs: deque[Run] = deque()
        #: The threads in which async tasks use Django's database connections.
        self.connection_threads = DatabaseThreadPool()
        self._asyncio_tasks: set[asyncio.Task[None]] = set()

    def start(self, runs: list[Run]) -> None:
        """Queue jobs to be run, in order, as capacity becomes available."""
        with self._lock:
            self.free_capacity -= len(runs)
        if self._event_loop is None:
            self._event_loop = asyncio.new_event_loop()
            self._event_loop.set_default_executor(EventLoopExecutor())
            self._event_loop_thread = create_essential_thread(
                self._run_event_loop, name="leasequeue-async"
            )
            self._event_loop_thread.start()
        self._queued_runs.extend(runs)
        # Pass an empty Context, or every job would inherit this thread's context variables.
        self._event_loop.call_soon_threadsafe(
            self._start_queued_runs, context=Context()
        )

    def close(self, seconds: float) -> None:
        """Cancel the running jobs, and stop the event loop and its thread."""
        if self._event_loop is None or self._event_loop_thread is None:
            return
        asyncio.run_coroutine_threadsafe(
            self._cancel_tasks_and_stop_loop(seconds), self._event_loop
        )
        self._event_loop_thread.join(seconds + 1)

    def _start_queued_runs(self) -> None:
        assert self._event_loop is not None
        while self._queued_runs and len(self._asyncio_tasks) < self.capacity:
            task = self._event_loop.create_task(
                self._run_job(self._queued_runs.popleft())
            )
            # Keep a strong reference, since the event loop only keeps weak ones to its tasks.
            self._asyncio_tasks.add(task)
            task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._asyncio_tasks.discard(task)
        with self._lock:
            self.free_capacity += 1
        self._on_capacity_freed()
        self._start_queued_runs()

    def _run_event_loop(self) -> None:
        assert self._event_loop is not None
        asyncio.set_event_loop(self._event_loop)
        try:
            with EventLoopWatch(self._event_loop):
                # Restart the event loop if a task stops it, since other jobs still need it.
                while not self._is_closed:
                    self._event_loop.run_forever()
        finally:
            connections.close_all()
            self.connection_threads.close()
            self._event_loop.close()

    async def _cancel_tasks_and_stop_loop(self, seconds: float) -> None:
        assert self._event_loop is not None
        self._queued_runs.clear()
        for task in self._asyncio_tasks:
            task.cancel()
        if self._asyncio_tasks:
            await asyncio.wait(self._asyncio_tasks, timeout=seconds)
        self._is_closed = True
        self._event_loop.stop()


class HeldRuns:
    """A thread-safe collection of the jobs that this process has claimed and not finished.

    Each job is stored as a Run. A job that is retried immediately may appear twice,
    once for each time it was claimed.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # Runs are keyed by token and then by job id, because most calls concern a single token.
        self._runs_by_token: dict[UUID, dict[int, Run]] = {}
        # Jobs that timed out in another child process, which was killed. This process
        # calls their callbacks instead. `_new_killed_runs` has those whose callbacks
        # aren't queued yet.
        self._killed_runs: set[KilledRun] = set()
        self._new_killed_runs: deque[KilledRun] = deque()

    def __len__(self) -> int:
        runs = sum(
            len(token_runs) for token_runs in tuple(self._runs_by_token.values())
        )
        return runs + len(self._killed_runs)

    def add_killed_run(self, killed: KilledRun) -> None:
        """Add a run from a killed child process, so that this process calls its callbacks."""
        with self._lock:
            self._killed_runs.add(killed)
            self._new_killed_runs.append(killed)

    def pop_new_killed_runs(self) -> list[KilledRun]:
        """Return the runs from killed child processes that were added since the last call."""
        killed: list[KilledRun] = []
        while self._new_killed_runs:
            killed.append(self._new_killed_runs.popleft())
        return killed

    def remove_killed_run(self, killed: KilledRun) -> None:
        """Remove a killed run after its callbacks have finished."""
        with self._lock:
            self._killed_runs.discard(killed)

    def add(self, runs: Iterable[Run]) -> None:
        """Add the runs of newly claimed jobs."""
        with self._lock:
            for token, token_runs in groupby(runs, _get_claim_token):
                held = self._runs_by_token.setdefault(token, {})
                held.update({run.job.id: run for run in token_runs})

    def remove(self, runs: Iterable[Run]) -> None:
        """Remove runs that are over: their outcome was stored, or discarded after a lost lease."""
        with self._lock:
            for token, token_runs in groupby(runs, _get_claim_token):
                held = self._runs_by_token.get(token, {})
                for run in token_runs:
                    held.pop(run.job.id, None)
                if not held:
                    self._runs_by_token.pop(token, None)

    def mark_started(self, run: Run) -> bool:
        """Set a run's start time; return False if its job has already been released."""
        with self._lock:
            run.started_at = clock.now()
            return not run.is_outcome_decided

    def abandon_unstarted_runs(self, seconds: float) -> list[Run]:
        """Give up on the runs that have waited at least `seconds` to start, and return them."""
        late_since = clock.now() - seconds
        with self._lock:
            late = [
                run
                for run in self._iter_runs()
                if run.started_at is None
                and run.received_at <= late_since
                and not run.is_outcome_decided
            ]
            for run in late:
                run.is_outcome_decided = True
        return late

    def mark_outcome_decided(self, run: Run) -> bool:
        """Mark a run's outcome as decided; return False if another thread already did."""
        with self._lock:
            if run.is_outcome_decided:
                return False
            run.is_outcome_decided = True
            run.job.record_run_duration()
            return True

    def get_unfinished_runs(self) -> list[Run]:
        """Return the runs whose outcome is not decided."""
        with self._lock:
            return [run for run in self._iter_runs() if not run.is_outcome_decided]

    def get_runs_without_locking(self) -> list[Run]:
        """Return all runs without taking the lock, which a stalled thread may hold."""
        tokens = self._runs_by_token.copy().values()
        return [run for held in tokens for run in held.copy().values()]

    def record_lease_renewal(self, token: UUID, ids: Iterable[int], at: float) -> None:
        """Record that the leases of the jobs in `ids` were renewed at the time `at`."""
        for run in self._get_runs(token, ids):
            run.job.renewed_at = at

    def notify_lease_lost(self, token: UUID, ids: Iterable[int], reason: str) -> None:
        """Notify unfinished runs that their leases were lost."""
        for run in self._get_runs(token, ids):
            # For a finished run, the lost lease is detected when its outcome is stored.
            if run.needs_lease:
                run.context.lose(reason)
                _log_lost_lease(run)

    def notify_cancel_requested(self, token: UUID, ids: Iterable[int]) -> None:
        """Notify runs that cancellation of their jobs was requested."""
        for run in self._get_runs(token, ids):
            if run.needs_lease and not run.context.cancel_requested:
                run.context.cancel()
                log_job_message(
                    logger.info,
                    run.job,
                    " was asked to cancel. If the task does not check for cancellation, it runs "
                    "to completion.",
                )

    def log_expired_leases(self) -> None:
        """Log a warning for each run whose lease has expired according to the local clock."""
        for run in self.get_unfinished_runs():
            if run.context.lease_lost:
                _log_lost_lease(run)

    def _get_runs(self, token: UUID, ids: Iterable[int]) -> list[Run]:
        with self._lock:
            held = self._runs_by_token.get(token, {})
            runs = (held.get(job_id) for job_id in ids)
            return [run for run in runs if run is not None]

    def _iter_runs(self) -> Iterator[Run]:
        return chain.from_iterable(
            held.values() for held in self._runs_by_token.values()
        )


_get_claim_token = attrgetter("job.token")


def _log_lost_lease(run: Run) -> None:
    reason = run.context.lost_why
    # Log each loss only once. There is no loss to log (the reason is None) if a task
    # with atomic=True has committed its success in the meantime.
    if run.is_lease_loss_logged or reason is None:
        return
    run.is_lease_loss_logged = True
    text = (
        ": the lease of %s was lost: %s. The run was notified, its outcome will be discarded, "
        "and another worker will run the job."
    )
    log_job_message(logger.warning, run.job, text, run.job.worker, reason)
