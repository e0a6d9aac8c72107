"""Store the progress and the costs of running tasks from a separate thread.

The thread doesn't use the task's connection, so progress is visible before an atomic
task commits, and a coroutine never waits for the database.
"""

import threading
import time
from weakref import WeakKeyDictionary

from django.db import connections

from django_leasequeue import clock, db
from django_leasequeue.concurrency import parse_limits
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.jobs.rows.batching import split_into_batches
from django_leasequeue.jobs.steps.records import store_progress_reports
from django_leasequeue.limits.costs import Charge, RateUsage, store_costs
from django_leasequeue.limits.window import datetime_to_micros
from django_leasequeue.models import Job
from django_leasequeue.worker.connections.shared_connections import share_connections
from django_leasequeue.worker.connections.statement_timeout import StatementTimeout
from django_leasequeue.worker.reporting.log import logger
from django_leasequeue.worker.run.runs import Run
from django_leasequeue.worker.threads import create_essential_thread

# Minimum interval between two batches of progress writes.
_WRITE_INTERVAL_SECONDS = 1.0
_MAX_BATCH_SIZE = 100
# After escaping, this stays within MariaDB's default max_allowed_packet of 16 MiB.
_MAX_BATCH_CHARACTERS = 4 * 2**20
# A task with quick steps locks its job's row most of the time, so one try would often miss.
_TRIES_PER_INTERVAL, _RETRY_PAUSE_SECONDS = 5, 0.02
# Minimum interval between two batches of costs. Each locks rows that claims need.
_COST_INTERVAL_SECONDS = 0.05
# How long a process that stops keeps trying to store its last costs.
_COST_FLUSH_SECONDS = 1.0


class ProgressWriter:
    """Stores the latest progress report of each run on `database`, at most once a second.

    Intermediate reports are skipped. A failed write is only logged, since another
    report will follow. If the last report is still unwritten when the run ends, it is
    stored with the outcome. The thread starts with the first report.

    Costs are stored sooner, and retried until they are, since other jobs depend on them.
    """

    def __init__(self, database: str) -> None:
        self._database, self._statement_timeout = database, StatementTimeout(database)
        self._lock = threading.Lock()
        self._latest_progress_by_run: dict[Run, str] = {}
        self._usages_by_job = WeakKeyDictionary[ClaimedJob, list[RateUsage]]()
        self._unsaved_costs: dict[RateUsage, int] = {}
        # Any report sets the first event. A cost also sets the second, which ends the
        # pause between two batches of progress.
        self._reported_event = threading.Event()
        self._cost_reported_event = threading.Event()
        self._close_event = threading.Event()
        self._thread: threading.Thread | None = None

    def put(self, run: Run, text: str) -> None:
        """Queue a run's progress report, a JSON string, for storing. Never blocks."""
        with self._lock:
            self._latest_progress_by_run[run] = run.job.unsaved_progress = text
            self._wake_thread()

    def put_cost(self, job: ClaimedJob, key: str, cost: int) -> None:
        """Queue the real cost of a run for the job's rates with this key. Never blocks."""
        with self._lock:
            if job not in self._usages_by_job:
                started_at = datetime_to_micros(job.claimed_at)
                self._usages_by_job[job] = [
                    RateUsage(limit, [Charge(started_at, limit.cost)])
                    for limit in parse_limits(job.limits)
                    if limit.per is not None
                ]
            for usage in self._usages_by_job[job]:
                if usage.rate.key == key:
                    self._unsaved_costs[usage] = cost
                    self._cost_reported_event.set()
                    self._wake_thread()

    @property
    def has_unsaved_costs(self) -> bool:
        return bool(self._unsaved_costs)

    def _wake_thread(self) -> None:
        if self._thread is None:
            self._thread = create_essential_thread(
                self._write_periodically, name="leasequeue-progress"
            )
            self._thread.start()
        self._reported_event.set()

    def close(self, seconds: float) -> None:
        """Store the last costs, and stop the thread. Unwritten progress goes with the outcomes."""
        self._close_event.set()
        self._reported_event.set()
        self._cost_reported_event.set()
        if self._thread is not None:
            self._thread.join(seconds)

    def _write_periodically(self) -> None:
        with share_connections(self._database):
            while self._reported_event.wait():
                self._reported_event.clear()
                if self._close_event.is_set():
                    break
                next_write_at = clock.now() + _WRITE_INTERVAL_SECONDS
                self._write_progress_reports()
                self._write_costs_until(next_write_at)
            deadline = clock.now() + _COST_FLUSH_SECONDS
            while (
                self._write_costs() and self._unsaved_costs and clock.now() < deadline
            ):
                time.sleep(_RETRY_PAUSE_SECONDS)

    def _write_costs_until(self, deadline: float) -> None:
        """Store costs as they are reported, until the deadline or close()."""
        while self._cost_reported_event.wait(max(deadline - clock.now(), 0)):
            self._cost_reported_event.clear()
            if self._close_event.is_set():
                return
            is_working = self._write_costs()
            if self._unsaved_costs:
                self._cost_reported_event.set()
                self._reported_event.set()
            pause = _COST_INTERVAL_SECONDS if is_working else _WRITE_INTERVAL_SECONDS
            if self._close_event.wait(pause) or clock.now() >= deadline:
                return

    def _write_costs(self) -> bool:
        """Try once to store the unsaved costs. Return False after an error."""
        costs = self._drop_saved_costs()
        try:
            for batch in split_into_batches(list(costs), _MAX_BATCH_SIZE):
                with self._statement_timeout:
                    jobs = Job.objects.using(self._database)
                    store_costs(jobs, {usage: costs[usage] for usage in batch})
        except Exception as error:
            self._handle_error("costs", error)
            return False
        self._drop_saved_costs()
        return True

    def _drop_saved_costs(self) -> dict[RateUsage, int]:
        """Forget the costs that need no write, and return a copy of the others."""
        with self._lock:
            self._unsaved_costs = {
                usage: cost
                for usage, cost in self._unsaved_costs.items()
                if cost != usage.cost
            }
            return self._unsaved_costs.copy()

    def _handle_error(self, subject: str, error: Exception) -> None:
        logger.debug("Could not store %s: %s", subject, error)
        connection = connections[self._database]
        if not db.is_transient(error, connection):
            connection.close()

    def _write_progress_reports(self) -> None:
        with self._lock:
            reports, self._latest_progress_by_run = self._latest_progress_by_run, {}
        longest = max(map(len, reports.values()), default=1)
        batch_size = min(_MAX_BATCH_CHARACTERS // longest or 1, _MAX_BATCH_SIZE)
        for _ in range(_TRIES_PER_INTERVAL):
            runs = [run for run in reports if not run.is_outcome_decided]
            reports = {
                skipped: reports[skipped]
                for batch in split_into_batches(runs, batch_size)
                for skipped in self._write_batch({run: reports[run] for run in batch})
            }
            if not reports or self._close_event.wait(_RETRY_PAUSE_SECONDS):
                return
        with self._lock:
            self._latest_progress_by_run = reports | self._latest_progress_by_run
        self._reported_event.set()

    def _write_batch(self, reports: dict[Run, str]) -> list[Run]:
        """Store these reports, and return the runs to try again."""
        texts = {run.job: text for run, text in reports.items()}
        try:
            with self._statement_timeout:
                jobs = Job.objects.using(self._database)
                is_stored = store_progress_reports(jobs, texts)
        except Exception as error:
            self._handle_error("progress", error)
            return []
        for run, text in reports.items():
            if is_stored.get(run.job):
                with self._lock:
                    if run.job.unsaved_progress is text:
                        run.job.unsaved_progress = None
            elif run.job not in is_stored and not run.is_outcome_decided:
                run.context.lose("the job no longer belongs to this worker")
        # The row is locked, or the lease has expired while the task has a long transaction
        # open, which renews the lease when it commits.
        return [run for run in reports if is_stored.get(run.job) is False]
