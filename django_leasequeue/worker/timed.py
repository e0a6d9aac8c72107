"""The start of a timed worker, which `runjobs --for` and RunJobsView have in common."""

from dataclasses import replace

from django_leasequeue.jobs.timed_workers import record_start
from django_leasequeue.worker.connections.statement_timeout import (
    temporary_statement_timeout,
)
from django_leasequeue.worker.options import WorkerOptions


def record_timed_start(options: WorkerOptions) -> WorkerOptions:
    """Record the worker's start, and return its options with their `start_interval`.

    Database errors propagate, so that the cron service learns of an outage.
    """
    with temporary_statement_timeout(options.database):
        interval = record_start(options.database, options.selection)
    return replace(options, start_interval=interval)
