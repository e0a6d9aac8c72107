"""`manage.py prunejobs`: delete finished jobs that are past their retention period."""

from argparse import ArgumentParser
from collections import Counter
from typing import Any

from django.core.management.base import CommandError

from django_leasequeue.management.arguments import (
    StrictOptionsCommand,
    add_database_argument,
    get_database_alias,
    validate_queue_name_argument,
)
from django_leasequeue.management.terminal import convert_database_errors
from django_leasequeue.models import Job
from django_leasequeue.monitoring.runs.run_counts import merge_worker_reports
from django_leasequeue.tasks.queue_selection import (
    find_unknown_queues,
    format_task_queues,
)
from django_leasequeue.worker.chores.pruner import delete_unused_rows
from django_leasequeue.worker.stopping import (
    StopState,
    create_stop_signal_handler,
    handle_stop_signals,
)


class Command(StrictOptionsCommand):
    """Delete finished jobs that are past their retention period.

    Workers also do this in the background. The command is safe to run while they are
    active.
    """

    help = (
        "Removes finished jobs that are past their RETENTION and prints how many. Workers do "
        "the same in the background. SIGTERM or Ctrl-C stops it safely between batches, with "
        "exit code 0."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "--dry-run",
            action="store_true",
            help="Count the jobs without removing them.",
        )
        parser.add_argument(
            "--queue",
            type=validate_queue_name_argument,
            help="Only the jobs of this queue.",
        )
        add_database_argument(parser)

    def handle(self, *args: Any, **arguments: Any) -> None:
        """Prune until no expired jobs remain or a stop signal arrives."""
        stop = StopState(lambda: None)
        jobs = Job.objects.using(get_database_alias(arguments))
        with (
            convert_database_errors(jobs),
            handle_stop_signals(create_stop_signal_handler(stop)),
        ):
            counts = jobs.prune(
                queue=arguments["queue"],
                dry_run=arguments["dry_run"],
                after_step=lambda: not stop.is_requested,
            )
            if not arguments["dry_run"] and not stop.is_requested:
                # Also add the statistics that individual workers have saved to the
                # overall totals. Workers normally do this periodically, but short-lived
                # ones exit before they get to it.
                merge_worker_reports(jobs.db)
                delete_unused_rows(jobs.db)
            queues = [arguments["queue"]] if arguments["queue"] and not counts else []
            if find_unknown_queues(queues, jobs):
                raise CommandError(
                    f"No task or job uses the queue {arguments['queue']!r}. Check the spelling. "
                    f"The tasks declare these queues: {format_task_queues()}."
                )
        if arguments["verbosity"] > 0:
            self.stdout.write(_format_summary(counts, arguments["dry_run"]))
            if stop.is_requested:
                self.stdout.write(f"Interrupted by {stop.reason}.")


def _format_summary(counts: Counter[str], dry_run: bool) -> str:
    total = counts.total()
    jobs = "1 job" if total == 1 else f"{total:,} jobs"
    summary = f"Would remove {jobs}" if dry_run else f"Removed {jobs}"
    parts = [f"{count:,} {status}" for status, count in sorted(counts.items())]
    return f"{summary}: {', '.join(parts)}." if parts else f"{summary}."
