"""Export metrics in the Prometheus text format. Requires the "prometheus" extra.

All values come from the database, so web processes with the same code return the same metrics.
"""

from collections.abc import Iterator
from contextlib import suppress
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
from django_leasequeue.db import routing
from django_leasequeue.jobs.thread_usage import sum_thread_usage
from django_leasequeue.monitoring import current
from django_leasequeue.monitoring.limit_usage import read_limits
from django_leasequeue.monitoring.problems import old_snapshots
from django_leasequeue.monitoring.runs import run_counts
from django_leasequeue.monitoring.runs.run_stats import BUCKET_BOUNDS, RunStats
from django_leasequeue.outcomes import OUTCOME_NAMES
from django_leasequeue.tasks import registry as task_registry

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
# Maps each QueueFigures field to the name and help text of its per-queue gauge.
_QUEUE_GAUGES = {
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
# Maps each ThreadUsage field, which also names its gauge, to the help text.
_USAGE_GAUGES = {
    "threads": "Job threads of the live workers.",
    "busy_threads": "Job threads that are running a job.",
    "async_tasks": "Async jobs that the live workers can run at once.",
    "busy_async_tasks": "Async jobs that are running.",
}
# A project may have a key per customer or per job. So a limit gets its own series only if it
# is paused, is overridden or has a backlog, and only the first few of those do.
MAX_LABELLED_LIMITS, MIN_LABELLED_BACKLOG = 20, 100
# Maps each LimitUsage attribute to the name and help text of its per-limit gauge.
_LIMIT_GAUGES = {
    "limit": ("limit_value", "The limit in force."),
    "usage": ("limit_usage", "Running jobs, or the cost in a rate's window."),
    "waiting": ("limit_waiting_jobs", "Blocked jobs that have the limit."),
}


def render_metrics(using: str) -> bytes:
    """Return the response body for a Prometheus scrape. Database errors propagate."""
    registry = CollectorRegistry()
    registry.register(_QueueCollector(using))
    return generate_latest(registry)


class _QueueCollector(Collector):
    def __init__(self, using: str) -> None:
        self._database_alias = using

    def collect(self) -> Iterator[Metric]:
        totals = run_counts.read_total_run_stats(self._database_alias)
        workers, omitted_count = current.read_workers(
            self._database_alias, current.MAX_WORKERS
        )
        live_workers = [worker for worker in workers if worker.is_live]
        yield from _collect_queue_metrics(
            self._database_alias, live_workers, {queue for queue, _ in totals}
        )
        yield from _collect_run_metrics(_add_idle_tasks(totals, self._database_alias))
        yield from _collect_schedule_metrics(self._database_alias)
        yield from _collect_limit_metrics(self._database_alias)
        yield _build_gauge(
            "live_workers",
            "Worker processes seen in the last minute.",
            len(live_workers),
        )
        yield from _collect_usage_metrics(live_workers)
        silent = sum(worker.state == "silent" for worker in workers) + omitted_count
        yield _build_gauge(
            "silent_workers", "Worker processes that vanished in the last day.", silent
        )
        yield _build_gauge(
            "stalled_workers",
            "Worker processes that were stalled in the last ten minutes.",
            sum(worker.stalled_recently for worker in workers),
        )
        yield _build_gauge(
            "database_writable",
            "1 if the database is writable.",
            db.accepts_writes(self._database_alias),
        )
        yield _build_gauge(
            "old_snapshot",
            "1 if a long transaction slows the queue down.",
            old_snapshots.find_old_snapshot(self._database_alias) is not None,
        )


def _collect_queue_metrics(
    using: str, live_workers: list[current.WorkerFigures], known_queues: set[str]
) -> Iterator[Metric]:
    """Yield the per-queue gauges, with zeros for the `known_queues` that have no jobs."""
    snapshot = current.read_queues(using, live_workers)
    values = {queue.name: queue.as_dict() for queue in snapshot.queues}
    # Only add zeros if the snapshot lists all queues. Otherwise a missing queue may
    # still have jobs.
    if not snapshot.omitted_count:
        for queue in known_queues - {run_counts.OVERFLOW_LABEL} - values.keys():
            values[queue] = {
                "workers": current.count_workers_for_queue(live_workers, queue),
                "paused": db.GLOBAL_PAUSE in values,
            }
    for field, (name, help_text) in _QUEUE_GAUGES.items():
        family = GaugeMetricFamily(f"leasequeue_{name}", help_text, labels=["queue"])
        for queue in sorted(values):
            if queue != db.GLOBAL_PAUSE or field == "paused":
                family.add_metric([queue], values[queue].get(field) or 0)
        yield family
    yield _build_gauge(
        "omitted_queues",
        "Queues that have jobs but are omitted from the per-queue gauges.",
        snapshot.omitted_count,
    )
    capped = sum(bool(queue.more) for queue in snapshot.queues)
    yield _build_gauge(
        "capped_queues", "Queues that may have more jobs than were counted.", capped
    )


def _collect_usage_metrics(
    live_workers: list[current.WorkerFigures],
) -> Iterator[Metric]:
    usage = sum_thread_usage(worker.usage for worker in live_workers)
    for name, help_text in _USAGE_GAUGES.items():
        if usage is None and live_workers:
            # No worker has reported its usage yet. A gauge without a sample means unknown.
            yield GaugeMetricFamily(f"leasequeue_{name}", help_text)
        else:
            yield _build_gauge(name, help_text, getattr(usage, name, 0))


def _add_idle_tasks(
    totals: run_counts.StatsByQueueAndTask, using: str
) -> run_counts.StatsByQueueAndTask:
    """Add zeros for the tasks that haven't run, since rate() misses a series' first value."""
    with suppress(Exception):  # The system checks report a module that fails to import.
        task_registry.autodiscover()
    idle = {
        (queue, task.name)
        for task in map(task_registry.get, task_registry.get_task_names())
        for queue in (task.queue, *(rule.queue for rule in task.schedule))
        if queue and not routing.get_other_database(queue, using)
    } - totals.keys()
    room = max(0, run_counts.MAX_QUEUE_TASK_PAIRS - len(totals))
    return dict.fromkeys(sorted(idle)[:room], RunStats()) | totals


def _collect_run_metrics(totals: run_counts.StatsByQueueAndTask) -> Iterator[Metric]:
    labels = ["queue", "task"]
    bounds = [*(str(float(bound)) for bound in BUCKET_BOUNDS), "+Inf"]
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
        # Export zero counts too, or PromQL's increase() would miss a task's first failure.
        for name in OUTCOME_NAMES.values():
            outcomes.add_metric([*pair, name], stats.outcome_counts[name])
        for family, histogram in ((wait, stats.wait_times), (run, stats.run_times)):
            buckets = list(
                zip(bounds, accumulate(histogram.bucket_counts), strict=True)
            )
            family.add_metric(pair, buckets, histogram.total_seconds)
    yield from (outcomes, wait, run)


def _collect_schedule_metrics(using: str) -> Iterator[Metric]:
    # There is no label for the schedule's name, because a project may have one schedule
    # per customer.
    schedules, _ = current.read_schedules(using)
    late = sum(
        schedule.late > current.SCHEDULE_LATE_AFTER_SECONDS for schedule in schedules
    )
    broken = sum(schedule.state == "broken" for schedule in schedules)
    yield _build_gauge(
        "late_schedules", "Schedules that are more than a minute overdue.", late
    )
    yield _build_gauge("broken_schedules", "Schedules that can't create jobs.", broken)


def _collect_limit_metrics(using: str) -> Iterator[Metric]:
    report = read_limits(using, MAX_LABELLED_LIMITS, min_waiting=MIN_LABELLED_BACKLOG)
    for attribute, (name, help_text) in _LIMIT_GAUGES.items():
        family = GaugeMetricFamily(
            f"leasequeue_{name}", help_text, labels=["key", "per"]
        )
        for usage in report.limits:
            if (value := getattr(usage, attribute)) is not None:
                per = str(usage.per or 0).removesuffix(".0")
                family.add_metric([usage.key, per], value)
        yield family
    yield _build_gauge(
        "omitted_limits",
        "Limits that are omitted from the per-limit gauges.",
        report.omitted_count,
    )
    yield _build_gauge("paused_keys", "Paused keys and tasks.", report.paused_count)
    yield _build_gauge(
        "overridden_limits", "Limits with an override.", report.overridden_count
    )


def _build_gauge(name: str, help_text: str, value: float) -> Metric:
    return GaugeMetricFamily(f"leasequeue_{name}", help_text, value)
