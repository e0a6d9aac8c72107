"""Store the progress of running tasks from a separate thread.

The thread doesn't use the task's connection, so progress is visible before an atomic
task commits, and a coroutine never waits for the database.
"""

import threading

from django.db import connections

from django_leasequeue import clock, db
from django_leasequeue.jobs.rows.batching import split_into_batches
from django_leasequeue.models import Job
from django_leasequeue.steps.records import store_progress_reports
from django_leasequeue.worker.connections.shared_connections import share_connections
from django_leasequeue.worker.connections.statement_timeout import StatementTimeout
from django_leasequeue.worker.execution.runs import Run
from django_leasequeue.worker.reporting.log import logger
from django_leasequeue.worker.threads import create_essential_thread

# Minimum interval between two batches of progress writes.
_WRITE_INTERVAL_SECONDS = 1.0
_MAX_BATCH_SIZE = 100
# After escaping, this stays within MariaDB's default max_allowed_packet of 16 MiB.
_MAX_BATCH_CHARACTERS = 4 * 2**20
# A task with quick steps locks its job's row most of the time, so one try would often miss.
_TRIES_PER_INTERVAL, _RETRY_PAUSE_SECONDS = 5, 0.02


class ProgressWriter:
    """Stores the latest progress report of each run on `database`, at most once a second.

    Intermediate reports are skipped. A failed write is only logged, since another
    report will follow. If the last report is still unwritten when the run ends, it is
    stored with the outcome. The thread starts with the first report.
    """

    def __init__(self, database: str) -> None:
        self._database, self._statement_timeout = database, StatementTimeout(database)
        self._lock = threading.Lock()
        self._latest_progress_by_run: dict[Run, str] = {}
        self._progress_reported_event = threading.Event()
        self._close_event = threading.Event()
        self._thread: threading.Thread | None = None

    def put(self, run: Run, text: str) -> None:
        """Queue a run's progress report, a JSON string, for storing. Never blocks."""
        with self._lock:
            self._latest_progress_by_run[run] = run.job.unsaved_progress = text
            if self._thread is None:
                self._thread = create_essential_thread(
                    self._write_periodically, name="leasequeue-progress"
                )
                self._thread.start()
        self._progress_reported_event.set()

    def close(self, seconds: float) -> None:
        """Stop the thread. Reports that are still unwritten are stored with the outcomes."""
        self._close_event.set()
        self._progress_reported_event.set()
        if self._thread is not None:
            self._thread.join(seconds)

    def _write_periodically(self) -> None:
        with share_connections(self._database):
            while True:
                self._progress_reported_event.wait()
                if self._close_event.is_set():
                    return
                self._progress_reported_event.clear()
                written_at = clock.now()
                self._write_progress_reports()
                self._close_event.wait(
                    max(written_at + _WRITE_INTERVAL_SECONDS - clock.now(), 0)
                )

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
        self._progress_reported_event.set()

    def _write_batch(self, reports: dict[Run, str]) -> list[Run]:
        """Store these reports, and return the runs to try again."""
        texts = {run.job: text for run, text in reports.items()}
        try:
            with self._statement_timeout:
                jobs = Job.objects.using(self._database)
                is_stored = store_progress_reports(jobs, texts)
        except Exception as error:
            logger.debug("Could not store progress: %s", error)
            connection = connections[self._database]
            if not db.is_transient(error, connection):
                connection.close()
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
