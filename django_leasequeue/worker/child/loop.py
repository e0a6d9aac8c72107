"""The main loop of a child process: claim jobs, start them, and wait for more.

The loop claims as many jobs as can start immediately or very soon, until it is asked to
stop or reaches its job limit. It then waits until the running jobs finish, the shutdown
timeout expires, or an immediate shutdown is requested.
"""

import threading
import time
from math import inf

from django_leasequeue import clock
from django_leasequeue.conf import conf
from django_leasequeue.jobs.claim import Claim
from django_leasequeue.private_api.framework import has_receivers
from django_leasequeue.schedules.scheduler import Scheduler
from django_leasequeue.signals import worker_started, worker_stopped
from django_leasequeue.worker import output
from django_leasequeue.worker.child.claimer import Claimer, JobSource
from django_leasequeue.worker.child.dependency_checker import DependencyChecker
from django_leasequeue.worker.child.executor import Executor
from django_leasequeue.worker.child.idle import create_idle_sleep
from django_leasequeue.worker.child.pruner import Pruner
from django_leasequeue.worker.child.runs import HeldRuns
from django_leasequeue.worker.database import DatabaseReachability
from django_leasequeue.worker.liveness import ThreadWatch
from django_leasequeue.worker.log import logger
from django_leasequeue.worker.messages import SupervisorLink
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.run.callbacks import send_worker_signal
from django_leasequeue.worker.run.connections import close_connections_outside_atomic
from django_leasequeue.worker.sleeping import PollBackoff, Wakeup
from django_leasequeue.worker.statement_timeout import remove_statement_timeout
from django_leasequeue.worker.stopping import StopLevel, StopState
from django_leasequeue.worker.threads import untraced

# Seconds between checks for expired leases and for prefetched jobs that haven't started.
_RUN_CHECK_SECONDS = 0.5
# Seconds allowed for storing the last outcomes in a graceful and in an immediate
# shutdown. Jobs whose outcomes aren't stored by then run again.
_FLUSH_SECONDS, _IMMEDIATE_FLUSH_SECONDS = 5.0, 1.0
# Seconds to sleep after a claim, so that the job threads get the GIL and start their
# jobs. Threads that were idle need longer, so the long value is used if the claim took
# all due jobs.
_GIL_YIELD_SECONDS, _LONG_GIL_YIELD_SECONDS = 0.0001, 0.0005
# Seconds to wait at shutdown for the pruner and the scheduler. Unfinished work is rolled back.
_BACKGROUND_CLOSE_SECONDS = 1.0
# Seconds to wait at shutdown for the last tracing spans and log output to be flushed.
_EXPORT_SECONDS = 1.0
# An upper bound on the total seconds spent waiting for threads when the loop shuts down.
_MAX_CLOSE_SECONDS = 60.0


class WorkerLoop:
    """Claims jobs under the name `worker` and starts them, in the thread that calls `run()`.

    `claimer` is the source of jobs and defaults to a Claimer.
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
    ) -> None:
        self._options, self._worker = options, worker
        self._link, self._held_runs = link, held_runs
        self._stop, self._wakeup = stop, wakeup
        self._idle_sleep, self._pace = create_idle_sleep(options, wakeup), PollBackoff()
        # The number of jobs left before reaching --stop-after, and before --max-jobs
        # causes this process to be replaced. None means no limit.
        self._jobs_until_stop = options.stop_after
        self._jobs_until_retirement = options.max_jobs
        # The `clock.now()` time of the next check on running and prefetched jobs.
        self._next_run_check_at = 0.0
        self._solo_policy = SoloPolicy(options.suspects)
        reachability = DatabaseReachability(options.database)
        self._claimer = claimer or Claimer(options, worker, link, wakeup, reachability)
        self._executor = Executor(
            options, link, held_runs, stop, wakeup.wake, reachability
        )
        self._background_threads: list[Pruner | Scheduler] = []
        # Skip the background threads when the caller asked to run only one specific job.
        if options.job is None:
            self._background_threads.append(Pruner(options.database, worker))
            if not options.drain:
                self._background_threads.append(Scheduler(options.database))
        self._dependencies = DependencyChecker(options.database)

    def run(self) -> int:
        """Run the loop; return the number of jobs and callbacks still running at the end.

        Their threads can't be stopped and would block a normal interpreter exit.
        """
        is_worker, using = self._options.job is None, self._options.database
        if is_worker:
            send_worker_signal(worker_started, self._worker, using)
        try:
            with untraced(), ThreadWatch() as watched:
                unfinished = self._work(watched)
        finally:
            if is_worker and has_receivers(worker_stopped):
                # Flush first: a receiver may flush an exporter, which needs the last
                # spans and log lines.
                output.flush(_EXPORT_SECONDS)
                # Signal receivers pause only the inner stall watch. Without the outer
                # one, a hanging receiver could keep a child that is being replaced
                # alive forever.
                with ThreadWatch() as outer, ThreadWatch():
                    outer.extra_seconds = self._options.shutdown_timeout
                    send_worker_signal(worker_stopped, self._worker, using)
        if unfinished and conf.tracing:
            # Flush now: the process will skip the exit handlers that normally export
            # the last spans.
            conf.tracer.flush(_EXPORT_SECONDS)
        return unfinished

    def recover_from_stall(self, stalled: list[threading.Thread]) -> None:
        """Store outcomes that are queued behind a stalled thread. Called by the watchdog."""
        self._executor.recover_from_stall(stalled)

    def _work(self, watched: ThreadWatch) -> int:
        self._executor.counter.start()
        for thread in self._background_threads:
            thread.start()
        try:
            while (
                not self._stop.is_requested
                and self._jobs_until_stop != 0
                and not self._stop.retire_reason
            ):
                self._run_once()
                watched.record_progress()
            for thread in self._background_threads:
                thread.stop()
            # With --stop-after, a replacement can't start early: its job quota is known
            # only after this child has exited.
            if (
                self._stop.retire_reason
                and not self._stop.is_requested
                and self._jobs_until_stop is None
            ):
                self._link.retiring(self._executor.time_limits.is_retiring)
            self._log_stop_reason()
            self._claimer.close()
            self._wait_for_runs()
            watched.extra_seconds = _MAX_CLOSE_SECONDS
            unfinished = self._executor.abandon(release=not self._link.releases_jobs)
            is_immediate = self._stop.level is StopLevel.IMMEDIATE
            running_callbacks = self._executor.close(
                _IMMEDIATE_FLUSH_SECONDS if is_immediate else _FLUSH_SECONDS, unfinished
            )
            self._check_dependencies(final=not is_immediate)
        finally:
            spare = (
                self._stop.get_deadline(self._options.shutdown_timeout) - clock.now()
            )
            self._executor.counter.close(
                min(max(spare, _BACKGROUND_CLOSE_SECONDS), _FLUSH_SECONDS)
            )
            for thread in self._background_threads:
                thread.close(_BACKGROUND_CLOSE_SECONDS)
            self._idle_sleep.close()
            remove_statement_timeout(self._options.database)
            close_connections_outside_atomic()
        if unfinished:
            logger.warning(
                "Releasing jobs that did not finish in time (%s): %s.",
                self._stop.reason,
                unfinished,
                extra={"jobs": unfinished},
            )
        return unfinished + running_callbacks

    def _run_once(self) -> None:
        """Claim once, then start the claimed jobs or sleep until there may be new ones."""
        self._check_runs()
        self._executor.queue_killed_callbacks()
        limit = self._executor.claim_limit()
        for remaining in (self._jobs_until_stop, self._jobs_until_retirement):
            limit = limit if remaining is None else min(limit, remaining)
        solo = self._solo_policy.should_claim_solo(len(self._held_runs))
        if limit < 1 or solo is None:
            self._wakeup.sleep(_RUN_CHECK_SECONDS)
            return
        # Read this before claiming: a job that finishes after the claim may make another job due.
        busy = len(self._held_runs) > 0
        claim = self._claimer.claim(
            1 if solo else limit, solo, self._executor.free_capacity
        )
        if claim is None:
            return
        self._solo_policy.record_claim(solo, claim)
        if self._solo_policy.needs_solo_child(claim):
            self._link.solo_due()
        if claim.jobs:
            self._executor.start(claim.jobs)
            self._idle_sleep.note_jobs_found()
            self._pace.reset()
            self._count_claimed(len(claim.jobs))
            if self._executor.free_capacity >= 0:
                # All claimed jobs can start now, so yield the GIL to their threads.
                took_all = len(claim.jobs) < limit
                time.sleep(_LONG_GIL_YIELD_SECONDS if took_all else _GIL_YIELD_SECONDS)
            return
        if claim.moved_lines and (claim.seconds_until_due or 0) < 0:
            return  # Waiting lines changed, so another claim may find jobs.
        if self._solo_policy.should_claim_solo(len(self._held_runs)) != solo:
            return  # Switch between solo and ordinary jobs without sleeping.
        if not busy and (
            claim.seconds_until_due is None or claim.seconds_until_due > 0
        ):
            # A drain ends when all children are idle, so check for unblockable jobs first.
            if self._options.drain and self._check_all_dependencies():
                return
            self._link.idle()
        pause = self._pace.next_delay(
            claim.seconds_until_due, self._idle_sleep.interval
        )
        max_sleep = _RUN_CHECK_SECONDS if self._held_runs else inf
        self._idle_sleep.sleep(
            min(pause, max_sleep, max(self._dependencies.seconds_until_check, 0))
        )

    def _count_claimed(self, claimed: int) -> None:
        """Count claimed jobs against --stop-after and --max-jobs."""
        if self._jobs_until_stop is not None:
            self._jobs_until_stop = max(self._jobs_until_stop - claimed, 0)
        if self._jobs_until_retirement is not None:
            self._jobs_until_retirement = max(self._jobs_until_retirement - claimed, 0)
            if self._jobs_until_retirement == 0:
                self._stop.retire(f"it has run {self._options.max_jobs} jobs")

    def _check_runs(self) -> None:
        """Detect expired leases, release jobs that haven't started, and check dependencies."""
        if clock.now() >= self._next_run_check_at:
            self._next_run_check_at = clock.now() + _RUN_CHECK_SECONDS
            self._held_runs.log_expired_leases()
            self._executor.release_unstarted()
        self._check_dependencies()

    def _check_dependencies(self, *, final: bool = False) -> None:
        """Unblock jobs whose groups or predecessors have finished, if a check is due.

        If `final` is true, also check when it isn't due but new outcomes have been
        stored.
        """
        self._forward_stored_ids()
        is_due = (
            self._dependencies.seconds_until_check <= 0 and self._options.job is None
        )
        if is_due or (final and self._dependencies.has_new_outcomes):
            self._dependencies.check()
        self._executor.wake_on_store = self._dependencies.should_wake_on_outcome

    def _check_all_dependencies(self) -> int:
        """Check all dependencies before a drain ends; return the number of jobs unblocked."""
        self._forward_stored_ids()
        return self._dependencies.check(thorough=True)

    def _forward_stored_ids(self) -> None:
        while self._executor.stored_ids:
            self._dependencies.note_outcomes(self._executor.stored_ids.popleft())

    def _log_stop_reason(self) -> None:
        logger.info(
            "Worker %s stopped claiming jobs: %s.",
            self._worker,
            self._stop.reason
            or self._stop.retire_reason
            or "it has run its share of --stop-after",
            extra={"worker": self._worker},
        )

    def _wait_for_runs(self) -> None:
        """Wait for running jobs until the shutdown timeout or an immediate shutdown."""
        while len(self._held_runs) and self._stop.level is not StopLevel.IMMEDIATE:
            self._check_runs()
            self._executor.queue_killed_callbacks()
            remaining = (
                self._stop.get_deadline(self._options.shutdown_timeout) - clock.now()
            )
            if remaining <= 0:
                return
            self._wakeup.sleep(min(remaining, _RUN_CHECK_SECONDS))


class SoloPolicy:
    """Decides whether to claim a solo job (one that must run alone) or ordinary jobs next.

    `mode` is how this process treats solo jobs: "leave" them to another child, run
    "only" solo jobs, or run one "between" ordinary jobs when nothing else is running.
    """

    def __init__(self, mode: str) -> None:
        self._mode = mode
        self._is_solo_running = self._is_solo_due = False

    def should_claim_solo(self, running: int) -> bool | None:
        """Return True to claim a solo job, False for ordinary jobs, or None to claim nothing.

        `running` is the number of jobs that this process holds.
        """
        if self._mode == "leave":
            return False
        if self._mode == "only":
            # Wait until the previous outcome is stored, since the next job may crash the process.
            return None if running else True
        if running:
            # Claim nothing while a solo job is running or waiting for the other jobs to finish.
            return None if self._is_solo_running or self._is_solo_due else False
        self._is_solo_running = False
        return self._is_solo_due

    def record_claim(self, solo: bool, claim: Claim) -> None:
        """Update the state from a claim's result. `solo` is whether it asked for a solo job."""
        self._is_solo_running = solo and bool(claim.jobs)
        self._is_solo_due = claim.solo_due and not (solo and not claim.jobs)

    def needs_solo_child(self, claim: Claim) -> bool:
        """Return whether the claim saw due solo jobs that another child should run."""
        return claim.solo_due and self._mode == "leave"
