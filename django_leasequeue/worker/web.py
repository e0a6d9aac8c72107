"""Run a timed worker inside a web process, for RunJobsView.

The worker runs in its own thread, so it doesn't touch the request's connections or the
server's signal handlers.

Other workers release their unfinished jobs and exit, which ends the jobs' threads. A web
process lives on, so a released job would run a second time beside its first run. This
worker therefore outlives the request if necessary, and keeps its leases until its jobs end.
"""

import threading
from collections import Counter
from collections.abc import Callable
from contextvars import Context
from dataclasses import replace
from functools import cache
from math import inf
from typing import Literal, NamedTuple

from django.db import OperationalError, connections

from django_leasequeue import clock
from django_leasequeue.conf import conf
from django_leasequeue.worker.connections.database_outage import (
    IN_TRANSACTION_ERROR_MESSAGE,
    get_unapplied_migrations,
)
from django_leasequeue.worker.connections.job_connections import (
    close_thread_connections,
)
from django_leasequeue.worker.connections.statement_timeout import (
    stop_watchdog_when_idle,
)
from django_leasequeue.worker.in_process import InProcessWorker
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.patches.programs import warn_if_marks_are_unavailable
from django_leasequeue.worker.reporting import output
from django_leasequeue.worker.reporting.drain import DrainProgress
from django_leasequeue.worker.reporting.log import OUTCOME_NAME_BY_LABEL, logger
from django_leasequeue.worker.stopping import NOTHING_IS_DUE, StopLevel
from django_leasequeue.worker.threads import handle_thread_failures, without_tracing
from django_leasequeue.worker.timed import record_timed_start

type Status = Literal["drained", "time_up", "busy", "error"]
type DatabaseCheck = Callable[[str], None]


class RunReport(NamedTuple):
    """A call's result: its status, its runs by outcome, and the number of jobs still running."""

    status: Status
    counts: dict[str, int]
    running: int


class WebWorker(InProcessWorker):
    """An in-process worker that waits for its jobs without a limit, unless it is broken."""

    def __init__(self, options: WorkerOptions, progress: DrainProgress) -> None:
        super().__init__(replace(options, shutdown_timeout=inf), progress)
        self._give_up_at = inf

    @property
    def is_broken(self) -> bool:
        """Whether one of the worker's own threads has failed or stalled."""
        return self._give_up_at < inf

    def mark_broken(self) -> None:
        """Stop claiming, and release the jobs that are left after SHUTDOWN_TIMEOUT."""
        self._give_up_at = min(self._give_up_at, clock.now() + conf.shutdown_timeout)
        self.stop.request(StopLevel.GRACEFUL, "a thread has failed or stalled")

    def count_held_jobs(self) -> tuple[int, int]:
        """Return the number of unfinished jobs of sync tasks, and of async tasks."""
        return self._held_runs.count_sync_and_async()

    def _set_stalled(self, is_stalled: bool) -> None:
        super()._set_stalled(is_stalled)
        if is_stalled:
            self.mark_broken()

    def _request_stop_if_due(self) -> None:
        super()._request_stop_if_due()
        if clock.now() >= self._give_up_at:
            self.stop.request(StopLevel.IMMEDIATE, self.stop.reason)


class _WorkerThread(threading.Thread):
    """The thread of one request's WebWorker, which gets `threads` job threads."""

    def __init__(
        self, options: WorkerOptions, threads: int, check: DatabaseCheck
    ) -> None:
        super().__init__(name="leasequeue-web", daemon=True)
        assert options.duration is not None
        self.options, self._threads, self._check = options, threads, check
        self._time_is_up_at = clock.now() + options.duration
        self.respond_at = self._time_is_up_at + options.shutdown_timeout
        self._progress = DrainProgress()
        self._worker: WebWorker | None = None
        self._has_failed = False

    def run(self) -> None:
        # A thread may inherit the request's context variables, such as its language.
        Context().run(self._run_and_clean_up)

    def count_held_jobs(self) -> tuple[int, int]:
        """Return the number of unfinished jobs of sync tasks, and of async tasks."""
        return self._worker.count_held_jobs() if self._worker else (0, 0)

    def get_report(self) -> RunReport:
        """Return the worker's results so far."""
        status: Status = "time_up"
        if self._has_failed or self._worker is None or self._worker.is_broken:
            status = "error"
        elif self._worker.stop.reason == NOTHING_IS_DUE:
            status = "drained"
        elif self._worker.has_lost_database:
            status = "error"
        return _build_report(status, self._progress.counts, [self])

    def _run_and_clean_up(self) -> None:
        try:
            with (
                output.queued_output(),
                without_tracing(),
                handle_thread_failures(self._on_thread_failure),
            ):
                self._run_worker()
        except BaseException:  # Importing a task module may even raise SystemExit.
            self._has_failed = True
            # The checks may have passed only because the database was unreachable.
            _check_database.cache_clear()
            logger.exception("RunJobsView could not run jobs.")
        finally:
            close_thread_connections()
            stop_watchdog_when_idle()

    def _run_worker(self) -> None:
        _check_database(self.options.database, self._check)
        warn_if_marks_are_unavailable()
        options = record_timed_start(self.options)
        close_thread_connections()
        remaining = self._time_is_up_at - clock.now()
        if remaining <= 0:
            raise TimeoutError("The time was up before the worker could start.")
        options = replace(options, duration=remaining, threads=self._threads)
        self._worker = WebWorker(options, self._progress)
        self._worker.run()

    def _on_thread_failure(self) -> None:
        if self._worker is not None:
            self._worker.mark_broken()


def run_in_web_process(options: WorkerOptions, check: DatabaseCheck) -> RunReport:
    """Run a timed worker, and wait for it until its duration and shutdown timeout are over.

    `check` is called with the database's alias, and raises if the worker must not start.

    Raise RuntimeError inside a transaction. All other errors are logged.
    """
    if connections[options.database].in_atomic_block:
        raise RuntimeError(f"RunJobsView {IN_TRANSACTION_ERROR_MESSAGE}")
    # Jobs that have outlived their requests still count against `threads`. Otherwise, with
    # a backlog of long jobs, every call would add threads and connections.
    earlier = [
        thread
        for thread in threading.enumerate()
        if isinstance(thread, _WorkerThread)
        and thread.options == options
        and thread.respond_at <= clock.now()
    ]
    busy_threads = sum(max(thread.count_held_jobs()[0], 1) for thread in earlier)
    if busy_threads >= options.threads:
        logger.warning(
            "RunJobsView did nothing: jobs of earlier calls use all its threads."
        )
        has_error = any(thread.get_report().status == "error" for thread in earlier)
        return _build_report("error" if has_error else "busy", Counter(), earlier)
    thread = _WorkerThread(options, options.threads - busy_threads, check)
    thread.start()
    thread.join(min(thread.respond_at - clock.now(), threading.TIMEOUT_MAX))
    return thread.get_report()


def _build_report(
    status: Status, counts: Counter[str], threads: list[_WorkerThread]
) -> RunReport:
    return RunReport(
        status,
        {name: counts[label] for label, name in OUTCOME_NAME_BY_LABEL.items()},
        sum(sum(thread.count_held_jobs()) for thread in threads),
    )


# Loading the migrations is slow, so check only until the checks have passed.
@cache
def _check_database(database: str, check: DatabaseCheck) -> None:
    if missing := get_unapplied_migrations(database):
        raise OperationalError(
            f"The database {database!r} lacks {', '.join(missing)}. Run 'manage.py migrate'."
        )
    check(database)
