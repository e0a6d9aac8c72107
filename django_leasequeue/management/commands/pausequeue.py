"""`manage.py pausequeue NAME`: stop workers from starting the jobs of a queue.

This module also defines QueueCommand, the base class of `pausequeue` and `resumequeue`.
"""

import shlex
from argparse import ArgumentParser
from typing import Any

from django.core.management.base import CommandError

from django_leasequeue.management.arguments import (
    StrictOptionsCommand,
    add_database_argument,
    get_database_alias,
)
from django_leasequeue.management.job_selection import get_unknown_queue_warnings
from django_leasequeue.management.terminal import (
    TerminalWriter,
    convert_database_errors,
    get_system_username,
)
from django_leasequeue.models import Job, Queue
from django_leasequeue.time_formats import format_local_time


class QueueCommand(StrictOptionsCommand):
    """Base class for commands that change one queue and record who changed it."""

    # Skip the system checks: this command is needed most when the project's code is broken.
    requires_system_checks = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument("name", help="The queue's exact name.")
        parser.add_argument(
            "--by",
            help="The name to record for this change. Default: the operating system user.",
        )
        add_database_argument(parser)

    def handle(self, *args: Any, **arguments: Any) -> None:
        """Change the queue and print the result. Raise CommandError if the name is invalid."""
        name = arguments["name"]
        queues = Queue.objects.using(get_database_alias(arguments, [name]))
        by = get_system_username() if arguments["by"] is None else arguments["by"]
        try:
            with convert_database_errors(queues):
                message = self.pause_or_resume_queue(queues, name, by, arguments)
        except ValueError as error:
            raise CommandError(str(error)) from error
        if arguments["verbosity"] > 0:
            TerminalWriter(self.stdout).write_text(message, lines=True)
            for text in get_unknown_queue_warnings(
                [name], Job.objects.using(queues.db)
            ):
                self.stderr.write(self.style.WARNING(text))

    def pause_or_resume_queue(
        self, queues: Any, name: str, by: str, arguments: dict[str, Any]
    ) -> str:
        """Pause or resume the queue, and return a message that describes the result."""
        raise NotImplementedError


class Command(QueueCommand):
    """Pause a queue for all workers that use the database."""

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

    def pause_or_resume_queue(
        self, queues: Any, name: str, by: str, arguments: dict[str, Any]
    ) -> str:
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
        since = format_local_time(row.paused_at)
        by = f" by {row.paused_by}" if row.paused_by else ""
        reason_suffix = f": {row.reason}" if row.reason else "."
        return (
            f"Queue {name!r} has already been paused since {since}{by}{reason_suffix}"
        )
