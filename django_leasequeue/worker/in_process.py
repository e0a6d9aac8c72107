"""Run jobs in the current process, without a supervisor and child processes.

InProcessWorker implements `runjobs --in-process`, for debuggers and Windows.
OneJobWorker runs a single job, for `runjobs --job` and run_job(). These workers don't
survive a job that exits the process or holds the GIL: its lease expires. A job that
keeps running after its timeout can't be killed, so it runs to completion and is then
recorded as timed out.
"""

import contextlib
import os
import threading
import time
from concurrent.futures import Future, wait
from dataclasses import replace
from functools import partial
from operator import index
from typing import Any
from uuid import UUID

from django.db import Error, connections, router
from django.db.models import QuerySet
from django.utils import translation

from django_leasequeue import clock, db
from django_leasequeue.conf import conf
from django_leasequeue.exceptions import JobNotRunnable
from django_leasequeue.jobs.claim import Claim
from django_leasequeue.jobs.claimed_job import (
    ClaimedJob,
    group_by_lease_terms,
    new_token,
)
from django_leasequeue.jobs.queues import shortest_lease
from django_leasequeue.jobs.why import why_not_runnable
from django_leasequeue.models import Job
from django_leasequeue.tasks import registry
from django_leasequeue.worker import output
from django_leasequeue.worker.child import watchdog
from django_leasequeue.worker.child.claimer import JobSource
from django_leasequeue.worker.child.loop import WorkerLoop
from django_leasequeue.worker.child.runs import HeldRuns
from django_leasequeue.worker.database import IN_TRANSACTION_MESSAGE
from django_leasequeue.worker.drain import DrainProgress
from django_leasequeue.worker.liveness import active_watches
from django_leasequeue.worker.log import RELEASED, logger
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.run import middleware
from django_leasequeue.worker.sleeping import Wakeup
from django_leasequeue.worker.statement_timeout import StatementTimeout
from django_leasequeue.worker.stopping import (
    EXIT_GRACE_SECONDS,
    RELEASE_TIMEOUT_SECONDS,
    StopLevel,
    StopState,
    create_stop_handler,
    describe_graceful_stop,
    handle_stop_signals,
)
from django_leasequeue.worker.supervisor.heartbeat import Heartbeat, worker_name
from django_leasequeue.worker.supervisor.lease_keeper import LeaseKeeper
from django_leasequeue.worker.supervisor.lease_table import LeaseTable

# The main thread wakes up at this interval to handle signals that did not interrupt its wait.
_SIGNAL_POLL_SECONDS = 0.5
# How long OneJobWorker retries the claim while the job's row is locked, and the delay
# between tries.
_CLAIM_RETRY_SECONDS = 2.0
_CLAIM_RETRY_DELAY_SECONDS = 0.05


class InProcessWorker:
    """A single-process worker. Call `stop.request()` from another thread to stop it.

    It acts as its own SupervisorLink, and renews its leases in a separate thread. If
    `register` is true, it has a row in the Worker table.
    """

    releases_jobs, is_supervised = True, False
    # The object that claims jobs, or None to use the default Claimer.
    claimer: JobSource | None = None

    def __init__(
        self, options: WorkerOptions, progress: DrainProgress, register: bool = True
    ) -> None:
        self._options = replace(options, suspects="between")
        self.max_held_jobs = options.max_held_jobs
        self._progress = progress
        self._wakeup = Wakeup()
        self.stop = StopState(self._wakeup.wake)
        self._running = HeldRuns()
        self._leases = LeaseTable(shortest_lease(options.selection))
        self.name = worker_name()
        self._heartbeat = Heartbeat(options) if register else None
        # The runjobs command reads these attributes, which a Supervisor also has.
        self.gave_up, self.database_answers = False, True
        self._keeper = LeaseKeeper(
            options.database, self._leases, self, self._heartbeat
        )

    def run(self) -> int:
        """Run until stopped or drained; return the number of unfinished jobs and callbacks."""
        name = self.name
        with handle_stop_signals(create_stop_handler(self.stop)) as reinstall_handlers:
            tasks = registry.load()
            middleware.load_middleware()
            reinstall_handlers()
            if self._heartbeat is not None:
                self._heartbeat.register(name, os.getpid(), tasks)
            self._keeper.start()
            logger.info("Worker %s is running jobs in this process.", name)
            try:
                with self._watch_for_stalls():
                    unfinished = self._run_loop()
            finally:
                self._keeper.release_jobs(None, None)
                self.database_answers = self._keeper.close(RELEASE_TIMEOUT_SECONDS)
            logger.info("Worker %s has stopped: %s.", name, self.stop.reason or "done")
        return unfinished

    def _watch_for_stalls(self) -> contextlib.AbstractContextManager[None]:
        """Return a context manager that logs stalls and records them in the worker's row."""
        if self._heartbeat is None:
            return contextlib.nullcontext()
        on_change = partial(self._heartbeat.set_stalled, self.name)
        report = watchdog.StallLogger(self.name, on_change)
        # Ignore any threads that an earlier worker in this process has left behind.
        return watchdog.run_watchdog(
            self._options.database, report, ignored=active_watches()
        )

    def _run_loop(self) -> int:
        """Run the job loop; return the number of unfinished jobs and callbacks.

        The loop runs in a separate thread, so that the caller keeps its connections and
        can handle signals even if the database hangs. If the loop is still waiting for
        the database when the shutdown timeout is over, this method returns without it.
        """
        done: Future[int] = Future()

        def run() -> None:
            try:
                loop = WorkerLoop(
                    self._options,
                    self.name,
                    self,
                    self._running,
                    self.stop,
                    self._wakeup,
                    self.claimer,
                )
                done.set_result(loop.run())
            except BaseException as error:
                done.set_exception(error)

        threading.Thread(target=run, name="leasequeue-loop", daemon=True).start()
        seconds, stop_is_shown = self._options.shutdown_timeout, False
        # Python runs signal handlers only in the main thread, between bytecodes, so
        # wait in short intervals.
        while not wait([done], _SIGNAL_POLL_SECONDS).done:
            if self.stop.is_requested and not stop_is_shown:
                stop_is_shown = True
                runs = self._running.unfinished()
                running = sum(run.started_at is not None for run in runs)
                self._progress.report_state_change(
                    f"Worker {self.name} is stopping: {self.stop.reason}.",
                    describe_graceful_stop(self.stop, running, seconds),
                    running=running,
                )
            if clock.now() >= self.stop.get_deadline(seconds) + EXIT_GRACE_SECONDS:
                return 1
        return done.result()

    def _ignore(self, *args: Any, **kwargs: Any) -> None:
        """Ignore a notification that only matters to a worker with a supervisor."""

    # The SupervisorLink interface, called by the job loop.

    started = began = ended = retiring = solo_due = _ignore

    def announce(self, token: UUID) -> bool:
        self._keeper.announce(token, None)
        return True

    def claimed(self, token: UUID, jobs: list[ClaimedJob]) -> None:
        if jobs:
            self._keeper.claimed(token, group_by_lease_terms(jobs))
        else:
            self._leases.remove_token(token)

    def finished(self, token: UUID, ids: list[int], outcome_label: str) -> None:
        self._leases.remove_jobs(token, ids)
        self._progress.add(outcome_label, len(ids))

    def idle(self) -> None:
        if self._options.drain:
            self.stop.request(StopLevel.GRACEFUL, "nothing is due")

    # The KeeperEvents interface, called in the thread that renews the leases.

    settled = released = _ignore

    def is_stopped(self, child: None) -> bool:
        # If this process were suspended, the calling thread would not run either.
        return False

    def renewed(self, child: None, token: UUID, ids: set[int], at: float) -> None:
        self._running.renewed(token, ids, at)

    def lost(self, child: None, token: UUID, ids: set[int], why: str) -> None:
        self._running.lose(token, ids, why)

    def cancelled(self, child: None, token: UUID, ids: set[int]) -> None:
        self._running.cancel(token, ids)


class OneJobWorker(InProcessWorker):
    """A worker that claims and runs only the job with the id `options.job`, and then exits."""

    def __init__(self, options: WorkerOptions) -> None:
        # This worker gets no row in the Worker table, since it runs no other jobs.
        super().__init__(options, DrainProgress(), register=False)
        self.claimer = self
        # The exception that prevented the claim, which run() re-raises.
        self._claim_error: Exception | None = None

    def run(self) -> int:
        """Run the job; return the number of jobs and callbacks that were unfinished at the end.

        Raises JobNotRunnable, or the database's error if the job could not be claimed.
        """
        unfinished = super().run()
        if self._claim_error is not None:
            raise self._claim_error
        return unfinished

    @property
    def outcome_label(self) -> str:
        """The label of the run's outcome, one of `log.OUTCOME_LABELS`."""
        return next(iter(self._progress.counts), RELEASED)

    # The Claims interface, called by the job loop.

    def claim(
        self, limit: int, solo: bool = False, free_capacity: int | None = None
    ) -> Claim | None:
        token = new_token()
        self.announce(token)
        try:
            with StatementTimeout(self._options.database):
                claim = self._claim_job(token)
        except Exception as error:
            self._claim_error = error
            if isinstance(error, Error):
                # The claim may have succeeded despite the error. If the release fails
                # too, the lease expires by itself.
                with (
                    contextlib.suppress(Exception),
                    StatementTimeout(self._options.database),
                ):
                    Job.objects.using(self._options.database).release(token)
            self.claimed(token, [])
            self.stop.request(StopLevel.GRACEFUL, "the job could not be claimed")
            return None
        self.claimed(token, claim.jobs)
        return claim

    def close(self) -> None:
        """Do nothing, since this worker holds no resources for further claims."""

    def _claim_job(self, token: UUID) -> Claim:
        pk, database = self._options.job, self._options.database
        assert pk is not None
        rows: QuerySet[Job] = QuerySet(Job, using=database)
        deadline = clock.now() + _CLAIM_RETRY_SECONDS
        while True:
            job = Job.objects.using(database).claim_job(pk, token, self.name)
            if job is not None:
                return Claim([job], None)
            # Exception messages are in English, whatever the project's language is.
            with translation.override(None):
                cause = why_not_runnable(rows, pk)
            if cause is not None:
                raise JobNotRunnable(pk, cause.sentence.removesuffix("."))
            if clock.now() >= deadline:
                raise JobNotRunnable(pk, "Another transaction has locked the job")
            time.sleep(_CLAIM_RETRY_DELAY_SECONDS)


def run(job_id: int, using: str | None) -> str:
    """Implement django_leasequeue.worker.run_job(), which documents the behavior."""
    if isinstance(job_id, bool) or not hasattr(job_id, "__index__"):
        type_name = type(job_id).__name__
        raise TypeError(f"job_id must be an int, such as job.pk, not {type_name}.")
    job_id = index(job_id)
    database = using or router.db_for_write(Job)
    if db.in_transaction(connections[database]):
        raise RuntimeError(f"run_job() {IN_TRANSACTION_MESSAGE}")
    options = WorkerOptions(
        queues="*",
        exclude="",
        database=database,
        processes=1,
        threads=1,
        async_tasks=1,
        shutdown_timeout=conf.shutdown_timeout,
        stop_after=1,
        job=job_id,
    )
    worker = OneJobWorker(options)
    with output.queued_output():
        try:
            worker.run()
        finally:
            output.flush(worker.stop.seconds_left(options.shutdown_timeout))
    return worker.outcome_label
