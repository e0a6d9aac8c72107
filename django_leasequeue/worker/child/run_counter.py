"""Store a child process's run statistics periodically, in a background thread."""

import threading
from collections import defaultdict

from django.db import connections

from django_leasequeue.monitoring import run_counts
from django_leasequeue.outcomes import NAMES
from django_leasequeue.worker.child.runs import Run
from django_leasequeue.worker.database import DatabaseRetry
from django_leasequeue.worker.statement_timeout import TimeLimit
from django_leasequeue.worker.threads import BackgroundThread

# Seconds between two reports: Prometheus' usual scrape interval.
_REPORT_EVERY = 15.0


class RunCounter(BackgroundThread):
    """Counts the runs of this process, and stores a report every 15 s and at its end."""

    def __init__(self, database: str) -> None:
        super().__init__("leasequeue-counter")
        self._database = database
        self._bounded = TimeLimit(database)
        self._outage = DatabaseRetry("store run counts", database)
        self._lock = threading.Lock()
        self._counts: run_counts.Counts = defaultdict(run_counts.RunStats)
        self._unsent: run_counts.Report | None = None

    def count(self, ended: list[Run]) -> None:
        """Count runs whose outcomes are stored or refused, but no job that did not start."""
        with self._lock:
            for run in ended:
                job = run.job
                if job.seconds is not None:
                    # A row can name any task, and must not use up the labels.
                    name = job.task if run.task else run_counts.OTHER
                    outcome = NAMES[type(run.stored)]
                    self._counts[job.queue, name].add(outcome, job.waited, job.seconds)

    def work(self) -> None:
        is_last = False
        while not is_last:
            is_last = self._stop.wait(_REPORT_EVERY)
            if self._counts or self._unsent:
                with self._outage, self._bounded:
                    self.report()
                connections.close_all()

    def report(self) -> None:
        """Store what was counted since the last report. After an error the next call does."""
        self._send()
        with self._lock:
            counts, self._counts = self._counts, defaultdict(run_counts.RunStats)
        if counts:
            self._unsent = run_counts.Report(self._database, counts)
            self._send()

    def _send(self) -> None:
        if self._unsent is not None:
            self._unsent.send()
            self._unsent = None
