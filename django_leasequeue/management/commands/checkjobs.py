"""`manage.py checkjobs`: whether the queue is well, by the exit code."""

import contextlib
import socket
from argparse import ArgumentParser
from typing import Any

from django.core.management.base import CommandError, no_translations
from django.db import Error

from django_leasequeue import db
from django_leasequeue.management.arguments import (
    StrictCommand,
    a_name,
    a_queue,
    a_span,
    add_database,
    database_of,
)
from django_leasequeue.management.job_selection import misspelt_queues
from django_leasequeue.management.terminal import Screen, as_json, told
from django_leasequeue.models import Job
from django_leasequeue.monitoring import Health, Limits, health
from django_leasequeue.tasks import registry
from django_leasequeue.worker.log import plural
from django_leasequeue.worker.statement_timeout import TimeLimit, lift_time_limit


class Command(StrictCommand):
    """Ask the database and judge by thresholds: for monitoring, and as a probe."""

    help = (
        "Checks the health of the queues. Exits with 0 if they are healthy, 1 if a threshold "
        "is exceeded, or 2 if the check could not run. Give durations in seconds or as 15m, "
        "2h, 7d."
    )
    # A probe, which also has to work when the project's code is broken.
    requires_system_checks = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        usual = Limits()
        parser.add_argument(
            "--max-age",
            type=_span_or_none,
            default=usual.max_age,
            metavar="SPAN",
            help="How long a job that nothing holds back may wait for a worker; 'none' skips "
            "this check. Default: 300.",
        )
        parser.add_argument(
            "--max-late",
            type=_span_or_none,
            default=usual.max_late,
            metavar="SPAN",
            help="How long a schedule may be overdue; 'none' or --queue skips this check. "
            "Default: 300.",
        )
        parser.add_argument(
            "--max-failures",
            type=int,
            metavar="N",
            help="How many jobs may have failed permanently within --window.",
        )
        parser.add_argument(
            "--window",
            type=a_span,
            default=usual.window,
            metavar="SPAN",
            help="How far back failures are counted. Default: 1h.",
        )
        parser.add_argument(
            "--max-silent",
            type=int,
            metavar="N",
            help="How many workers may have disappeared without a clean shutdown in the last "
            "day.",
        )
        parser.add_argument(
            "--queue",
            type=a_queue,
            action="append",
            default=[],
            metavar="NAME",
            help="Check only this queue; may be given several times.",
        )
        parser.add_argument(
            "--host",
            type=a_name,
            nargs="?",
            const=socket.gethostname(),
            metavar="NAME",
            help="Require a worker on the given host (default: this host) that was seen in the "
            "last minute. Use it as a liveness probe in the worker's container.",
        )
        parser.add_argument(
            "--no-worker-needed",
            action="store_true",
            help="Don't require a live worker for each queue with ready jobs.",
        )
        parser.add_argument("--json", action="store_true", help="Print JSON.")
        add_database(parser)

    # Only some parts of what it says are translated.
    @no_translations
    def handle(self, *args: Any, **arguments: Any) -> None:
        """Print what is wrong. Raise CommandError if anything is."""
        try:
            limits = Limits(
                max_age=arguments["max_age"],
                max_late=arguments["max_late"],
                max_failures=arguments["max_failures"],
                window=arguments["window"],
                max_silent=arguments["max_silent"],
                queues=arguments["queue"],
                host=arguments["host"],
                need_workers=not arguments["no_worker_needed"],
            )
        except (TypeError, ValueError) as error:
            raise CommandError(str(error), returncode=2) from None
        database = database_of(arguments)
        found = _asked(database, limits)
        screen = Screen(self.stdout)
        if arguments["json"]:
            answer = {**found.as_dict(), "figures": found.figures.as_dict()}
            screen.text(as_json(answer), lines=True)
        elif arguments["verbosity"] > 0:
            for problem in found.problems:
                screen.text(problem.sentence)
            for warning in found.warnings:
                screen.text(f"Warning: {warning.sentence}")
            if found.is_well and not found.warnings:
                screen.text("No problems found.")
        if arguments["verbosity"] > 0:
            self._warn(database, limits, found)
        if not found.is_well:
            number = plural(found.number, "problem")
            raise CommandError(f"{number} found.", returncode=1)

    def _warn(self, database: str, limits: Limits, found: Health) -> None:
        """Say which queues may be misspelt, as far as that can be told."""
        seen = {queue.name for queue in found.figures.queues}
        names = [name for name in limits.queues if name not in seen]
        if not names:
            return
        with contextlib.suppress(Exception):
            # Before the time limit: a project may take longer to import.
            registry.autodiscover()
            try:
                with TimeLimit(database):
                    warnings = misspelt_queues(names, Job.objects.using(database))
            finally:
                lift_time_limit(database)
            for text in warnings:
                self.stderr.write(self.style.WARNING(text))


def _asked(database: str, limits: Limits) -> Health:
    try:
        # A database that does not answer is the very thing to tell.
        jobs = Job.objects.using(database)
        with TimeLimit(database), db.saying_what_to_migrate(jobs):
            return health(database, limits)
    except Error as error:
        why = told(error)
        raise CommandError(
            f"The database {database!r} could not be queried: {why}", returncode=2
        ) from error
    finally:
        lift_time_limit(database)


def _span_or_none(text: str) -> float | None:
    return None if text == "none" else a_span(text)
