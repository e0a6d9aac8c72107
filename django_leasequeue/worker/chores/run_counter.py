"""Store a child process's run statistics periodically, in a background thread."""

import threading
from collections import defaultdict

from django_leasequeue.monitoring.runs import run_counts
from django_leasequeue.monitoring.runs.run_stats import RunStats
from django_leasequeue.outcomes import OUTCOME_NAMES
from django_leasequeue.worker.chores.chore import BackgroundChore
from django_leasequeue.worker.run.runs import Run

# Seconds between writes of the run statistics. This matches Prometheus' usual scrape interval.
_STATS_FLUSH_INTERVAL_SECONDS = 15.0


class RunCounter(BackgroundChore):
    """Counts this process's runs, and stores the counts every 15 seconds and at shutdown."""

    def __init__(self, database: str) -> None:
        interval, action = _STATS_FLUSH_INTERVAL_SECONDS, "store run counts"
        super().__init__(
            self.flush_stats, interval, database, action, thread="leasequeue-counter"
        )
        self.is_needed = lambda: self._stats_by_queue_and_task or self._unsent_report
        self.run_in(interval)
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

    def _run_periodically(self) -> None:
        super()._run_periodically()
        if self.is_needed():
            self.run()

    def flush_stats(self) -> None:
        """Store the counts collected since the last report. On error, the next call retries."""
        self._send_pending_report()
        with self._lock:
            counts = self._stats_by_queue_and_task
            self._stats_by_queue_and_task = defaultdict(RunStats)
        if counts:
            self._unsent_report = run_counts.RunCountReport(self._database, counts)
            self._send_pending_report()

    def _send_pending_report(self) -> None:
        if self._unsent_report is not None:
            self._unsent_report.save()
            self._unsent_report = None
