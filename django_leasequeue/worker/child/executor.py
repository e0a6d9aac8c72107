"""Run the jobs that a child process has claimed, in threads and coroutines.

`Executor.start()` passes each job to a thread, or to the event loop if its task is
`async def`. The runner calls the task, the Settler stores the outcome, the callbacks
are called, and then the process no longer holds the job.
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
from django_leasequeue.jobs.settle import SettleResult, SettleStatus
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Cancelled, Outcome, Released
from django_leasequeue.tasks import registry
from django_leasequeue.worker import output
from django_leasequeue.worker.child.claimer import (
    PREFETCH_GRACE_SECONDS,
    PREFETCH_SECONDS,
    PrefetchEstimator,
)
from django_leasequeue.worker.child.run_counter import RunCounter
from django_leasequeue.worker.child.runs import (
    CoroutinePool,
    HeldRuns,
    KilledRun,
    Run,
    ThreadPool,
)
from django_leasequeue.worker.child.settler import Settler
from django_leasequeue.worker.child.timeout_policy import TimeoutPolicy
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.database import DatabaseReachability
from django_leasequeue.worker.liveness import ThreadWatch
from django_leasequeue.worker.log import log_job_message, log_start, logger
from django_leasequeue.worker.messages import SupervisorLink
from django_leasequeue.worker.options import MAX_CLAIM_SIZE, WorkerOptions
from django_leasequeue.worker.run import (
    atomic,
    callbacks,
    middleware,
    runner,
    transaction_renewal,
)
from django_leasequeue.worker.run.callbacks import (
    CallbackThreads,
    warn_callbacks_skipped,
)
from django_leasequeue.worker.run.outcome_rules import (
    failed_attempt_outcome,
    strip_traceback_locals,
)
from django_leasequeue.worker.run.progress_writer import ProgressWriter
from django_leasequeue.worker.run.step_store import StepStore
from django_leasequeue.worker.stopping import StopState
from django_leasequeue.worker.threads import untraced

# Seconds to wait at shutdown for threads to close their database connections.
_THREAD_CLOSE_SECONDS = 5.0
# Seconds to wait for the last callbacks after the shutdown timeout is used up. This
# must be less than the extra time that the supervisor allows before it kills the child.
_CALLBACK_WAIT_SECONDS = 1.0
# Seconds that unfinished coroutines get to clean up after they are cancelled at shutdown.
_CANCEL_WAIT_SECONDS = 1.0


class Executor:
    """Runs the jobs that the worker loop has claimed, and stores their outcomes.

    `wake` is called when a run has ended and there may be capacity for more jobs.
    """

    def __init__(
        self,
        options: WorkerOptions,
        link: SupervisorLink,
        held_runs: HeldRuns,
        stop: StopState,
        wake: Callable[[], None],
        reachability: DatabaseReachability,
    ) -> None:
        self._database = options.database
        self._link, self._held_runs = link, held_runs
        self._stop, self._wake, self._reachability = stop, wake, reachability
        self._is_stopping = lambda: stop.is_requested
        self._tracer = conf.tracer
        self.counter = RunCounter(options.database)
        self._progress = ProgressWriter(options.database)
        self._callbacks = CallbackThreads(
            options.threads, options.database, self._on_callbacks_finished
        )
        self._steps = StepStore(options.database)
        self._settler = Settler(
            options.database, self._on_settled, lambda: self.free_capacity < 0
        )
        self.time_limits = TimeoutPolicy(link, held_runs, stop)
        self._threads = ThreadPool(options.threads, self._run, self._on_capacity_freed)
        self._coroutines = CoroutinePool(
            options.async_tasks, self._arun_watched, self._on_capacity_freed
        )
        # `stop_after` counts jobs when they are claimed, so it can't use prefetching,
        # which may release jobs unstarted. Jobs that need a process of their own are
        # never prefetched.
        self._can_prefetch = options.stop_after is None and options.suspects != "only"
        self._estimator = PrefetchEstimator()
        # The runs whose task is currently executing, in a thread or a coroutine.
        self._active_runs: set[Run] = set()
        # The maximum number of jobs held, and the indexes of the unused StartedJobs entries.
        self._max_held_jobs = link.max_held_jobs
        self._free_entries = deque(range(self._max_held_jobs))
        # The free capacity at which to wake the loop, and whether it has already been woken.
        self._wake_threshold, self._woken = 1, False
        # Whether the loop has stopped claiming because `_is_saturated` was true.
        self._is_claiming_paused = False
        # Batches of ids of jobs whose outcomes were stored, which the loop consumes,
        # and whether to wake the loop when a batch is added.
        self.stored_ids: deque[list[int]] = deque()
        self.wake_on_store = False
        # The number of atomic runs that had committed and were still in their
        # on_commit() callbacks when abandon() was called.
        self._runs_in_on_commit = 0

    @property
    def free_capacity(self) -> int:
        """The number of jobs, sync or async, that could start immediately."""
        return min(self._threads.free_capacity, self._coroutines.free_capacity)

    def claim_limit(self) -> int:
        """Return how many jobs to claim now: as many as could start immediately or very soon.

        Return 0 if the process holds too many jobs; `wake` is called when that changes.
        """
        self._woken = False
        if self._is_saturated:
            self._is_claiming_paused = True
            return 0
        prefetch = self._prefetch_count()
        # Wait until half of the prefetched jobs have started: a few large claims are
        # cheaper than many small ones.
        self._wake_threshold = 1 - prefetch // 2
        free = self.free_capacity
        return (
            min(free + prefetch, MAX_CLAIM_SIZE) if free >= self._wake_threshold else 0
        )

    @property
    def _is_saturated(self) -> bool:
        """Whether a full claim could exceed the limit on held jobs, or callbacks are piling up."""
        held = len(self._held_runs)
        return self._callbacks.is_full or held > self._max_held_jobs - MAX_CLAIM_SIZE

    @property
    def _is_winding_down(self) -> bool:
        return self._stop.is_requested or self.time_limits.is_retiring

    def _prefetch_count(self) -> int:
        """Return how many jobs to claim in addition to those that can start immediately."""
        if not self._can_prefetch:
            return 0
        since = clock.now() - PREFETCH_SECONDS
        slow = [
            run for run in tuple(self._active_runs) if (run.started_at or since) < since
        ]
        slow_coroutines = sum(run.is_async for run in slow)
        # The fractions of thread and coroutine capacity that aren't occupied by slow runs.
        fractions = (
            1 - (len(slow) - slow_coroutines) / self._threads.capacity,
            1 - slow_coroutines / self._coroutines.capacity,
        )
        return self._estimator.prefetch_count(min(fractions))

    def start(self, jobs: list[ClaimedJob]) -> None:
        """Queue claimed jobs for execution, or release them if this process is stopping."""
        now = clock.now()
        runs = [self._create_run(job, now) for job in jobs]
        self._held_runs.add(runs)
        if self._is_winding_down:
            for run in runs:
                self._submit_outcome(run, Released())
            return
        sync_runs: list[Run] = []
        async_runs: list[Run] = []
        for run in runs:
            (async_runs if run.is_async else sync_runs).append(run)
        if async_runs:
            self._coroutines.start(async_runs)
        self._threads.start(sync_runs)

    def release_unstarted(self) -> None:
        """Release prefetched jobs that haven't started in time, so other workers can run them."""
        seconds = (
            0
            if self.time_limits.is_retiring
            else PREFETCH_SECONDS + PREFETCH_GRACE_SECONDS
        )
        for run in self._held_runs.close_unstarted(seconds):
            self._settler.put(run, Released())

    def queue_killed_callbacks(self) -> None:
        """Queue the callbacks of runs that were killed along with another child process."""
        for killed in self._held_runs.take_killed():
            self._callbacks.put(killed)

    def recover_from_stall(self, stalled: list[threading.Thread]) -> None:
        """Replace the settler thread if it has stalled, so that finished jobs don't run again."""
        if self._settler.thread in stalled:
            self._settler = self._settler.create_replacement()

    def abandon(self, release: bool) -> int:
        """Stop waiting for the jobs that are still running, and return how many there are.

        If `release` is true, release the jobs here; otherwise the supervisor releases
        them.
        """
        unfinished = [
            run for run in self._held_runs.unfinished() if self._held_runs.close(run)
        ]
        for run in unfinished:
            # The run's thread can't be stopped, so notify the task that it has lost its lease.
            run.context.lose("the worker stopped")
            if (success := run.context.committed_outcome) is not None:
                self._runs_in_on_commit += 1
                written = SettleResult(SettleStatus.WRITTEN)
                self._on_settled(
                    [(run, callbacks.record_run_end(run, success, written))]
                )
            elif release:
                self._settler.put(run, Released(why=events.WORKER_STOPS))
            elif run.span is not None:
                run.span.end(Released())
        return len(unfinished) - self._runs_in_on_commit

    def close(self, seconds: float, unfinished: int) -> int:
        """Spend up to `seconds` storing the remaining outcomes, then stop all threads.

        `unfinished` is the number of jobs still running, whose threads can't be
        stopped. Return the number of callbacks still running, which can't be stopped
        either.
        """
        self._settler.close(seconds)
        self.queue_killed_callbacks()
        running_callbacks = (
            self._callbacks.close(_CALLBACK_WAIT_SECONDS) + self._runs_in_on_commit
        )
        self._progress.close(_THREAD_CLOSE_SECONDS)
        self._steps.close(_THREAD_CLOSE_SECONDS)
        self._coroutines.close(
            _CANCEL_WAIT_SECONDS if unfinished else _THREAD_CLOSE_SECONDS
        )
        self._threads.close(
            0 if unfinished or self._runs_in_on_commit else _THREAD_CLOSE_SECONDS
        )
        self.time_limits.close()
        # Warn about killed runs that were reported too late for their callbacks to be called.
        warn_callbacks_skipped(self._held_runs.take_killed())
        return running_callbacks

    def _create_run(self, job: ClaimedJob, received_at: float) -> Run:
        try:
            task = registry.get(job.task)
        except UnknownTask:
            task = None  # The runner handles an unknown task.
        limit = self.time_limits.limit_for(job, task)
        context = JobContext(job, task, self._is_stopping, limit)
        context.step_store, context.database = self._steps, self._database
        run = Run(job, task, context, received_at)
        if (task and task.takes_context) or middleware.load_middleware():
            # Set on_progress only if the task or middleware can use it: it creates a
            # reference cycle, which is slow to garbage collect.
            context.on_progress = partial(self._progress.put, run)
        return run

    def _run(self, run: Run) -> None:
        """Run a job in this thread."""
        if not self._try_start(run):
            return
        try:
            if run.task is not None and run.task.atomic:
                self._run_atomic(run)
            else:
                begin = partial(self._before_task, run)
                self._submit_outcome(run, runner.run(run.job, run.context, begin))
        except BaseException as error:
            self._submit_outcome(run, _internal_error_outcome(run, error))
        finally:
            self._deactivate(run)

    def _try_start(self, run: Run) -> bool:
        """Mark a run as started; return False if it must be released or cancelled instead."""
        if not self._held_runs.mark_started(run):
            return False
        # A job that hasn't started is dropped as soon as its lease has expired by the
        # local clock, without the check in transaction_renewal.may_still_own_job().
        is_lost = run.context.told_why is not None or not run.job.is_held
        # Release a job that is past its start deadline. The database's clock then
        # decides whether it has expired.
        is_late = run.job.start_by is not None and clock.now() >= run.job.start_by
        if (
            self._is_winding_down
            or is_lost
            or is_late
            or self._reachability.is_unreachable
        ):
            # The release only takes effect if this process still holds the lease.
            self._submit_outcome(run, Released())
            return False
        if run.context.cancel_requested:
            self._submit_outcome(run, Cancelled())
            return False
        transaction_renewal.set_current_run(run)
        self._active_runs.add(run)
        run.entry_index = self._free_entries.popleft()
        run.job.began_at = run.started_at
        if self._tracer is not None:
            run.span = self._tracer.start_run(run.job)
        return True

    def _deactivate(self, run: Run) -> None:
        if run.span is not None:
            run.span.leave()
        self._active_runs.discard(run)
        assert run.started_at is not None
        self._estimator.record_run(run.started_at)

    def _on_capacity_freed(self) -> None:
        """Wake the loop once enough threads and coroutines are free for another claim."""
        if self._woken or self._threads.free_capacity < self._wake_threshold:
            return
        if self._coroutines.free_capacity >= self._wake_threshold:
            self._woken = True
            self._wake()

    def _run_atomic(self, run: Run) -> None:
        """Run an atomic task, whose success is stored in the task's own transaction."""
        outcome, settled = atomic.run_and_settle(
            run.job,
            run.context,
            using=self._database,
            settle=self._settle_now,
            begin=partial(self._before_task, run),
        )
        if settled is None:
            self._submit_outcome(run, outcome)
        elif self._held_runs.close(run):
            self._on_settled([(run, callbacks.record_run_end(run, outcome, settled))])

    def _settle_now(self, job: ClaimedJob, outcome: Outcome) -> SettleResult:
        jobs = Job.objects.using(self._database)
        job.end_run()
        with untraced():
            return jobs.settle([(job, outcome)], with_writes=True)[0]

    async def _arun_watched(self, run: Run) -> None:
        watched = ThreadWatch([run], asyncio.current_task()).start()
        await self._arun(run)
        watched.stop()

    async def _arun(self, run: Run) -> None:
        """Run a job of an `async def` task in this event loop."""
        if not self._try_start(run):
            return
        try:
            outcome = await runner.arun(
                run.job,
                run.context,
                self._coroutines.connection_threads,
                partial(self._abefore_task, run),
            )
        except asyncio.CancelledError:
            outcome = Released(why=events.WORKER_STOPS)
        except BaseException as error:
            outcome = _internal_error_outcome(run, error)
        finally:
            self._deactivate(run)
        self._submit_outcome(run, outcome)

    def _before_task(self, run: Run) -> None:
        """Report that the task is about to be called."""
        self._report_start(run)
        callbacks.send_job_started(run.job, run.task, self._database)

    async def _abefore_task(self, run: Run) -> None:
        self._report_start(run)
        await callbacks.asend_job_started(run.job, run.task, self._database)

    def _report_start(self, run: Run) -> None:
        # Report the start first, so that the supervisor knows the job ran if it crashes
        # the process.
        assert run.entry_index is not None
        self._link.started(run.job, run.entry_index)
        log_start(run.job)
        output.wait_for_backlog()

    def _submit_outcome(self, run: Run, outcome: Outcome) -> None:
        """Queue a run's outcome for storing, unless its job has already been released."""
        if run.context.lost_database:
            self._reachability.mark_unreachable()
        if self._held_runs.close(run):
            self._settler.put(run, outcome)

    def _on_settled(self, done: list[tuple[Run, str]]) -> None:
        """Clean up after runs whose outcomes were stored, or refused after a lost lease.

        `done` contains (run, outcome label) pairs, as passed by Settler.
        """
        runs = [run for run, _ in done]
        self.counter.count(runs)
        self._held_runs.remove(self._callbacks.queue_callbacks(runs))
        ids_by_label: defaultdict[tuple[UUID, str], list[int]] = defaultdict(list)
        # Group adjacent runs first: they usually share a key, and hashing a UUID is slow.
        for key, group in groupby(done, lambda one: (one[0].job.token, one[1])):
            ids_by_label[key] += [run.job.id for run, _ in group]
        for (token, label), ids in ids_by_label.items():
            self._link.finished(token, ids, label)
        self._free_entries.extend(
            [run.entry_index for run in runs if run.entry_index is not None]
        )
        self.stored_ids.extend(ids_by_label.values())
        if self.wake_on_store:
            self._wake()
        self._wake_loop_if_waiting()

    def _on_callbacks_finished(self, run: Run | KilledRun) -> None:
        """Stop holding a run after all of its callbacks have finished."""
        if isinstance(run, KilledRun):
            self._held_runs.remove_killed(run)
        else:
            self._held_runs.remove([run])
        self._wake_loop_if_waiting()

    def _wake_loop_if_waiting(self) -> None:
        """Wake the loop if it is waiting for the number of held jobs to drop."""
        if self._is_claiming_paused and not self._is_saturated:
            self._is_claiming_paused = False
            self._wake()
        # A shutdown, a drain and a job that must run alone all wait for held jobs to finish.
        if self._stop.is_requested or not self._held_runs:
            self._wake()


def _internal_error_outcome(run: Run, error: BaseException) -> Outcome:
    """Log an internal error of the worker and return the outcome for the affected run."""
    job = run.job
    text = ": this run was ended by an internal error in the worker."
    log_job_message(logger.critical, job, text, error=error)
    return strip_traceback_locals(failed_attempt_outcome(job, None, error))
