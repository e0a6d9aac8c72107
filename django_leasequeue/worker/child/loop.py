"""The main loop of a child process: claim jobs, start them, and wait for more.

The loop claims as many jobs as can start immediately or very soon, until it is asked to
stop or reaches its job limit. It then waits until the running jobs finish, the shutdown
timeout expires, or an immediate shutdown is requested.
"""

import threading
import time
from collections.abc import Callable
from math import inf

from django.db import connections

from django_leasequeue import clock
from django_leasequeue.conf import conf
from django_leasequeue.jobs.leases.claim import ClaimResult
from django_leasequeue.jobs.rows import events
from django_leasequeue.managers import on_demand  # noqa: F401 (see its docstring)
from django_leasequeue.private_api.framework import has_receivers
from django_leasequeue.schedules.scheduler import Scheduler, TimedScheduler
from django_leasequeue.signals import worker_started, worker_stopped
from django_leasequeue.worker.child.claimer import Claimer, JobSource
from django_leasequeue.worker.chores.dependency_checker import DependencyChecker
from django_leasequeue.worker.chores.pruner import Pruner, TimedPruner
from django_leasequeue.worker.chores.share_sweeper import ShareSweeper
from django_leasequeue.worker.chores.usage_reporter import UsageReporter
from django_leasequeue.worker.connections.database_outage import DatabaseReachability
from django_leasequeue.worker.connections.shared_connections import share_connections
from django_leasequeue.worker.execution.deadlocks import DeadlockDetector
from django_leasequeue.worker.execution.executor import Executor
from django_leasequeue.worker.execution.runs import HeldRuns
from django_leasequeue.worker.execution.thread_pool import ThreadPool
from django_leasequeue.worker.liveness import ThreadWatch
from django_leasequeue.worker.messages import SupervisorLink
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.reporting import output
from django_leasequeue.worker.reporting.log import logger
from django_leasequeue.worker.run.callbacks import send_worker_signal
from django_leasequeue.worker.stopping import StopLevel, StopState
from django_leasequeue.worker.threads import without_tracing
from django_leasequeue.worker.wakeups.idle import create_idle_sleep
from django_leasequeue.worker.wakeups.sleeping import PollBackoff, Wakeup

# Seconds between checks for expired leases and for prefetched jobs that haven't started.
_HELD_JOB_CHECK_INTERVAL_SECONDS = 0.5
# A child that has reached --max-jobs, but can't be replaced before it exits, waits for its
# jobs until one of them is this many seconds old.
_LONG_JOB_SECONDS = 5.0
# Seconds allowed for storing the last outcomes in a graceful and in an immediate
# shutdown. Jobs whose outcomes aren't stored by then run again.
_OUTCOME_FLUSH_SECONDS, _IMMEDIATE_OUTCOME_FLUSH_SECONDS = 5.0, 1.0
# Seconds to sleep after a claim, so that the job threads can take the GIL and start
# their jobs. The longer value is used when the claim emptied the queue, because idle
# threads take longer to wake up.
_GIL_YIELD_SECONDS, _LONG_GIL_YIELD_SECONDS = 0.0001, 0.0005
# Maximum seconds between a claim that took all due jobs and the next poll.
_POLL_AFTER_CLAIM_SECONDS = 0.05
# Bounds on the seconds to wait for more free threads or slots, before claiming jobs that
# can't be prefetched.
_MIN_BATCH_WAIT_SECONDS, _MAX_BATCH_WAIT_SECONDS = 0.01, 0.05
# Seconds to wait at shutdown for the pruner and the scheduler. Unfinished work is rolled back.
_BACKGROUND_THREAD_JOIN_SECONDS = 1.0
# Seconds to wait at shutdown for the last tracing spans and log output to be flushed.
_TELEMETRY_FLUSH_SECONDS = 1.0
# An upper bound on the total seconds spent waiting for threads when the loop shuts down.
_MAX_SHUTDOWN_CLEANUP_SECONDS = 60.0
_DEADLOCK_REASON = "they wait for a lock that an interrupted task may have left held"


class WorkerLoop:
    """The main loop of a worker process, which repeatedly claims jobs and starts them.

    It runs in the thread that calls `run()`. `worker` is the worker's name. `claimer`
    supplies the jobs and defaults to a Claimer.
    """

    def __init__(
        self,
        options: WorkerOptions,
        worker: str,
        link: SupervisorLink,
        held_runs: HeldRuns,
        stop: StopState,
        wakeup: Wakeup,
        claimer: JobSource | None = None,
        thread_pool_class: type[ThreadPool] = ThreadPool,
    ) -> None:
        self._options, self._worker_name = options, worker
        self._supervisor_link, self._held_runs = link, held_runs
        self._stop_state, self._wakeup = stop, wakeup
        self._idle_sleep, self._poll_backoff = (
            create_idle_sleep(options, wakeup, held_runs.__len__),
            PollBackoff(),
        )
        # The number of jobs left before reaching --stop-after, and before --max-jobs
        # causes this process to be replaced. None means no limit.
        self._jobs_until_stop = options.stop_after
        self._jobs_until_process_restart = options.max_jobs
        # The `clock.now()` time of the next check on running and prefetched jobs.
        self._next_held_job_check_at = 0.0
        self._has_row_locks = connections[
            options.database
        ].features.has_select_for_update
        self._isolation_policy = JobIsolationPolicy(options.suspects)
        reachability = DatabaseReachability(options.database)
        self._claimer = claimer or Claimer(options, worker, link, wakeup, reachability)
        self._executor = Executor(
            options, link, held_runs, stop, wakeup.wake, reachability, thread_pool_class
        )
        self._executor.get_release_reason = self._get_release_reason
        self.thread_pool = self._executor.thread_pool
        self._usage_reporter = UsageReporter(
            self._executor.measure_usage, link.report_usage
        )
        # Report before the process is ready, so that its first heartbeat has the numbers.
        self._usage_reporter.report_if_changed()
        self._background_threads: list[Pruner | Scheduler] = []
        if options.duration is not None:
            self._background_threads += [
                TimedPruner(options.database, worker, wakeup.wake),
                TimedScheduler(options.database, options.start_interval, wakeup.wake),
            ]
        # Skip the background threads when the caller asked to run only one specific job.
        elif options.job is None:
            self._background_threads.append(Pruner(options.database, worker))
            if not options.drain:
                self._background_threads.append(Scheduler(options.database))
        self._dependency_checker = DependencyChecker(options.database)
        self._share_sweeper = ShareSweeper(options, worker)

    @property
    def has_interrupted_a_task(self) -> bool:
        """Whether this process is being replaced because of a timeout or context.interrupt()."""
        return self._executor.timeout_policy.is_replacing_process

    def send_worker_started(self) -> None:
        """Send the worker_started signal. Call this before run()."""
        if self._options.sends_worker_signals:
            send_worker_signal(
                worker_started, self._worker_name, self._options.database
            )

    def run(self) -> int:
        """Run the loop; return the number of jobs and callbacks still running at the end.

        Their threads can't be stopped and would block a normal interpreter exit.
        """
        is_worker, using = self._options.sends_worker_signals, self._options.database
        try:
            with without_tracing(), ThreadWatch() as watched, share_connections(using):
                unfinished = self._run_jobs_and_shut_down(watched)
        finally:
            if is_worker and has_receivers(worker_stopped):
                # Flush the output before sending worker_stopped. A receiver may export
                # logs and traces, and must see the last of them.
                output.flush(_TELEMETRY_FLUSH_SECONDS)
                # A worker_stopped receiver that hangs could keep this process alive
                # forever. A ThreadWatch detects a hanging thread, but the innermost one
                # is paused while receivers run. That is why there are two: the outer
                # one stays active.
                with ThreadWatch() as outer, ThreadWatch():
                    outer.extra_timeout_seconds = self._options.shutdown_timeout
                    send_worker_signal(worker_stopped, self._worker_name, using)
        if unfinished and conf.tracing:
            # Flush now: the process will skip the exit handlers that normally export
            # the last spans.
            conf.tracer.flush_spans(_TELEMETRY_FLUSH_SECONDS)
        return unfinished

    def recover_from_stall(self, stalled: list[threading.Thread]) -> None:
        """Make sure that finished jobs are still recorded after the given threads have got stuck.

        The watchdog thread calls this.
        """
        self._executor.recover_from_stall(stalled)

    def _get_release_reason(self) -> str | None:
        """Return why jobs in context.each() should vacate this process, or None.

        The jobs' own threads call this.
        """
        options = self._options
        if self._jobs_until_stop == 0 and not self._supervisor_link.is_supervised:
            return None  # This worker wouldn't claim the job again.
        # With --max-jobs 1, claiming the job would retire the next process as well.
        if self._stop_state.process_replacement_reason and (
            options.max_jobs != 1 or options.max_memory is not None
        ):
            return events.PROCESS_REPLACED
        if self._isolation_policy.should_claim_isolated_job(held_job_count=1) is None:
            return events.ISOLATION
        return None

    def _run_jobs_and_shut_down(self, stall_watch: ThreadWatch) -> int:
        self._executor.run_counter.start()
        self._usage_reporter.start()
        for thread in self._background_threads:
            thread.start()
        try:
            while (
                not self._stop_state.is_requested
                and self._jobs_until_stop != 0
                and not self._stop_state.process_replacement_reason
            ):
                self._claim_and_start_jobs()
                self._retire_after_max_jobs()
                stall_watch.record_progress()
            self._idle_sleep.record_unavailable()
            if self._jobs_until_stop == 0:
                self._wait_for_background_work()
            elif self._options.has_one_job_per_process:
                # The next child must wait for this one's job, but schedules must not.
                self._wait_for_running_jobs(until=StopLevel.GRACEFUL)
            for thread in self._background_threads:
                thread.stop()
            # This process is going to be replaced, so tell the supervisor that it can
            # start the new one now. With --stop-after it has to wait, because the
            # number of jobs left for the new process is known only after this one
            # exits.
            if (
                self._stop_state.process_replacement_reason
                and not self._stop_state.is_requested
                and self._jobs_until_stop is None
            ):
                self._supervisor_link.report_stopped_claiming(
                    self._executor.timeout_policy.is_replacing_process
                )
            self._log_stop_reason()
            self._claimer.close()
            self._share_sweeper.close()
            self._wait_for_running_jobs()
            stall_watch.extra_timeout_seconds = _MAX_SHUTDOWN_CLEANUP_SECONDS
            is_deadlocked = self._stop_state.reason == _DEADLOCK_REASON
            unfinished = self._executor.abandon_running_jobs(
                release=is_deadlocked
                or not self._supervisor_link.are_jobs_released_on_exit,
                reason=events.WORKER_STALLED
                if is_deadlocked
                else events.WORKER_SHUTDOWN,
            )
            is_immediate = self._stop_state.level is StopLevel.IMMEDIATE
            running_callbacks = self._executor.close(
                _IMMEDIATE_OUTCOME_FLUSH_SECONDS
                if is_immediate
                else _OUTCOME_FLUSH_SECONDS,
                unfinished,
            )
            self._check_dependencies(final=not is_immediate)
        finally:
            spare = (
                self._stop_state.get_deadline(self._options.shutdown_timeout)
                - clock.now()
            )
            self._executor.run_counter.close(
                min(max(spare, _BACKGROUND_THREAD_JOIN_SECONDS), _OUTCOME_FLUSH_SECONDS)
            )
            self._usage_reporter.close(_BACKGROUND_THREAD_JOIN_SECONDS)
            for thread in self._background_threads:
                thread.close(_BACKGROUND_THREAD_JOIN_SECONDS)
            self._idle_sleep.close()
        if unfinished and is_deadlocked:
            logger.warning("Releasing the remaining jobs: %s.", _DEADLOCK_REASON)
        elif unfinished:
            logger.warning(
                "Releasing jobs that did not finish in time (%s): %s. They will start "
                "over. To keep their progress, use steps or context.each(), or raise "
                "--shutdown-timeout.",
                self._stop_state.reason,
                unfinished,
                extra={"jobs": unfinished},
            )
        return unfinished + running_callbacks

    def _claim_and_start_jobs(self) -> None:
        """Claim once, then start the claimed jobs or sleep until there may be new ones."""
        self._check_held_jobs()
        self._executor.queue_callbacks_for_killed_runs()
        self._share_sweeper.sweep_if_due(is_busy=bool(self._held_runs))
        limit = self._executor.get_max_jobs_to_claim()
        for remaining in (self._jobs_until_stop, self._get_jobs_left_in_process()):
            limit = limit if remaining is None else min(limit, remaining)
        solo = self._isolation_policy.should_claim_isolated_job(len(self._held_runs))
        if limit < 1 and self._executor.is_queue_empty:
            # From now on a free thread must wake the loop. One may be free already.
            self._executor.is_queue_empty = False
            return
        if limit < 1 or solo is None:
            self._idle_sleep.record_unavailable()
            sweep_in = self._share_sweeper.seconds_until_sweep
            self._wakeup.sleep(min(_HELD_JOB_CHECK_INTERVAL_SECONDS, sweep_in))
            return
        # Note whether jobs are running before the claim, not after it. A job that
        # finishes just after an empty claim may make another job due, and the worker
        # must not report itself idle then. The same goes for a schedule that is being fired.
        busy = len(self._held_runs) > 0 or self._has_background_work()
        sent_at = clock.now()
        claim = self._claimer.claim(
            1 if solo else limit, solo, self._executor.free_capacity
        )
        if claim is None:
            self._idle_sleep.record_unavailable()
            return
        self._share_sweeper.record_claim(claim)
        self._isolation_policy.record_claim_result(solo, claim)
        if self._isolation_policy.needs_isolated_child_process(claim):
            self._supervisor_link.report_isolated_jobs_due()
        self._executor.is_queue_empty = not solo and _has_emptied_queue(claim, limit)
        if claim.jobs:
            can_claim_together = self._get_condition_for_next_claim(claim)
            # Waiting pays only for about as long as another claim would take.
            seconds = max(clock.now() - sent_at, _MIN_BATCH_WAIT_SECONDS)
            seconds = min(seconds, _MAX_BATCH_WAIT_SECONDS)
            self._executor.start_jobs(claim.jobs, seconds if can_claim_together else 0)
            self._idle_sleep.record_jobs_found(-(claim.seconds_until_due or 0))
            self._poll_backoff.reset()
            self._count_towards_job_limits(len(claim.jobs))
            if can_claim_together and self._executor.wait_until(
                can_claim_together, seconds
            ):
                return
            if self._executor.is_queue_empty:
                # One more poll is needed, to find out when the next delayed job is due.
                # If these jobs are short, the poll after their outcomes serves for that.
                self._idle_sleep.sleep(
                    min(_POLL_AFTER_CLAIM_SECONDS, self._idle_sleep.poll_interval)
                )
            elif self._executor.free_capacity >= 0:
                # All claimed jobs can start now, so yield the GIL to their threads.
                took_all = len(claim.jobs) < limit
                time.sleep(_LONG_GIL_YIELD_SECONDS if took_all else _GIL_YIELD_SECONDS)
            return
        if (
            claim.processed_jobs_waiting_for_limits
            and (claim.seconds_until_due or 0) < 0
        ):
            # The claim returned no jobs, but it updated which jobs are next in turn
            # under a concurrency or rate limit. Claim again immediately, since one of
            # them may now be able to start.
            return
        if (
            self._isolation_policy.should_claim_isolated_job(len(self._held_runs))
            != solo
        ):
            # Without sleeping, switch between claiming ordinary jobs and jobs that must run alone.
            return
        if not (busy or claim.expects_rate_limited_jobs) and (
            claim.seconds_until_due is None or claim.seconds_until_due > 0
        ):
            # With --drain, the worker exits once all processes are idle. Unblock any
            # dependent jobs before reporting that this one is.
            if self._options.drain and self._check_all_dependencies():
                return
            self._supervisor_link.report_idle()
        pause = self._poll_backoff.next_delay(
            None if self._idle_sleep.relies_on_peers else claim.seconds_until_due,
            self._idle_sleep.poll_interval,
        )
        max_sleep = _HELD_JOB_CHECK_INTERVAL_SECONDS if self._held_runs else inf
        max_sleep = min(max_sleep, self._share_sweeper.seconds_until_sweep)
        self._idle_sleep.sleep(
            min(pause, max_sleep, max(self._dependency_checker.seconds_until_check, 0))
        )

    def _get_condition_for_next_claim(
        self, claim: ClaimResult
    ) -> Callable[[], bool] | None:
        """Return a test for whether the claimed jobs have made room for as many again.

        Return None unless limits keep the next jobs from being prefetched. If such jobs
        are short, one claim for all of them is faster than a claim for the first free
        thread or slot and another for the rest. Call this before starting the jobs.
        """
        # With SQLite's single write lock, the next claim would only compete with the
        # outcome writer, and the loser would sleep. So wait for the outcomes there.
        if claim.needs_free_threads and self._has_row_locks:
            free_capacity = self._executor.free_capacity
            return lambda: self._executor.free_capacity >= free_capacity
        if claim.needs_free_threads or (
            claim.has_jobs_waiting_for_slots and self._executor.is_queue_empty
        ):
            held_count = len(self._held_runs)
            return lambda: len(self._held_runs) <= held_count
        return None

    def _count_towards_job_limits(self, claimed: int) -> None:
        """Count claimed jobs against --stop-after and --max-jobs."""
        if self._jobs_until_stop is not None:
            self._jobs_until_stop = max(self._jobs_until_stop - claimed, 0)
        if self._jobs_until_process_restart is not None:
            self._jobs_until_process_restart = max(
                self._jobs_until_process_restart - claimed, 0
            )
            self._retire_after_max_jobs()

    def _retire_after_max_jobs(self) -> None:
        """Retire at --max-jobs, unless the next child would have to wait for running jobs."""
        stop, max_jobs = self._stop_state, self._options.max_jobs
        # --max-jobs 1 promises each job a fresh process.
        if self._jobs_until_process_restart == 0 and (
            stop.can_be_replaced or not self._held_runs or max_jobs == 1
        ):
            stop.retire(f"it has run {max_jobs} jobs")

    def _get_jobs_left_in_process(self) -> int | None:
        """Return how many more jobs --max-jobs allows, or None for any number."""
        if self._jobs_until_process_restart == 0 and any(
            clock.now() - run.received_at >= _LONG_JOB_SECONDS
            for run in self._held_runs.get_runs_without_locking()
        ):
            return None
        return self._jobs_until_process_restart

    def _check_held_jobs(self) -> None:
        """Detect expired leases, release jobs that haven't started, and check dependencies."""
        if clock.now() >= self._next_held_job_check_at:
            self._next_held_job_check_at = (
                clock.now() + _HELD_JOB_CHECK_INTERVAL_SECONDS
            )
            self._held_runs.log_expired_leases()
            self._executor.release_unstarted_jobs()
        self._check_dependencies()

    def _check_dependencies(self, *, final: bool = False) -> None:
        """If a check is due, unblock jobs that were waiting for other jobs or groups to finish.

        `final` is for the last call before exiting. It forces a check if any job has
        finished since the previous one.
        """
        self._forward_finished_job_ids()
        is_due = (
            self._dependency_checker.seconds_until_check <= 0
            and self._options.job is None
        )
        if is_due or (final and self._dependency_checker.has_newly_finished_jobs):
            self._dependency_checker.unblock_ready_jobs(final=final)

    def _check_all_dependencies(self) -> int:
        """Unblock every job whose dependencies have finished, and return how many there were."""
        self._forward_finished_job_ids()
        return self._dependency_checker.unblock_ready_jobs(thorough=True)

    def _forward_finished_job_ids(self) -> None:
        while self._executor.finished_job_id_batches:
            self._dependency_checker.record_finished_jobs(
                *self._executor.finished_job_id_batches.popleft()
            )

    def _log_stop_reason(self) -> None:
        logger.info(
            "Worker %s stopped claiming jobs: %s.",
            self._worker_name,
            self._stop_state.reason
            or self._stop_state.process_replacement_reason
            or "it has run its share of --stop-after",
            extra={"worker": self._worker_name},
        )

    def _has_background_work(self) -> bool:
        return any(thread.has_due_work for thread in self._background_threads)

    def _wait_for_background_work(self) -> None:
        """Let a timed worker fire schedules and prune, however soon it reaches --stop-after."""
        while self._has_background_work() and not self._stop_state.is_requested:
            self._check_held_jobs()
            self._wakeup.sleep(_HELD_JOB_CHECK_INTERVAL_SECONDS)

    def _wait_for_running_jobs(self, until: StopLevel = StopLevel.IMMEDIATE) -> None:
        """Wait for running jobs until the shutdown timeout or a stop of the given level."""
        detector = DeadlockDetector()
        while len(self._held_runs) and self._stop_state.level < until:
            if (
                self._stop_state.is_requested
                and not self._held_runs.has_work_to_finish()
            ):
                return
            self._check_held_jobs()
            self._executor.queue_callbacks_for_killed_runs()
            if self._executor.timeout_policy.is_replacing_process:
                self._stop_if_deadlocked(detector)
            remaining = (
                self._stop_state.get_deadline(self._options.shutdown_timeout)
                - clock.now()
            )
            if remaining <= 0:
                return
            self._wakeup.sleep(min(remaining, _HELD_JOB_CHECK_INTERVAL_SECONDS))

    def _stop_if_deadlocked(self, detector: DeadlockDetector) -> None:
        runs = self._held_runs.get_unfinished_runs()
        if detector.is_deadlocked(runs):
            has_callbacks = len(self._held_runs) > len(runs)
            self._stop_state.request(
                StopLevel.GRACEFUL if has_callbacks else StopLevel.IMMEDIATE,
                _DEADLOCK_REASON,
            )


def _has_emptied_queue(claim: ClaimResult, limit: int) -> bool:
    """Return whether a claim for `limit` jobs has left no due job behind."""
    if not claim.jobs:
        return claim.seconds_until_due is None or claim.seconds_until_due > 0
    return len(claim.jobs) < limit and not (
        claim.has_stopped_early
        or claim.processed_jobs_waiting_for_limits
        or claim.may_have_more_expired_jobs
        or claim.has_due_isolated_jobs
    )


class JobIsolationPolicy:
    """Decides whether to claim ordinary jobs next, or a job that must run in isolation.

    An isolated job must be the only job in its process. `mode` says how this process
    treats such jobs:

    - "leave": leave them to another child process.
    - "only": run only isolated jobs.
    - "between": run one between ordinary jobs, when nothing else is running.
    """

    def __init__(self, mode: str) -> None:
        self._isolation_mode = mode
        self._is_isolated_job_running = self._is_isolated_job_due = False

    def should_claim_isolated_job(self, held_job_count: int) -> bool | None:
        """Return True to claim an isolated job, False for ordinary jobs, or None for neither.

        `held_job_count` is the number of jobs that this process holds.
        """
        if self._isolation_mode == "leave":
            return False
        if self._isolation_mode == "only":
            # Wait until the previous outcome is stored, since the next job may crash the process.
            return None if held_job_count else True
        if held_job_count:
            # A job that must run alone is either running, or waiting for this process's
            # other jobs to finish. In both cases, claim nothing more.
            return (
                None
                if self._is_isolated_job_running or self._is_isolated_job_due
                else False
            )
        self._is_isolated_job_running = False
        return self._is_isolated_job_due

    def record_claim_result(self, solo: bool, claim: ClaimResult) -> None:
        """Record whether a job that must run alone was just claimed, or is waiting to be.

        `solo` is true if the claim asked for such a job instead of ordinary jobs.
        """
        self._is_isolated_job_running = solo and bool(claim.jobs)
        self._is_isolated_job_due = claim.has_due_isolated_jobs and not (
            solo and not claim.jobs
        )

    def needs_isolated_child_process(self, claim: ClaimResult) -> bool:
        """Return whether the claim saw due jobs that another process must run in isolation."""
        return claim.has_due_isolated_jobs and self._isolation_mode == "leave"
