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
    ConnectionThreads,
    DefaultExecutor,
    QueueThreads,
)
from django_leasequeue.worker.threads import create_essential_thread

# Threads are parked only while more than this many jobs are queued. Only fast jobs are
# prefetched in such numbers.
_MIN_BACKLOG_FOR_PARKING = 20
# Seconds between checks of the single active thread, and the maximum checks per parking period.
_PARK_CHECK_SECONDS, _MAX_PARK_CHECKS = 0.01, 25
# Minimum and maximum seconds between parking periods. The interval grows after each
# period that didn't help.
_MIN_PARK_INTERVAL_SECONDS, _MAX_PARK_INTERVAL_SECONDS = 0.01, 2.0
# Maximum seconds per job for a fast job, and for a trivial job (one that takes less
# time than claiming it and storing its outcome).
_FAST_JOB_SECONDS, _TRIVIAL_JOB_SECONDS = 0.002, 0.0001
# CPU cores in use that indicate jobs that rarely wait, and jobs that compute without the GIL.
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
    # The index of the run's StartedJobs entry, reserved until its outcome is stored.
    entry_index: int | None = None
    # Whether the outcome is decided, because the task ended or the job was released.
    closed: bool = False
    # Whether the loss of its lease has been logged.
    loss_is_logged: bool = False
    # Its outcome, once it is stored.
    stored: Outcome | None = None
    # The run's tracing.RunSpan, if the TRACING setting is enabled.
    span: Any = None

    @property
    def needs_lease(self) -> bool:
        """Whether the run is unfinished, so that a lost lease or a cancel request affects it."""
        return not (self.closed or self.context.is_settled)

    @property
    def is_async(self) -> bool:
        """Whether the task is `async def` and so runs in the event loop."""
        return self.task is not None and self.task.is_async


@dataclass(frozen=True, slots=True, eq=False)
class KilledRun:
    """A run that was killed with its child process, and the outcome stored by the supervisor.

    The supervisor sends it to another child, which calls the callbacks. That child
    reads the remaining data from the job's row, although the job may have been rerun
    with other arguments by then.
    """

    job_id: int
    round: int
    outcome: Outcome
    # See ClaimedJob.identity. None if the supervisor is an older release.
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


class ThreadPool(QueueThreads[Run]):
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
        self._on_freed = on_freed
        self._lock = threading.Lock()
        self.capacity = capacity
        # The number of idle threads; negative while jobs are queued for a thread.
        self.free_capacity = capacity
        # The total number of jobs that this pool has finished.
        self.finished_count = 0
        self._parker = ThreadParker(self)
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
            self.finished_count += 1
        self._on_freed()
        if (
            self.free_capacity < -_MIN_BACKLOG_FOR_PARKING
            and threading.current_thread() is not self.threads[0]
        ):
            self._parker.park_if_due()


class _Sample(NamedTuple):
    """A sample of the clock, this process's CPU time, and the number of finished jobs."""

    at: float
    cpu_seconds: float
    finished_count: int


class ThreadParker:
    """Parks all but the first thread of a pool while that thread is faster on its own.

    This helps with fast jobs that never wait, for which several threads would only
    contend for the GIL and SQLite's lock. Such jobs are detected by parking the threads
    and measuring the throughput.
    """

    def __init__(self, pool: ThreadPool) -> None:
        self._pool = pool
        self._lock = threading.Lock()
        self._interval, self._next_at = _MIN_PARK_INTERVAL_SECONDS, 0.0
        self._last_end = self._take_sample()

    def park_if_due(self) -> None:
        """Park the calling thread if a parking period is due, for as long as that helps."""
        if clock.now() < self._next_at:
            return
        # One parked thread measures the throughput while the others block on this lock.
        with self._lock:
            if clock.now() < self._next_at:
                return
            longer_interval = min(self._interval * 4, _MAX_PARK_INTERVAL_SECONDS)
            start = self._take_sample()
            kept_up = self._sleep_while_keeping_up()
            end = self._take_sample()
            # Compare throughput too: CPU usage alone makes waiting jobs look busy when
            # another job is CPU-bound.
            shared_seconds_per_job = _seconds_per_job(self._last_end, start)
            has_helped = kept_up and _seconds_per_job(start, end) <= max(
                2 * shared_seconds_per_job, _TRIVIAL_JOB_SECONDS
            )
            self._interval = (
                _MIN_PARK_INTERVAL_SECONDS if has_helped else longer_interval
            )
            self._last_end, self._next_at = end, end.at + self._interval

    def _sleep_while_keeping_up(self) -> bool:
        """Sleep while jobs are queued and the first thread keeps up; return whether it did."""
        first = last = self._take_sample()
        if _exceeds_cpu_usage(_PARALLEL_CORES, self._last_end, first):
            return False
        for check in range(_MAX_PARK_CHECKS):
            time.sleep(_PARK_CHECK_SECONDS)
            if self._pool.free_capacity >= 0:
                break
            now = self._take_sample()
            max_seconds = (
                _FAST_JOB_SECONDS
                if _exceeds_cpu_usage(_BUSY_CORES, first, now)
                else _TRIVIAL_JOB_SECONDS
            )
            if _seconds_per_job(last, now) >= max_seconds:
                # Discount the first check, which includes jobs that other threads had started.
                return check > 1
            last = now
        return True

    def _take_sample(self) -> _Sample:
        return _Sample(clock.now(), time.process_time(), self._pool.finished_count)


def _seconds_per_job(start: _Sample, end: _Sample) -> float:
    done = end.finished_count - start.finished_count
    return (end.at - start.at) / done if done else inf


def _exceeds_cpu_usage(cores: float, start: _Sample, end: _Sample) -> bool:
    return end.cpu_seconds - start.cpu_seconds > cores * (end.at - start.at)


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
        self._run_job, self._on_freed = run_job, on_freed
        self._lock = threading.Lock()
        self.capacity = capacity
        # The number of jobs that could start immediately; negative while jobs are queued.
        self.free_capacity = capacity
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._is_closed = False
        self._waiting: deque[Run] = deque()
        #: The threads in which async tasks use Django's database connections.
        self.connection_threads = ConnectionThreads()
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, runs: list[Run]) -> None:
        """Queue jobs to be run, in order, as capacity becomes available."""
        with self._lock:
            self.free_capacity -= len(runs)
        if self._loop is None:
            self._loop = asyncio.new_event_loop()
            self._loop.set_default_executor(DefaultExecutor())
            self._thread = create_essential_thread(
                self._run_loop, name="leasequeue-async"
            )
            self._thread.start()
        self._waiting.extend(runs)
        # Pass an empty Context, or every job would inherit this thread's context variables.
        self._loop.call_soon_threadsafe(self._start_queued, context=Context())

    def close(self, seconds: float) -> None:
        """Cancel the running jobs, and stop the event loop and its thread."""
        if self._loop is None or self._thread is None:
            return
        asyncio.run_coroutine_threadsafe(self._cancel(seconds), self._loop)
        self._thread.join(seconds + 1)

    def _start_queued(self) -> None:
        assert self._loop is not None
        while self._waiting and len(self._tasks) < self.capacity:
            task = self._loop.create_task(self._run_job(self._waiting.popleft()))
            # Keep a strong reference, since the event loop only keeps weak ones to its tasks.
            self._tasks.add(task)
            task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        with self._lock:
            self.free_capacity += 1
        self._on_freed()
        self._start_queued()

    def _run_loop(self) -> None:
        assert self._loop is not None
        asyncio.set_event_loop(self._loop)
        try:
            with EventLoopWatch(self._loop):
                # Restart the event loop if a task stops it, since other jobs still need it.
                while not self._is_closed:
                    self._loop.run_forever()
        finally:
            connections.close_all()
            self.connection_threads.close()
            self._loop.close()

    async def _cancel(self, seconds: float) -> None:
        assert self._loop is not None
        self._waiting.clear()
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=seconds)
        self._is_closed = True
        self._loop.stop()


class HeldRuns:
    """A thread-safe collection of the runs of all jobs that this process holds.

    A job that is retried immediately may appear twice, under different tokens.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # Runs are keyed by token and then by job id, because most calls concern a single token.
        self._runs: dict[UUID, dict[int, Run]] = {}
        # Runs killed with another child whose callbacks this process calls, and the
        # subset that take_killed() hasn't returned yet.
        self._killed: set[KilledRun] = set()
        self._new_killed: deque[KilledRun] = deque()

    def __len__(self) -> int:
        runs = sum(len(token_runs) for token_runs in tuple(self._runs.values()))
        return runs + len(self._killed)

    def add_killed(self, killed: KilledRun) -> None:
        """Add a run that was killed with another child process."""
        with self._lock:
            self._killed.add(killed)
            self._new_killed.append(killed)

    def take_killed(self) -> list[KilledRun]:
        """Return the killed runs added since the last call."""
        killed: list[KilledRun] = []
        while self._new_killed:
            killed.append(self._new_killed.popleft())
        return killed

    def remove_killed(self, killed: KilledRun) -> None:
        """Remove a killed run after its callbacks have finished."""
        with self._lock:
            self._killed.discard(killed)

    def add(self, runs: Iterable[Run]) -> None:
        """Add the runs of newly claimed jobs."""
        with self._lock:
            for token, token_runs in groupby(runs, _get_token):
                held = self._runs.setdefault(token, {})
                held.update({run.job.id: run for run in token_runs})

    def remove(self, runs: Iterable[Run]) -> None:
        """Remove runs whose outcomes were stored, or refused after a lost lease."""
        with self._lock:
            for token, token_runs in groupby(runs, _get_token):
                held = self._runs.get(token, {})
                for run in token_runs:
                    held.pop(run.job.id, None)
                if not held:
                    self._runs.pop(token, None)

    def mark_started(self, run: Run) -> bool:
        """Set a run's start time; return False if its job has already been released."""
        with self._lock:
            run.started_at = clock.now()
            return not run.closed

    def close_unstarted(self, seconds: float) -> list[Run]:
        """Close and return the runs that have waited `seconds` or longer without starting."""
        late_since = clock.now() - seconds
        with self._lock:
            late = [
                run
                for run in self._iter_runs()
                if run.started_at is None
                and run.received_at <= late_since
                and not run.closed
            ]
            for run in late:
                run.closed = True
        return late

    def close(self, run: Run) -> bool:
        """Mark a run's outcome as decided; return False if another thread already did."""
        with self._lock:
            if run.closed:
                return False
            run.closed = True
            run.job.end_run()
            return True

    def unfinished(self) -> list[Run]:
        """Return the runs whose outcome is not decided."""
        with self._lock:
            return [run for run in self._iter_runs() if not run.closed]

    def snapshot(self) -> list[Run]:
        """Return all runs without taking the lock, which a stalled thread may hold."""
        tokens = self._runs.copy().values()
        return [run for held in tokens for run in held.copy().values()]

    def renewed(self, token: UUID, ids: Iterable[int], at: float) -> None:
        """Record that these jobs' leases were renewed at the `clock.now()` time `at`."""
        for run in self._get_runs(token, ids):
            run.job.renewed_at = at

    def lose(self, token: UUID, ids: Iterable[int], reason: str) -> None:
        """Notify unfinished runs that their leases were lost."""
        for run in self._get_runs(token, ids):
            # For a finished run, the lost lease is detected when its outcome is stored.
            if run.needs_lease:
                run.context.lose(reason)
                _log_lost_lease(run)

    def cancel(self, token: UUID, ids: Iterable[int]) -> None:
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
        """Log runs whose leases have expired by the local clock, ahead of the supervisor."""
        for run in self.unfinished():
            if run.context.lease_lost:
                _log_lost_lease(run)

    def _get_runs(self, token: UUID, ids: Iterable[int]) -> list[Run]:
        with self._lock:
            held = self._runs.get(token, {})
            runs = (held.get(job_id) for job_id in ids)
            return [run for run in runs if run is not None]

    def _iter_runs(self) -> Iterator[Run]:
        return chain.from_iterable(held.values() for held in self._runs.values())


_get_token = attrgetter("job.token")


def _log_lost_lease(run: Run) -> None:
    reason = run.context.lost_why
    # An atomic run may have written its success since the caller checked.
    if run.loss_is_logged or reason is None:
        return
    run.loss_is_logged = True
    text = (
        ": the lease of %s was lost: %s. The run was notified, its outcome will be discarded, "
        "and another worker will run the job."
    )
    log_job_message(logger.warning, run.job, text, run.job.worker, reason)
