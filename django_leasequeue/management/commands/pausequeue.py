"""`manage.py pausequeue NAME`: stop workers from starting the jobs of a queue.

This module also defines QueueCommand, the base class of `pausequeue` and `resumequeue`.
"""

import shlex
from argparse import ArgumentParser
from datetime import datetime
from typing import Any

from django.core.management.base import CommandError

from django_leasequeue import db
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
from django_leasequeue.parsing import (
    get_non_duration_meaning,
    is_duration,
    parse_duration,
    parse_time,
)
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


def _parse_until(text: str) -> datetime | float:
    """Parse a time, or a duration from now."""
    if meaning := get_non_duration_meaning(text, may_be_time=True):
        raise ValueError(
            f"{text!r} could be {meaning} or a number of seconds. For a time, write "
            f"2049-07-01T08:00; for seconds, write {text}s."
        )
    if is_duration(text):
        return parse_duration(text)
    try:
        return parse_time(text)
    except ValueError as error:
        raise ValueError(f"{error} For a duration, write 15m or 2h.") from None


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
        parser.add_argument(
            "--until",
            metavar="TIME",
            help="Resume the queue at this time (2049-07-01T08:00) or after this duration (15m). "
            "An existing pause is never shortened.",
        )

    def pause_or_resume_queue(
        self, queues: Any, name: str, by: str, arguments: dict[str, Any]
    ) -> str:
        until = arguments["until"]
        try:
            until = _parse_until(until) if isinstance(until, str) else until
        except ValueError as error:
            raise CommandError(f"--until: {error}", returncode=2) from None
        changed = queues.pause(name, until=until, by=by, reason=arguments["reason"])
        if changed and until is None:
            return (
                f"Paused queue {name!r}. None of its jobs will start until you run 'manage.py "
                f"resumequeue {shlex.quote(name)}'."
            )
        row = queues.filter(name=name).paused().first()
        if row is None and until is not None:
            raise CommandError(
                f"Queue {name!r} is not paused, because --until has passed. "
                f"It is now {format_local_time(db.database_now(queues.db))}."
            )
        if row is None:
            return (
                f"Queue {name!r} was paused, but has just been resumed by someone else."
            )
        end = f" until {format_local_time(row.resumes_at)}" if row.resumes_at else ""
        if changed:
            return f"Paused queue {name!r}{end}."
        since = format_local_time(row.paused_at)
        by = f" by {row.paused_by}" if row.paused_by else ""
        reason_suffix = f": {row.reason}" if row.reason else "."
        return f"Queue {name!r} has already been paused since {since}{end}{by}{reason_suffix}"
