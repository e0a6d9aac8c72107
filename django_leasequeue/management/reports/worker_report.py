"""`manage.py jobs workers`: list the worker processes."""

from collections import Counter
from typing import Any

from django_leasequeue.jobs.thread_usage import format_thread_usage
from django_leasequeue.jobs.timed_workers import get_timed_workers
from django_leasequeue.management.job_selection import (
    CommandContext,
)
from django_leasequeue.monitoring import (
    WorkerFigures,
    workers,
)
from django_leasequeue.states import Status
from django_leasequeue.utils.time_formats import format_duration
from django_leasequeue.worker.reporting.log import plural

WORKERS_HELP = (
    "List worker processes with their queues, jobs, busy threads and last heartbeat."
)


def list_workers(context: CommandContext) -> str | None:
    """Print each worker's state, last heartbeat, queues, running jobs and busy threads."""
    all_workers = workers(context.database)
    running = context.jobs.filter(status=Status.RUNNING)
    running_counts = Counter(running.values_list("worker", flat=True))
    if context.wants_json:
        context.print_json(
            [
                {**worker.as_dict(), "running": running_counts[worker.name]}
                for worker in all_workers
            ]
        )
        return None
    timed_workers = get_timed_workers(context.database)
    for timed in timed_workers:
        excluded = (
            f" except {_format_name_list(timed.exclude)}" if timed.exclude else ""
        )
        context.stdout.write_text(
            f"{timed.describe()} Queues: {_format_name_list(timed.queues)}{excluded}"
        )
    if not all_workers:
        context.stdout.write_text(
            "No worker is running right now."
            if timed_workers
            else "There are no workers."
        )
        return None
    titles = (
        "worker",
        "state",
        "seen",
        "running",
        "busy threads",
        "queues",
        "excluded",
        "version",
        "up",
    )
    rows = [
        _build_worker_table_row(worker, running_counts[worker.name])
        for worker in all_workers
    ]
    if context.stdout.table_fits(titles, rows):
        context.stdout.write_table(titles, rows, ())
        return None
    for name, state, seen, count, busy, queues, excluded, version, up in rows:
        context.stdout.write_text(name)
        context.stdout.write_text(
            f"  {state}, seen {seen}, running {plural(count, 'job')}"
        )
        context.stdout.write_text(f"  busy threads {busy or '-'}")
        context.stdout.write_text(f"  queues {queues}; excluded {excluded or '-'}")
        context.stdout.write_text(f"  version {version or '-'}, up {up}")
    return None


def _build_worker_table_row(worker: WorkerFigures, running: int) -> tuple[Any, ...]:
    versions = worker.versions if isinstance(worker.versions, dict) else {}
    up = (worker.last_seen_at - worker.started_at).total_seconds()
    return (
        worker.name,
        worker.state,
        f"{format_duration(worker.unseen)} ago",
        running,
        format_thread_usage(worker.usage) if worker.is_live else None,
        _format_name_list(worker.queues),
        _format_name_list(worker.exclude) or None,
        versions.get("django_leasequeue") or None,
        format_duration(up),
    )


def _format_name_list(value: Any) -> str:
    return ", ".join(map(str, value)) if isinstance(value, list) else str(value)
