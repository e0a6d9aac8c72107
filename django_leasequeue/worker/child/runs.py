"""The jobs that a child process holds, and the threads and the event loop that run them.

A job is held from its claim until its outcome is stored, and with callbacks until these are
over.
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
from django_leasequeue.worker.liveness import WatchedEventLoop
from django_leasequeue.worker.log import log_about, logger
from django_leasequeue.worker.run.connection_threads import (
    ConnectionThreads,
    DefaultExecutor,
    QueueThreads,
)
from django_leasequeue.worker.threads import essential_thread

# Threads rest only while more jobs than this wait. Only quick ones are claimed so far ahead.
_BACKLOG = 20
# Seconds between two looks at the thread that works alone, and the most looks of one rest.
_LOOK_EVERY, _MOST_LOOKS = 0.01, 25
# Seconds between two rests. The pause grows with each rest that did not pay.
_SHORTEST_PAUSE, _LONGEST_PAUSE = 0.01, 2.0
# Seconds per job: of quick ones, and of those that take less than their own claim and settle.
_QUICK, _INSTANT = 0.002, 0.0001
# Cores in use: by jobs that hardly wait, and by jobs that compute outside the interpreter's lock.
_BUSY, _PARALLEL = 0.75, 1.4


class TooManyThreads(RuntimeError):
    """The system gives this process fewer threads than it was told to have."""


@dataclass(slots=True, eq=False)
class Run:
    """One job in one claim. `task`: None if this process knows none of that name."""

    job: ClaimedJob
    task: TaskOptions | None
    context: JobContext
    # When this process got it, and when its turn came: None while it waits for a place.
    came_at: float = field(default_factory=clock.now)
    started_at: float | None = None
    # Its line in StartedJobs, from its start until its outcome is stored.
    line: int | None = None
    # Whether its outcome is decided: by its end, or because the job was given back.
    closed: bool = False
    # Whether the loss of its lease has been logged.
    loss_is_logged: bool = False
    # Its outcome, once it is stored.
    stored: Outcome | None = None
    # Its tracing.RunSpan, with the setting TRACING.
    span: Any = None

    @property
    def needs_lease(self) -> bool:
        """Whether a lost lease or a cancel request still concerns the task."""
        return not (self.closed or self.context.is_settled)

    @property
    def is_async(self) -> bool:
        """Whether it runs in the event loop."""
        return self.task is not None and self.task.is_async


@dataclass(frozen=True, slots=True, eq=False)
class KilledRun:
    """A run that was killed with its child, and the outcome that the supervisor has stored.

    The supervisor tells another child of it, over the pipe. The rest that callbacks need the
    child reads in the row, which may be that of another round by then, with other arguments.
    """

    job_id: int
    round: int
    outcome: Outcome
    # See ClaimedJob.identity. None from a supervisor of an earlier release.
    identity: str | None = None

    def to_message(self) -> dict[str, Any]:
        """Return the message for the child that is to call the callbacks."""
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
        """Return the run from the supervisor's message."""
        error, wait = message["error"], message["wait"]
        outcome: Outcome = Cancelled()
        if wait is not None:
            outcome = RetryLater(timedelta(seconds=wait), error)
        elif error is not None:
            outcome = Failed(error)
        return cls(message["id"], message["round"], outcome, message.get("identity"))


class ThreadPool(QueueThreads[Run]):
    """A fixed number of threads, each of which runs one job at a time.

    `work(run)` runs a job and must not raise; `freed()` is called when a job has ended.
    """

    def __init__(
        self, number: int, work: Callable[[Run], None], freed: Callable[[], None]
    ) -> None:
        super().__init__("leasequeue", work)
        self._freed = freed
        self._lock = threading.Lock()
        self.places = number
        # How many more jobs would start at once; below 0 while some wait for a thread.
        self.free = number
        # How many jobs have ended.
        self.done = 0
        self._rest = Rest(self)
        for place in range(number):
            try:
                self.start_one()
            except RuntimeError as error:
                self.close(0)
                raise TooManyThreads(
                    f"Only {place} of {number} job threads could be started."
                ) from error

    def start(self, runs: list[Run]) -> None:
        """Have jobs run by the next free threads, in this order."""
        with self._lock:
            self.free -= len(runs)
        for run in runs:
            self.queue.put(run)

    def _ended(self, item: Run) -> None:
        with self._lock:
            self.free += 1
            self.done += 1
        self._freed()
        if self.free < -_BACKLOG and threading.current_thread() is not self.threads[0]:
            self._rest.take()


class _Reading(NamedTuple):
    """The clock, the processor time of this process, and the jobs done so far."""

    at: float
    used: float
    done: int


class Rest:
    """Has the other threads of a pool rest while the first is quicker alone.

    That is so for quick jobs that wait for nothing: several threads would only pass the
    interpreter's lock around, and SQLite's. Whether jobs are such is found out by trying.
    """

    def __init__(self, pool: ThreadPool) -> None:
        self._pool = pool
        self._lock = threading.Lock()
        self._pause, self._next_at = _SHORTEST_PAUSE, 0.0
        self._last_end = self._read()

    def take(self) -> None:
        """Rest in this thread, if a rest is due, and for as long as it pays."""
        if clock.now() < self._next_at:
            return
        # One thread watches, and the others wait here.
        with self._lock:
            if clock.now() < self._next_at:
                return
            longer = min(self._pause * 4, _LONGEST_PAUSE)
            start = self._read()
            kept_up = self._watch()
            end = self._read()
            # Jobs that wait look busy beside one that computes. Only their rate gives them away.
            together = _per_job(self._last_end, start)
            paid = kept_up and _per_job(start, end) <= max(2 * together, _INSTANT)
            self._pause = _SHORTEST_PAUSE if paid else longer
            self._last_end, self._next_at = end, end.at + self._pause

    def _watch(self) -> bool:
        """Sleep while jobs wait and the first thread keeps up; return whether it did."""
        first = last = self._read()
        if _uses_more(_PARALLEL, self._last_end, first):
            return False
        for look in range(_MOST_LOOKS):
            time.sleep(_LOOK_EVERY)
            if self._pool.free >= 0:
                break
            now = self._read()
            longest = _QUICK if _uses_more(_BUSY, first, now) else _INSTANT
            if _per_job(last, now) >= longest:
                # The first look also counts jobs that other threads had begun.
                return look > 1
            last = now
        return True

    def _read(self) -> _Reading:
        return _Reading(clock.now(), time.process_time(), self._pool.done)


def _per_job(start: _Reading, end: _Reading) -> float:
    done = end.done - start.done
    return (end.at - start.at) / done if done else inf


def _uses_more(cores: float, start: _Reading, end: _Reading) -> bool:
    return end.used - start.used > cores * (end.at - start.at)


class CoroutinePool:
    """A thread with an event loop that runs up to `places` jobs at a time.

    It starts with the first job. `work(run)` runs a job and must not raise; `freed()` is called
    when a job has ended.
    """

    def __init__(
        self,
        places: int,
        work: Callable[[Run], Coroutine[Any, Any, None]],
        freed: Callable[[], None],
    ) -> None:
        self._work, self._freed = work, freed
        self._lock = threading.Lock()
        self.places = places
        # How many more jobs would start at once; below 0 while some wait for a place.
        self.free = places
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._is_closed = False
        self._waiting: deque[Run] = deque()
        #: Where the runs use Django's connections.
        self.connection_threads = ConnectionThreads()
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, runs: list[Run]) -> None:
        """Have jobs run as places become free, in this order."""
        with self._lock:
            self.free -= len(runs)
        if self._loop is None:
            self._loop = asyncio.new_event_loop()
            self._loop.set_default_executor(DefaultExecutor())
            self._thread = essential_thread(self._run_loop, name="leasequeue-async")
            self._thread.start()
        self._waiting.extend(runs)
        # An empty context: else all would begin with that of this thread.
        self._loop.call_soon_threadsafe(self._begin_next, context=Context())

    def close(self, seconds: float) -> None:
        """Cancel what still runs, and end the loop and its thread."""
        if self._loop is None or self._thread is None:
            return
        asyncio.run_coroutine_threadsafe(self._cancel(seconds), self._loop)
        self._thread.join(seconds + 1)

    def _begin_next(self) -> None:
        assert self._loop is not None
        while self._waiting and len(self._tasks) < self.places:
            task = self._loop.create_task(self._work(self._waiting.popleft()))
            # The loop itself keeps only weak references.
            self._tasks.add(task)
            task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        with self._lock:
            self.free += 1
        self._freed()
        self._begin_next()

    def _run_loop(self) -> None:
        assert self._loop is not None
        asyncio.set_event_loop(self._loop)
        try:
            with WatchedEventLoop(self._loop):
                # A task may have stopped the loop, which other jobs need too.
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
    """The runs of all jobs that this process holds. Its methods may be called in any thread.

    A job that is retried at once may be in it twice, by two tokens.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # By token, then by id: most calls concern one token.
        self._runs: dict[UUID, dict[int, Run]] = {}
        # Runs that were killed with another process and whose callbacks this one calls, and
        # those of them that take_killed() has not returned yet.
        self._killed: set[KilledRun] = set()
        self._arrived: deque[KilledRun] = deque()

    def __len__(self) -> int:
        runs = sum(len(of_token) for of_token in tuple(self._runs.values()))
        return runs + len(self._killed)

    def add_killed(self, killed: KilledRun) -> None:
        """Enter a run that was killed with another process."""
        with self._lock:
            self._killed.add(killed)
            self._arrived.append(killed)

    def take_killed(self) -> list[KilledRun]:
        """Return the killed runs that have been entered since the last call."""
        killed: list[KilledRun] = []
        while self._arrived:
            killed.append(self._arrived.popleft())
        return killed

    def remove_killed(self, killed: KilledRun) -> None:
        """Remove a killed run, whose callbacks are over."""
        with self._lock:
            self._killed.discard(killed)

    def add(self, runs: Iterable[Run]) -> None:
        """Enter the runs of jobs that were claimed."""
        with self._lock:
            for token, of_token in groupby(runs, _token_of):
                held = self._runs.setdefault(token, {})
                held.update({run.job.id: run for run in of_token})

    def remove(self, runs: Iterable[Run]) -> None:
        """Remove runs whose outcomes are stored or refused."""
        with self._lock:
            for token, of_token in groupby(runs, _token_of):
                held = self._runs.get(token, {})
                for run in of_token:
                    held.pop(run.job.id, None)
                if not held:
                    self._runs.pop(token, None)

    def begin(self, run: Run) -> bool:
        """Note that a run's turn has come; return False if its job was given back."""
        with self._lock:
            run.started_at = clock.now()
            return not run.closed

    def close_late(self, seconds: float) -> list[Run]:
        """Give up runs that have waited for `seconds` without a start; return them."""
        late_since = clock.now() - seconds
        with self._lock:
            late = [
                run
                for run in self._all()
                if run.started_at is None
                and run.came_at <= late_since
                and not run.closed
            ]
            for run in late:
                run.closed = True
        return late

    def close(self, run: Run) -> bool:
        """Note that a run's outcome is decided; return False if another thread was first."""
        with self._lock:
            if run.closed:
                return False
            run.closed = True
            run.job.end_run()
            return True

    def unfinished(self) -> list[Run]:
        """Return the runs whose outcome is not decided."""
        with self._lock:
            return [run for run in self._all() if not run.closed]

    def snapshot(self) -> list[Run]:
        """Return all runs without taking the lock, which a stalled thread may hold."""
        tokens = self._runs.copy().values()
        return [run for held in tokens for run in held.copy().values()]

    def renewed(self, token: UUID, ids: Iterable[int], at: float) -> None:
        """Note an acknowledged renewal, sent at `at` by `clock.now()`."""
        for run in self._of(token, ids):
            run.job.renewed_at = at

    def lose(self, token: UUID, ids: Iterable[int], why: str) -> None:
        """Tell runs that have not ended that their lease is lost."""
        for run in self._of(token, ids):
            # If a run has ended, the settler finds out from the row.
            if run.needs_lease:
                run.context.lose(why)
                _log_loss(run)

    def cancel(self, token: UUID, ids: Iterable[int]) -> None:
        """Tell runs that their jobs are to be cancelled."""
        for run in self._of(token, ids):
            if run.needs_lease and not run.context.cancel_requested:
                run.context.cancel()
                log_about(
                    logger.info,
                    run.job,
                    " was asked to cancel. If the task does not check for cancellation, it runs "
                    "to completion.",
                )

    def lose_overdue(self) -> None:
        """Log the runs whose lease has ended by the clock, before the supervisor says so."""
        for run in self.unfinished():
            if run.context.lease_lost:
                _log_loss(run)

    def _of(self, token: UUID, ids: Iterable[int]) -> list[Run]:
        with self._lock:
            held = self._runs.get(token, {})
            found = (held.get(job_id) for job_id in ids)
            return [run for run in found if run is not None]

    def _all(self) -> Iterator[Run]:
        return chain.from_iterable(held.values() for held in self._runs.values())


_token_of = attrgetter("job.token")


def _log_loss(run: Run) -> None:
    why = run.context.lost_why
    # An atomic run may have written its success since the caller checked.
    if run.loss_is_logged or why is None:
        return
    run.loss_is_logged = True
    text = (
        ": the lease of %s was lost: %s. The run was notified, its outcome will be discarded, "
        "and another worker will run the job."
    )
    log_about(logger.warning, run.job, text, run.job.worker, why)
