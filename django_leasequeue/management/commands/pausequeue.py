"""`manage.py pausequeue NAME`: let no job of a queue start.

QueueCommand is what it has in common with `resumequeue`.
"""

import shlex
from argparse import ArgumentParser
from typing import Any

from django.core.management.base import CommandError

from django_leasequeue.management.arguments import (
    StrictCommand,
    add_database,
    database_of,
)
from django_leasequeue.management.job_selection import misspelt_queues
from django_leasequeue.management.terminal import (
    Screen,
    database_errors_told,
    system_user,
)
from django_leasequeue.models import Job, Queue
from django_leasequeue.time_formats import local_time


class QueueCommand(StrictCommand):
    """A command that changes one queue, in the name of the user who calls it."""

    # It has to work also, and above all, when the project's code is broken.
    requires_system_checks = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument("name", help="The queue's exact name.")
        parser.add_argument(
            "--by",
            help="The name to record for this change. Default: the operating system user.",
        )
        add_database(parser)

    def handle(self, *args: Any, **arguments: Any) -> None:
        """Do it and say what came of it. Raise CommandError for what can't be a name."""
        queues = Queue.objects.using(database_of(arguments))
        name = arguments["name"]
        by = system_user() if arguments["by"] is None else arguments["by"]
        try:
            with database_errors_told(queues):
                said = self.act(queues, name, by, arguments)
        except ValueError as error:
            raise CommandError(str(error)) from error
        if arguments["verbosity"] > 0:
            Screen(self.stdout).text(said, lines=True)
            for text in misspelt_queues([name], Job.objects.using(queues.db)):
                self.stderr.write(self.style.WARNING(text))

    def act(self, queues: Any, name: str, by: str, arguments: dict[str, Any]) -> str:
        """Do it; return a sentence about it."""
        raise NotImplementedError


class Command(QueueCommand):
    """Pause a queue at all workers of the database."""

    help = (
        "Pauses a queue: no worker starts its jobs until it is resumed. Running jobs continue, "
        "and new jobs wait. Exits with 0 if the queue is now paused (or already was), "
        "otherwise with 1."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "--reason",
            default="",
            help="The reason for the pause, shown to other users.",
        )

    def act(self, queues: Any, name: str, by: str, arguments: dict[str, Any]) -> str:
        if queues.pause(name, by=by, reason=arguments["reason"]):
            return (
                f"Paused queue {name!r}. None of its jobs will start until you run 'manage.py "
                f"resumequeue {shlex.quote(name)}'."
            )
        row = queues.filter(name=name).paused().first()
        if row is None:
            return (
                f"Queue {name!r} was paused, but has just been resumed by someone else."
            )
        since = local_time(row.paused_at)
        by = f" by {row.paused_by}" if row.paused_by else ""
        why = f": {row.reason}" if row.reason else "."
        return f"Queue {name!r} has already been paused since {since}{by}{why}"
