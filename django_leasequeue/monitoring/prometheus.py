"""Write the queue's figures in the text format of Prometheus. It needs the extra "prometheus".

All figures come from the database, so every web process gives the same answer.
"""

from collections.abc import Iterator
from itertools import accumulate

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from django_leasequeue import db
from django_leasequeue.monitoring import current, run_counts
from django_leasequeue.outcomes import NAMES

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
# The gauges of each queue, by the field of QueueFigures: name and help text.
_OF_QUEUE = {
    "ready": ("ready_jobs", "Jobs that are ready and waiting for a worker."),
    "waiting": ("waiting_jobs", "Pending jobs that are not blocked, due or not."),
    "blocked": ("blocked_jobs", "Jobs that are blocked by a limit or by other jobs."),
    "running": ("running_jobs", "Jobs that a worker has claimed."),
    "oldest_ready": (
        "oldest_ready_seconds",
        "Seconds that the oldest ready job has been waiting.",
    ),
    "workers": ("queue_workers", "Live worker processes that serve the queue."),
    "paused": ("queue_paused", "1 if the queue is paused."),
}


def exposition(using: str) -> bytes:
    """Return the answer to a scrape. Raises the database's errors."""
    registry = CollectorRegistry()
    registry.register(_QueueCollector(using))
    return generate_latest(registry)


class _QueueCollector(Collector):
    def __init__(self, using: str) -> None:
        self._using = using

    def collect(self) -> Iterator[Metric]:
        totals = run_counts.totals(self._using)
        workers, more = current.look_at_workers(self._using, current.MOST_WORKERS)
        live = [worker for worker in workers if worker.is_live]
        yield from _queues(self._using, live, {queue for queue, _ in totals})
        yield from _runs(totals)
        yield from _schedules(self._using)
        yield _gauge(
            "live_workers", "Worker processes seen in the last minute.", len(live)
        )
        silent = sum(worker.state == "silent" for worker in workers) + more
        yield _gauge(
            "silent_workers", "Worker processes that vanished in the last day.", silent
        )
        yield _gauge(
            "stalled_workers",
            "Worker processes that were stalled in the last ten minutes.",
            sum(worker.stalled_recently for worker in workers),
        )
        yield _gauge(
            "database_writable",
            "1 if the database is writable.",
            db.takes_writes(self._using),
        )


def _queues(
    using: str, live: list[current.WorkerFigures], known: set[str]
) -> Iterator[Metric]:
    """Yield the gauges of queues. Those in `known` get zeros while they are empty."""
    looked = current.queues(using, live)
    values = {queue.name: queue.as_dict() for queue in looked.queues}
    # If some queues were left out, a missing one need not be empty.
    if not looked.more:
        for queue in known - {run_counts.OTHER} - values.keys():
            values[queue] = {"workers": current.count_workers(live, queue)}
    for field, (name, text) in _OF_QUEUE.items():
        family = GaugeMetricFamily(f"leasequeue_{name}", text, labels=["queue"])
        for queue in sorted(values):
            family.add_metric([queue], values[queue].get(field) or 0)
        yield family
    yield _gauge(
        "omitted_queues",
        "Queues that have jobs but are omitted from the per-queue gauges.",
        looked.more,
    )
    capped = sum(bool(queue.more) for queue in looked.queues)
    yield _gauge(
        "capped_queues", "Queues that may have more jobs than were counted.", capped
    )


def _runs(totals: run_counts.Counts) -> Iterator[Metric]:
    labels = ["queue", "task"]
    bounds = [*(str(float(bound)) for bound in run_counts.BOUNDS), "+Inf"]
    outcomes = CounterMetricFamily(
        "leasequeue_runs", "Finished runs.", labels=[*labels, "outcome"]
    )
    wait = HistogramMetricFamily(
        "leasequeue_wait_seconds", "How long jobs waited for a worker.", labels=labels
    )
    run = HistogramMetricFamily(
        "leasequeue_run_seconds", "Duration of runs.", labels=labels
    )
    for pair, stats in sorted(totals.items()):
        # Zeros too, or increase() would miss a task's first failure.
        for name in NAMES.values():
            outcomes.add_metric([*pair, name], stats.outcomes[name])
        for family, histogram in ((wait, stats.wait), (run, stats.run)):
            buckets = list(zip(bounds, accumulate(histogram.counts), strict=True))
            family.add_metric(pair, buckets, histogram.sum)
    yield from (outcomes, wait, run)


def _schedules(using: str) -> Iterator[Metric]:
    # No label for the name: a project may have a schedule for each customer.
    found, _ = current.schedules(using)
    late = sum(one.late > current.LATE for one in found)
    broken = sum(one.state == "broken" for one in found)
    yield _gauge(
        "late_schedules", "Schedules that are more than a minute overdue.", late
    )
    yield _gauge("broken_schedules", "Schedules that can't create jobs.", broken)


def _gauge(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(f"leasequeue_{name}", text, value)
