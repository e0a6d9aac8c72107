"""Runs the claimed jobs of a child process, in threads and coroutines.

Each run goes this way: `start()` gives it to a thread, or to the event loop if its task is
`async def`; there the runner calls the task; the settler stores the outcome; then callbacks
are called, and the job is no longer held.
"""

import asyncio
import threading
from collections import defaultdict, deque
from collections.abc import Callable
from functools import partial
from itertools import groupby
from uuid import UUID

from django_leasequeue import clock
from django_leasequeue.conf import conf
from django_leasequeue.exceptions import UnknownTask
from django_leasequeue.jobs import events
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.jobs.settle import SettleResult, Verdict
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Cancelled, Outcome, Released
from django_leasequeue.tasks import registry
from django_leasequeue.worker import output
from django_leasequeue.worker.child.claimer import HORIZON, PATIENCE, ClaimAhead
from django_leasequeue.worker.child.run_counter import RunCounter
from django_leasequeue.worker.child.runs import (
    CoroutinePool,
    HeldRuns,
    KilledRun,
    Run,
    ThreadPool,
)
from django_leasequeue.worker.child.settler import Settler
from django_leasequeue.worker.child.timeout_policy import TimeLimits
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.database import DatabaseReach
from django_leasequeue.worker.liveness import Watched
from django_leasequeue.worker.log import log_about, log_start, logger
from django_leasequeue.worker.messages import SupervisorLink
from django_leasequeue.worker.options import LARGEST_CLAIM, WorkerOptions
from django_leasequeue.worker.run import (
    atomic,
    callbacks,
    middleware,
    runner,
    transaction_renewal,
)
from django_leasequeue.worker.run.callbacks import CallbackThreads, warn_not_called
from django_leasequeue.worker.run.outcome_rules import failure, let_go
from django_leasequeue.worker.run.progress_writer import ProgressWriter
from django_leasequeue.worker.run.step_store import StepStore
from django_leasequeue.worker.stopping import Stop
from django_leasequeue.worker.threads import untraced

# Seconds that threads have to close their connections.
_CLOSING = 5.0
# Seconds for callbacks of the last outcomes, at a stop that has taken all its time: less than
# a supervisor grants besides.
_CALLING = 1.0
# Seconds that coroutines which did not end in time have to clean up.
_CANCELLING = 1.0


class Executor:
    """Runs jobs and has their outcomes stored, for the loop of one process.

    `wake` is called when a run has ended and there may be room for more jobs.
    """

    def __init__(
        self,
        options: WorkerOptions,
        leases: SupervisorLink,
        running: HeldRuns,
        stop: Stop,
        wake: Callable[[], None],
        reach: DatabaseReach,
    ) -> None:
        self._database = options.database
        self._leases, self._running = leases, running
        self._stop, self._wake, self._reach = stop, wake, reach
        self._is_stopping = lambda: stop.asked
        self._tracer = conf.tracer
        self.counter = RunCounter(options.database)
        self._progress = ProgressWriter(options.database)
        self._callbacks = CallbackThreads(
            options.threads, options.database, self._callbacks_over
        )
        self._steps = StepStore(options.database)
        self._settler = Settler(options.database, self._settled, lambda: self.free < 0)
        self.time_limits = TimeLimits(leases, running, stop)
        self._threads = ThreadPool(options.threads, self._run, self._freed)
        self._coroutines = CoroutinePool(
            options.async_tasks, self._arun_watched, self._freed
        )
        # With `stop_after` jobs are counted as they are claimed, so none may be given back
        # unstarted; and solo jobs are never claimed ahead.
        self._may_claim_ahead = (
            options.stop_after is None and options.suspects != "only"
        )
        self._forecast = ClaimAhead()
        # The runs whose task is being called, in a thread or a coroutine.
        self._active: set[Run] = set()
        # How many jobs may be held, each with a line in StartedJobs, and the free lines.
        self._most_held = leases.most_held
        self._lines = deque(range(self._most_held))
        # How many places have to be free before the loop is woken, and whether it was.
        self._wake_from, self._woken = 1, False
        # Whether the loop claims nothing because too much is held: see _has_enough.
        self._held_up = False
        # Ids of jobs whose outcomes were stored, until the loop takes them, and whether the loop
        # wants to be woken for them.
        self.stored: deque[list[int]] = deque()
        self.wakes_on_store = False
        # Atomic runs that had committed, and were in their on_commit() callbacks at abandon().
        self._in_on_commit = 0

    @property
    def free(self) -> int:
        """How many jobs would start at once, whether they are `async def` or not."""
        return min(self._threads.free, self._coroutines.free)

    def room(self) -> int:
        """Return how many jobs to claim now: as many as would start at once or very soon.

        0 while enough are held; then `wake` is called once that changes.
        """
        self._woken = False
        if self._has_enough:
            self._held_up = True
            return 0
        ahead = self._ahead()
        # Few claims of many jobs cost less than many claims of few.
        self._wake_from = 1 - ahead // 2
        free = self.free
        return min(free + ahead, LARGEST_CLAIM) if free >= self._wake_from else 0

    @property
    def _has_enough(self) -> bool:
        """Whether a whole claim would be more than it may hold, or callbacks pile up."""
        held = len(self._running)
        return self._callbacks.have_enough or held > self._most_held - LARGEST_CLAIM

    @property
    def _starts_no_jobs(self) -> bool:
        return self._stop.asked or self.time_limits.is_retiring

    def _ahead(self) -> int:
        """Return how many jobs to claim beyond the free places."""
        if not self._may_claim_ahead:
            return 0
        since = clock.now() - HORIZON
        slow = [run for run in tuple(self._active) if (run.started_at or since) < since]
        slow_coroutines = sum(run.is_async for run in slow)
        # Which part of the places is not taken by slow runs.
        parts = (
            1 - (len(slow) - slow_coroutines) / self._threads.places,
            1 - slow_coroutines / self._coroutines.places,
        )
        return self._forecast.ahead(min(parts))

    def start(self, jobs: list[ClaimedJob]) -> None:
        """Run jobs as places become free, or release them if this process starts no more."""
        now = clock.now()
        runs = [self._run_of(job, now) for job in jobs]
        self._running.add(runs)
        if self._starts_no_jobs:
            for run in runs:
                self._ended(run, Released())
            return
        plain: list[Run] = []
        coroutines: list[Run] = []
        for run in runs:
            (coroutines if run.is_async else plain).append(run)
        if coroutines:
            self._coroutines.start(coroutines)
        self._threads.start(plain)

    def give_back_late(self) -> None:
        """Give back the jobs that should have started by now, for others to run."""
        seconds = 0 if self.time_limits.is_retiring else HORIZON + PATIENCE
        for run in self._running.close_late(seconds):
            self._settler.put(run, Released())

    def call_for_killed(self) -> None:
        """Have the callbacks called of runs that were killed with another process."""
        for killed in self._running.take_killed():
            self._callbacks.put(killed)

    def rescue(self, stalled: list[threading.Thread]) -> None:
        """Replace the settler if it has stalled, so that finished jobs don't run again."""
        if self._settler.thread in stalled:
            self._settler = self._settler.successor()

    def abandon(self, give_back: bool) -> int:
        """Stop waiting for the jobs that still run; return how many.

        `give_back`: whether to give them back here, or to leave that to the supervisor.
        """
        left = [run for run in self._running.unfinished() if self._running.close(run)]
        for run in left:
            # Its thread goes on for as long as the process does.
            run.context.lose("the worker stopped")
            if (success := run.context.committed) is not None:
                self._in_on_commit += 1
                written = SettleResult(Verdict.WRITTEN)
                self._settled([(run, callbacks.run_ended(run, success, written))])
            elif give_back:
                self._settler.put(run, Released(why=events.WORKER_STOPS))
            elif run.span is not None:
                run.span.end(Released())
        return len(left) - self._in_on_commit

    def close(self, seconds: float, left: int) -> int:
        """Store the outcomes that are left, for `seconds` at the most, and end all threads.

        `left`: how many jobs still run; their threads can't be ended. Returns how many
        callbacks still run, in threads that can't be ended either.
        """
        self._settler.close(seconds)
        self.call_for_killed()
        calling = self._callbacks.close(_CALLING) + self._in_on_commit
        self._progress.close(_CLOSING)
        self._steps.close(_CLOSING)
        self._coroutines.close(_CANCELLING if left else _CLOSING)
        self._threads.close(0 if left or self._in_on_commit else _CLOSING)
        self.time_limits.close()
        # Those that have arrived since then, if any.
        warn_not_called(self._running.take_killed())
        return calling

    def _run_of(self, job: ClaimedJob, came_at: float) -> Run:
        try:
            task = registry.get(job.task)
        except UnknownTask:
            task = None  # the runner returns the outcome for that
        limit = self.time_limits.limit_for(job, task)
        context = JobContext(job, task, self._is_stopping, limit)
        context.step_store, context.database = self._steps, self._database
        run = Run(job, task, context, came_at)
        if (task and task.takes_context) or middleware.loaded():
            # Only then can progress be reported: the reference cycle that this makes takes
            # time to collect.
            context.on_progress = partial(self._progress.put, run)
        return run

    def _run(self, run: Run) -> None:
        """Run a job in this thread."""
        if not self._take_turn(run):
            return
        try:
            if run.task is not None and run.task.atomic:
                self._run_atomic(run)
            else:
                begin = partial(self._begin, run)
                self._ended(run, runner.run(run.job, run.context, begin))
        except BaseException as error:
            self._ended(run, _broken(run, error))
        finally:
            self._leave(run)

    def _take_turn(self, run: Run) -> bool:
        """Note that a job's turn has come; return whether it is still to be run."""
        if not self._running.begin(run):
            return False
        # Before the start, the clock is reason enough: see own_lease.may_last().
        is_lost = run.context.told_why is not None or not run.job.is_held
        # Whether such a job has expired, the database's clock decides once it is given back.
        is_late = run.job.start_by is not None and clock.now() >= run.job.start_by
        if self._starts_no_jobs or is_lost or is_late or self._reach.is_lost:
            # Given back, if this process still has the lease.
            self._ended(run, Released())
            return False
        if run.context.cancel_requested:
            self._ended(run, Cancelled())
            return False
        transaction_renewal.enter(run)
        self._active.add(run)
        run.line = self._lines.popleft()
        run.job.began_at = run.started_at
        if self._tracer is not None:
            run.span = self._tracer.start_run(run.job)
        return True

    def _leave(self, run: Run) -> None:
        if run.span is not None:
            run.span.leave()
        self._active.discard(run)
        assert run.started_at is not None
        self._forecast.ended(run.started_at)

    def _freed(self) -> None:
        if self._woken or self._threads.free < self._wake_from:
            return
        if self._coroutines.free >= self._wake_from:
            self._woken = True
            self._wake()

    def _run_atomic(self, run: Run) -> None:
        """Run the job of an atomic task, whose success is settled in its own transaction."""
        outcome, settled = atomic.run_and_settle(
            run.job,
            run.context,
            using=self._database,
            settle=self._settle_now,
            begin=partial(self._begin, run),
        )
        if settled is None:
            self._ended(run, outcome)
        elif self._running.close(run):
            self._settled([(run, callbacks.run_ended(run, outcome, settled))])

    def _settle_now(self, job: ClaimedJob, outcome: Outcome) -> SettleResult:
        jobs = Job.objects.using(self._database)
        job.end_run()
        with untraced():
            return jobs.settle([(job, outcome)], with_writes=True)[0]

    async def _arun_watched(self, run: Run) -> None:
        watched = Watched([run], asyncio.current_task()).start()
        await self._arun(run)
        watched.stop()

    async def _arun(self, run: Run) -> None:
        """Run a job of an `async def` task in this event loop."""
        if not self._take_turn(run):
            return
        try:
            outcome = await runner.arun(
                run.job,
                run.context,
                self._coroutines.connection_threads,
                partial(self._abegin, run),
            )
        except asyncio.CancelledError:
            outcome = Released(why=events.WORKER_STOPS)
        except BaseException as error:
            outcome = _broken(run, error)
        finally:
            self._leave(run)
        self._ended(run, outcome)

    def _begin(self, run: Run) -> None:
        """Report that the task is about to be called."""
        self._report_start(run)
        callbacks.started(run.job, run.task, self._database)

    async def _abegin(self, run: Run) -> None:
        self._report_start(run)
        await callbacks.astarted(run.job, run.task, self._database)

    def _report_start(self, run: Run) -> None:
        # First of all, so that the supervisor knows which jobs ran if the task ends the process.
        assert run.line is not None
        self._leases.started(run.job, run.line)
        log_start(run.job)
        output.catch_up()

    def _ended(self, run: Run, outcome: Outcome) -> None:
        """Have the outcome of a run stored, unless its job was given back meanwhile."""
        if run.context.lost_database:
            self._reach.lose()
        if self._running.close(run):
            self._settler.put(run, outcome)

    def _settled(self, done: list[tuple[Run, str]]) -> None:
        """Let go of runs whose outcomes are stored or refused; `done`: see Settler."""
        runs = [run for run, _ in done]
        self.counter.count(runs)
        self._running.remove(self._callbacks.take(runs))
        ids_by_word: defaultdict[tuple[UUID, str], list[int]] = defaultdict(list)
        # Neighbours are mostly alike, and hashing a UUID is slow.
        for key, alike in groupby(done, lambda one: (one[0].job.token, one[1])):
            ids_by_word[key] += [run.job.id for run, _ in alike]
        for (token, word), ids in ids_by_word.items():
            self._leases.finished(token, ids, word)
        self._lines.extend([run.line for run in runs if run.line is not None])
        self.stored.extend(ids_by_word.values())
        if self.wakes_on_store:
            self._wake()
        self._wake_if_awaited()

    def _callbacks_over(self, run: Run | KilledRun) -> None:
        """Note that all callbacks of a run have ended."""
        if isinstance(run, KilledRun):
            self._running.remove_killed(run)
        else:
            self._running.remove([run])
        self._wake_if_awaited()

    def _wake_if_awaited(self) -> None:
        """Wake the loop if it waits until fewer jobs are held."""
        if self._held_up and not self._has_enough:
            self._held_up = False
            self._wake()
        # A stop, a drain and a job that is to run solo wait for what is stored.
        if self._stop.asked or not self._running:
            self._wake()


def _broken(run: Run, error: BaseException) -> Outcome:
    """Return the outcome of a run in which the worker's own code raised."""
    job = run.job
    text = ": this run was ended by an internal error in the worker."
    log_about(logger.critical, job, text, error=error)
    return let_go(failure(job, None, error))
