"""`manage.py syncschedules`: store what the code declares now, as workers do at their start."""

from typing import Any

from django_leasequeue.management.arguments import (
    StrictCommand,
    add_database,
    database_of,
)
from django_leasequeue.management.terminal import Screen, database_errors_told
from django_leasequeue.models import Schedule
from django_leasequeue.schedules.declarations import declare
from django_leasequeue.tasks import registry


class Command(StrictCommand):
    """Store the schedules that the code declares. See docs/schedules.md."""

    help = (
        "Stores the schedules that tasks declare, as each worker does at startup. Use it in a "
        "deployment to create them before a worker runs."
    )

    def add_arguments(self, parser: Any) -> None:
        super().add_arguments(parser)
        add_database(parser)

    def handle(self, *args: Any, **arguments: Any) -> None:
        """Declare, and say what has changed."""
        registry.autodiscover()
        schedules = Schedule.objects.using(database_of(arguments))
        with database_errors_told(schedules):
            done = declare(schedules.db)
        said = [
            f"{word.capitalize()}: {', '.join(sorted(names))}."
            for word, names in done._asdict().items()
            if names and word not in ("clashing", "busy")
        ]
        Screen(self.stdout).text("\n".join(said) or "No changes detected.", lines=True)
        for name in sorted(done.clashing):
            self.stderr.write(
                f"The schedule {name} was created in the admin or by put(), so its declaration "
                "in the code is ignored."
            )
        for name in sorted(done.busy):
            self.stderr.write(
                f"Another process is changing the schedule {name}. Run this command again."
            )
