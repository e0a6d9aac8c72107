"""Runs jobs in this process, without a supervisor and children.

InProcess is `runjobs --in-process`, for debuggers and Windows; OneJobWorker runs a single job,
for `runjobs --job` and run_job(). A job that ends the process or holds the interpreter is not
survived here: its lease ends. One that goes on after its timeout can't be killed: it runs to its
end, and has timed out.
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
from django_leasequeue.jobs.claimed_job import ClaimedJob, new_token, terms_of
from django_leasequeue.jobs.queues import shortest_lease
from django_leasequeue.jobs.why import why_not_runnable
from django_leasequeue.models import Job
from django_leasequeue.tasks import registry
from django_leasequeue.worker import output
from django_leasequeue.worker.child import watchdog
from django_leasequeue.worker.child.claimer import Claims
from django_leasequeue.worker.child.loop import Loop
from django_leasequeue.worker.child.runs import HeldRuns
from django_leasequeue.worker.database import IN_TRANSACTION
from django_leasequeue.worker.drain import DrainProgress
from django_leasequeue.worker.liveness import all_watched
from django_leasequeue.worker.log import RELEASED, logger
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.run import middleware
from django_leasequeue.worker.sleeping import Wakeup
from django_leasequeue.worker.statement_timeout import TimeLimit
from django_leasequeue.worker.stopping import (
    GIVING_BACK,
    GRACE,
    Level,
    Stop,
    handled,
    stopper,
    what_follows,
)
from django_leasequeue.worker.supervisor.heartbeat import Heartbeat, worker_name
from django_leasequeue.worker.supervisor.lease_keeper import LeaseKeeper
from django_leasequeue.worker.supervisor.lease_table import LeaseTable

# Seconds after which a signal is handled that did not end the wait for the loop.
_LOOK_EVERY = 0.5
# Seconds for which a row that is locked is tried again, when one job is to be claimed.
_PATIENCE = 2.0
_PAUSE = 0.05


class InProcess:
    """A worker of one process. `stop.request()`, from another thread, ends it.

    It is its own SupervisorLink: the keeper of its leases is a thread beside the loop. `shown`:
    whether it has a row among the workers.
    """

    gives_back, is_supervised = True, False
    # What claims the jobs; None for the usual Claimer.
    claimer: Claims | None = None

    def __init__(
        self, options: WorkerOptions, progress: DrainProgress, shown: bool = True
    ) -> None:
        self._options = replace(options, suspects="between")
        self.most_held = options.most_held
        self._progress = progress
        self._wakeup = Wakeup()
        self.stop = Stop(self._wakeup.wake)
        self._running = HeldRuns()
        self._leases = LeaseTable(shortest_lease(options.selection))
        self.name = worker_name()
        self._heartbeat = Heartbeat(options) if shown else None
        # The command reads these, as it does those of a Supervisor.
        self.gave_up, self.database_answers = False, True
        self._keeper = LeaseKeeper(
            options.database, self._leases, self, self._heartbeat
        )

    def run(self) -> int:
        """Work until stopped or done; return how many jobs and callbacks still ran."""
        name = self.name
        with handled(stopper(self.stop)) as take_signals:
            tasks = registry.load()
            middleware.loaded()
            take_signals()
            if self._heartbeat is not None:
                self._heartbeat.enter(name, os.getpid(), tasks)
            self._keeper.start()
            logger.info("Worker %s is running jobs in this process.", name)
            try:
                with self._watchdog():
                    left = self._work()
            finally:
                self._keeper.give_back(None, None)
                self.database_answers = self._keeper.close(GIVING_BACK)
            logger.info("Worker %s has stopped: %s.", name, self.stop.why or "done")
        return left

    def _watchdog(self) -> contextlib.AbstractContextManager[None]:
        """Return a block in which stalls are logged, and shown in the worker's row."""
        if self._heartbeat is None:
            return contextlib.nullcontext()
        changed = partial(self._heartbeat.set_stalled, self.name)
        report = watchdog.LogStalls(self.name, changed)
        # An earlier worker in this process may have left threads behind.
        return watchdog.watching(self._options.database, report, ignored=all_watched())

    def _work(self) -> int:
        """Run the loop; return how many jobs and callbacks still ran.

        In a thread of its own, so that the caller keeps its connections, and handles signals
        whatever the database does. If the loop still waits for the database at the end of a stop,
        this returns without it.
        """
        done: Future[int] = Future()

        def run() -> None:
            try:
                loop = Loop(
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
        # Python calls signal handlers in this thread, and only between two of its steps.
        while not wait([done], _LOOK_EVERY).done:
            if self.stop.asked and not stop_is_shown:
                stop_is_shown = True
                runs = self._running.unfinished()
                running = sum(run.started_at is not None for run in runs)
                self._progress.tell(
                    f"Worker {self.name} is stopping: {self.stop.why}.",
                    what_follows(self.stop, running, seconds),
                    running=running,
                )
            if clock.now() >= self.stop.ends_at(seconds) + GRACE:
                return 1
        return done.result()

    def _ignore(self, *args: Any, **kwargs: Any) -> None:
        """Do nothing: only a supervisor has to know."""

    # SupervisorLink: called by the loop.

    started = began = ended = retiring = solo_due = _ignore

    def announce(self, token: UUID) -> bool:
        self._keeper.announce(token, None)
        return True

    def claimed(self, token: UUID, jobs: list[ClaimedJob]) -> None:
        if jobs:
            self._keeper.claimed(token, terms_of(jobs))
        else:
            self._leases.unused(token)

    def finished(self, token: UUID, ids: list[int], word: str) -> None:
        self._leases.finished(token, ids)
        self._progress.add(word, len(ids))

    def idle(self) -> None:
        if self._options.drain:
            self.stop.request(Level.GRACEFUL, "nothing is due")

    # KeeperEvents: called by the keeper, in its thread.

    settled = released = _ignore

    def is_stopped(self, child: None) -> bool:
        return False  # else the keeper's own thread would not run either

    def renewed(self, child: None, token: UUID, ids: set[int], at: float) -> None:
        self._running.renewed(token, ids, at)

    def lost(self, child: None, token: UUID, ids: set[int], why: str) -> None:
        self._running.lose(token, ids, why)

    def cancelled(self, child: None, token: UUID, ids: set[int]) -> None:
        self._running.cancel(token, ids)


class OneJobWorker(InProcess):
    """A worker that runs the job `options.job` and ends. It claims that itself, once."""

    def __init__(self, options: WorkerOptions) -> None:
        # Not shown among the workers, since it runs no other job.
        super().__init__(options, DrainProgress(), shown=False)
        self.claimer = self
        # Why the job could not be claimed.
        self._problem: Exception | None = None

    def run(self) -> int:
        """Run the job; return how many jobs and callbacks still ran at the end.

        Raises JobNotRunnable, or the database's error if the job could not be claimed.
        """
        left = super().run()
        if self._problem is not None:
            raise self._problem
        return left

    @property
    def word(self) -> str:
        """How the run has ended: see `log`."""
        return next(iter(self._progress.counts), RELEASED)

    # Claims: called by the loop.

    def claim(
        self, limit: int, solo: bool = False, at_once: int | None = None
    ) -> Claim | None:
        token = new_token()
        self.announce(token)
        try:
            with TimeLimit(self._options.database):
                claim = self._claim_it(token)
        except Exception as error:
            self._problem = error
            if isinstance(error, Error):
                # The claim may have taken it. If this fails, the lease ends by itself.
                with contextlib.suppress(Exception), TimeLimit(self._options.database):
                    Job.objects.using(self._options.database).release(token)
            self.claimed(token, [])
            self.stop.request(Level.GRACEFUL, "the job could not be claimed")
            return None
        self.claimed(token, claim.jobs)
        return claim

    def close(self) -> None:
        """Do nothing: there is but one claim."""

    def _claim_it(self, token: UUID) -> Claim:
        pk, database = self._options.job, self._options.database
        assert pk is not None
        rows: QuerySet[Job] = QuerySet(Job, using=database)
        ends = clock.now() + _PATIENCE
        while True:
            job = Job.objects.using(database).claim_job(pk, token, self.name)
            if job is not None:
                return Claim([job], None)
            # Exception messages are in English, whatever the project's language is.
            with translation.override(None):
                cause = why_not_runnable(rows, pk)
            if cause is not None:
                raise JobNotRunnable(pk, cause.sentence.removesuffix("."))
            if clock.now() >= ends:
                raise JobNotRunnable(pk, "Another transaction has locked the job")
            time.sleep(_PAUSE)


def run(job_id: int, using: str | None) -> str:
    """See jobs.run_job."""
    if isinstance(job_id, bool) or not hasattr(job_id, "__index__"):
        kind = type(job_id).__name__
        raise TypeError(f"job_id must be an int, such as job.pk, not {kind}.")
    job_id = index(job_id)
    database = using or router.db_for_write(Job)
    if db.in_transaction(connections[database]):
        raise RuntimeError(f"run_job() {IN_TRANSACTION}")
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
    single = OneJobWorker(options)
    with output.deferred():
        try:
            single.run()
        finally:
            output.flush(single.stop.seconds_left(options.shutdown_timeout))
    return single.word
