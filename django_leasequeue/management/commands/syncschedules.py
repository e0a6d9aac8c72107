"""`manage.py syncschedules`: save the schedules defined in code to the database.

Workers also do this at startup.
"""

from typing import Any

from django.core.management import CommandError

from django_leasequeue.management.arguments import (
    StrictOptionsCommand,
    add_database_argument,
    get_database_alias,
)
from django_leasequeue.management.terminal import (
    TerminalWriter,
    convert_database_errors,
)
from django_leasequeue.models import Schedule
from django_leasequeue.schedules.declarations import declare
from django_leasequeue.tasks import registry


class Command(StrictOptionsCommand):
    """Save the schedules defined in code to the database. See docs/reference/schedules.md."""

    help = (
        "Stores the schedules that tasks declare, as each worker does at startup. Use it in a "
        "deployment to create them before a worker runs."
    )

    def add_arguments(self, parser: Any) -> None:
        super().add_arguments(parser)
        add_database_argument(parser)

    def handle(self, *args: Any, **arguments: Any) -> None:
        """Create or update the schedules defined in code, and print what changed."""
        registry.autodiscover()
        schedules = Schedule.objects.using(get_database_alias(arguments))
        with convert_database_errors(schedules):
            result = declare(schedules.db)
        summary_lines = [
            f"{outcome.capitalize()}: {', '.join(sorted(names))}."
            for outcome, names in result._asdict().items()
            if names and outcome not in ("clashing", "busy")
        ]
        TerminalWriter(self.stdout).write_text(
            "\n".join(summary_lines) or "No changes detected.", lines=True
        )
        if result.clashing:
            raise CommandError(
                "These schedules were created in the admin or by put(), so their declarations "
                f"in the code are ignored: {', '.join(sorted(result.clashing))}. Remove them "
                "with `jobs schedules remove`, or declare other names."
            )
        if result.busy:
            raise CommandError(
                f"Another process is changing these schedules: {', '.join(sorted(result.busy))}. "
                "Run this command again."
            )
