"""`manage.py prunejobs`: remove finished jobs that are to be kept no longer."""

from argparse import ArgumentParser
from collections import Counter
from typing import Any

from django.core.management.base import CommandError

from django_leasequeue.jobs.queues import tasks_own, unknown_queues
from django_leasequeue.management.arguments import (
    StrictCommand,
    a_queue,
    add_database,
    database_of,
)
from django_leasequeue.management.terminal import database_errors_told
from django_leasequeue.models import Job
from django_leasequeue.monitoring.run_counts import sum_reports
from django_leasequeue.tasks import registry
from django_leasequeue.worker.stopping import Stop, handled, stopper


class Command(StrictCommand):
    """Prune once, as workers do in the background. May be run by hand or by cron beside them."""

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
            "--queue", type=a_queue, help="Only the jobs of this queue."
        )
        add_database(parser)

    def handle(self, *args: Any, **arguments: Any) -> None:
        """Prune to the end, or until a signal comes."""
        # A task that can't be imported could keep its jobs longer: nothing is removed then.
        registry.autodiscover()
        stop = Stop(lambda: None)
        jobs = Job.objects.using(database_of(arguments))
        with database_errors_told(jobs), handled(stopper(stop)):
            counts = jobs.prune(
                queue=arguments["queue"],
                dry_run=arguments["dry_run"],
                after_step=lambda: not stop.asked,
            )
            if not arguments["dry_run"] and not stop.asked:
                # Workers that live for only some seconds never get to it.
                sum_reports(jobs.db)
            queues = [arguments["queue"]] if arguments["queue"] and not counts else []
            if unknown_queues(queues, jobs):
                raise CommandError(
                    f"No task or job uses the queue {arguments['queue']!r}. Check the spelling. "
                    f"The tasks declare these queues: {tasks_own()}."
                )
        if arguments["verbosity"] > 0:
            self.stdout.write(_sentence(counts, arguments["dry_run"]))
            if stop.asked:
                self.stdout.write(f"Interrupted by {stop.why}.")


def _sentence(counts: Counter[str], dry_run: bool) -> str:
    total = counts.total()
    jobs = "1 job" if total == 1 else f"{total:,} jobs"
    done = f"Would remove {jobs}" if dry_run else f"Removed {jobs}"
    parts = [f"{count:,} {status}" for status, count in sorted(counts.items())]
    return f"{done}: {', '.join(parts)}." if parts else f"{done}."
