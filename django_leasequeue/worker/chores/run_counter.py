"""Store a child process's run statistics periodically, in a background thread."""

import threading
from collections import defaultdict

from django_leasequeue.monitoring.runs import run_counts
from django_leasequeue.monitoring.runs.run_stats import RunStats
from django_leasequeue.outcomes import OUTCOME_NAMES
from django_leasequeue.worker.connections.database_outage import DatabaseRetry
from django_leasequeue.worker.connections.shared_connections import share_connections
from django_leasequeue.worker.connections.statement_timeout import StatementTimeout
from django_leasequeue.worker.execution.runs import Run
from django_leasequeue.worker.threads import BackgroundThread

# Seconds between writes of the run statistics. This matches Prometheus' usual scrape interval.
_STATS_FLUSH_INTERVAL_SECONDS = 15.0


class RunCounter(BackgroundThread):
    """Counts this process's runs, and stores the counts every 15 seconds and at shutdown."""

    def __init__(self, database: str) -> None:
        super().__init__("leasequeue-counter")
        self._database = database
        self._statement_timeout = StatementTimeout(database)
        self._database_retry = DatabaseRetry("store run counts", database)
        self._lock = threading.Lock()
        self._stats_by_queue_and_task: run_counts.StatsByQueueAndTask = defaultdict(
            RunStats
        )
        self._unsent_report: run_counts.RunCountReport | None = None

    def record_runs(self, runs: list[Run]) -> None:
        """Add finished runs to the statistics, skipping jobs that never started."""
        with self._lock:
            for run in runs:
                job = run.job
                if job.run_seconds is not None:
                    # Count all unknown tasks under one name, so that arbitrary task
                    # names can't create unlimited metric labels.
                    name = job.task if run.task else run_counts.OVERFLOW_LABEL
                    outcome = OUTCOME_NAMES[type(run.stored_outcome)]
                    self._stats_by_queue_and_task[job.queue, name].record_run(
                        outcome, job.wait_seconds, job.run_seconds
                    )

    def run_until_stopped(self) -> None:
        is_last = False
        with share_connections(self._database):
            while not is_last:
                is_last = self._stop_event.wait(_STATS_FLUSH_INTERVAL_SECONDS)
                if self._stats_by_queue_and_task or self._unsent_report:
                    with self._database_retry, self._statement_timeout:
                        self.flush_stats()

    def flush_stats(self) -> None:
        """Store the counts collected since the last report. On error, the next call retries."""
        self._send_pending_report()
        with self._lock:
            counts, self._stats_by_queue_and_task = (
                self._stats_by_queue_and_task,
                defaultdict(RunStats),
            )
        if counts:
            self._unsent_report = run_counts.RunCountReport(self._database, counts)
            self._send_pending_report()

    def _send_pending_report(self) -> None:
        if self._unsent_report is not None:
            self._unsent_report.save()
            self._unsent_report = None
