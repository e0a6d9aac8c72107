"""Measures how pruning many rows affects concurrent dispatches and running workers."""

import json
import statistics
import threading
import time
from datetime import UTC, datetime, timedelta
from typing import Any

from django.db import connection

from benchmarks.rows import insert_jobs
from benchmarks.speed import state
from benchmarks.speed.workers import run_workers
from benchmarks.tasks import noop
from django_leasequeue.models import Job
from django_leasequeue.states import Status

# Seconds between two dispatches, and the minimum number of dispatches before pruning starts.
DISPATCH_INTERVAL_SECONDS = 0.01
WARM_UP_DISPATCHES = 100


def measure_prune_under_load(
    db_settings: dict[str, Any], size: int, command: list[str]
) -> tuple[float, dict[str, float]]:
    """Return the rows pruned per second, and the dispatch and pick-up latencies in milliseconds."""
    state.empty_tables()
    past = datetime.now(UTC) - timedelta(days=9)
    times = dict.fromkeys(("started_at", "last_attempted_at", "finished_at"), past)
    insert_jobs(size, first=size, status=Status.SUCCEEDED, attempts=1, **times)
    state.analyze(state.JOB_TABLE)
    # Disable retention, or the worker would prune some of the rows itself.
    no_retention_env = {"BENCHMARK_SETTINGS": json.dumps({"RETENTION": None})}
    with run_workers(command, db_settings, extra_env=no_retention_env) as running:
        records = running.records
        records.release_workers()
        dispatcher = DispatcherThread()
        dispatcher.start()
        # Wait until the worker has caught up with the jobs dispatched during its startup.
        running.wait_for(lambda: 0 < len(dispatcher.sent) - 2 <= records.count)
        first = len(dispatcher.sent)
        running.wait_for(lambda: records.count >= first + WARM_UP_DISPATCHES)
        before = len(dispatcher.sent)
        started = time.perf_counter()
        removed = Job.objects.prune().total()
        rate = removed / (time.perf_counter() - started)
        dispatcher.stop()
        running.wait_for(lambda: records.count == len(dispatcher.sent))
        begun = dict(records.all())
    assert removed == size, removed
    during_prune = dispatcher.sent[before:]
    figures = {}
    for name, sent in (("alone", dispatcher.sent[first:before]), ("", during_prune)):
        took = [(returned - called) / 1e6 for _, called, returned in sent]
        waits = [(begun[number] - returned) / 1e6 for number, _, returned in sent]
        for operation, values in (("dispatch", took), ("pick-up", waits)):
            label = f"{operation} {name}".strip()
            figures[f"ms {label}"] = statistics.median(values)
            figures[f"ms longest {label}"] = max(values)
    return rate, figures


class DispatcherThread(threading.Thread):
    """A thread that dispatches at a steady rate.

    `sent` holds (job number, call time, return time) for each dispatch.
    """

    def __init__(self) -> None:
        super().__init__()
        self.sent: list[tuple[int, int, int]] = []
        self._stopped = threading.Event()

    def run(self) -> None:
        while not self._stopped.wait(DISPATCH_INTERVAL_SECONDS):
            called = time.monotonic_ns()
            noop.dispatch(len(self.sent))
            self.sent.append((len(self.sent), called, time.monotonic_ns()))
        connection.close()

    def stop(self) -> None:
        """Stop dispatching and wait for the thread to exit."""
        self._stopped.set()
        self.join()
