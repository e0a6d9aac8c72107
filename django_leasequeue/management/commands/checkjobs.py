"""`manage.py checkjobs`: report the health of the queues through the exit code."""

import contextlib
import socket
from argparse import ArgumentParser
from typing import Any

from django.core.management.base import CommandError, no_translations
from django.db import Error

from django_leasequeue import db
from django_leasequeue.db import routing
from django_leasequeue.management.arguments import (
    StrictOptionsCommand,
    add_database_argument,
    get_database_alias,
    parse_duration_argument,
    validate_nonempty_argument,
    validate_queue_name_argument,
)
from django_leasequeue.management.terminal import TerminalWriter, format_error, to_json
from django_leasequeue.models import Job
from django_leasequeue.monitoring import Health, Limits, health
from django_leasequeue.monitoring.routed_health import add_routed_queues
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.queue_selection import get_unknown_queue_warnings
from django_leasequeue.worker.connections.statement_timeout import (
    temporary_statement_timeout,
)
from django_leasequeue.worker.reporting.log import plural


class Command(StrictOptionsCommand):
    """Check queue statistics against thresholds, for monitoring and liveness probes."""

    help = (
        "Checks the health of the queues. Exits with 0 if they are healthy, 1 if a threshold "
        "is exceeded, or 2 if the check could not run. Give durations in seconds or as 15m, "
        "2h, 7d."
    )
    # Skip the system checks, since a probe must work even when the project's code is broken.
    requires_system_checks = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        defaults = Limits()
        parser.add_argument(
            "--max-age",
            type=_parse_optional_duration_argument,
            default=defaults.max_age,
            metavar="SPAN",
            help="How long a job that nothing holds back may wait for a worker; 'none' skips "
            "this check. Default: 300.",
        )
        parser.add_argument(
            "--max-late",
            type=_parse_optional_duration_argument,
            default=defaults.max_late,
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
            type=parse_duration_argument,
            default=defaults.window,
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
            type=validate_queue_name_argument,
            action="append",
            default=[],
            metavar="NAME",
            help="Check only this queue; may be given several times.",
        )
        parser.add_argument(
            "--host",
            type=validate_nonempty_argument,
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
        add_database_argument(parser)

    # Disable translation. Only part of the output is translated, so it would mix languages.
    @no_translations
    def handle(self, *args: Any, **arguments: Any) -> None:
        """Print the problems and warnings. Raise CommandError if there are any problems."""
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
        database = get_database_alias(arguments)
        report = _fetch_health_report(database, limits)
        if not arguments["database"]:
            report = add_routed_queues(report, limits, _fetch_health_report)
        stdout = TerminalWriter(self.stdout)
        if arguments["json"]:
            document = {**report.as_dict(), "figures": report.figures.as_dict()}
            stdout.write_text(to_json(document), lines=True)
        elif arguments["verbosity"] > 0:
            for problem in report.problems:
                stdout.write_text(problem.sentence)
            for warning in report.warnings:
                stdout.write_text(f"Warning: {warning.sentence}")
            if report.is_well and not report.warnings:
                stdout.write_text("No problems found.")
        if arguments["verbosity"] > 0:
            names = [
                name
                for name in limits.queues
                if arguments["database"]
                or not routing.get_other_database(name, database)
            ]
            self._warn_about_unknown_queues(database, names, report)
        if not report.is_well:
            number = plural(report.number, "problem")
            raise CommandError(f"{number} found.", returncode=1)

    def _warn_about_unknown_queues(
        self, database: str, names: list[str], report: Health
    ) -> None:
        """Warn about --queue names that may be misspelt. Any error in this check is ignored."""
        seen = {queue.name for queue in report.figures.queues}
        names = [name for name in names if name not in seen]
        if not names:
            return
        with contextlib.suppress(Exception):
            # Import the tasks before starting the database timeout, so that slow
            # imports don't count against it.
            registry.autodiscover()
            with temporary_statement_timeout(database):
                warnings = get_unknown_queue_warnings(
                    names, Job.objects.using(database)
                )
            for text in warnings:
                self.stderr.write(self.style.WARNING(text))


def _fetch_health_report(database: str, limits: Limits) -> Health:
    try:
        # Use a timeout, since an unresponsive database is exactly what this command must report.
        jobs = Job.objects.using(database)
        with temporary_statement_timeout(database), db.add_migration_hint(jobs):
            return health(database, limits, session_details=True)
    except Error as error:
        message = format_error(error)
        raise CommandError(
            f"The database {database!r} could not be queried: {message}", returncode=2
        ) from error


def _parse_optional_duration_argument(text: str) -> float | None:
    return None if text == "none" else parse_duration_argument(text)
