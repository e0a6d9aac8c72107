"""`manage.py importcelerybeat`: turn django-celery-beat's rows into schedules."""

from importlib import import_module
from io import StringIO
from typing import Any

from celery import Celery
from django.apps import apps
from django.core.management import BaseCommand, CommandError, call_command
from django.db import Error as DatabaseError
from django.db import connections, router, transaction

from django_leasequeue.contrib.celery import beat, conf
from django_leasequeue.contrib.celery.beat import rows
from django_leasequeue.contrib.celery.registration import TASK_MODULE
from django_leasequeue.extensions import get_setting
from django_leasequeue.models import Schedule


class Command(BaseCommand):
    """Import the periodic tasks of django-celery-beat. See docs/reference/commands.md."""

    help = (
        "Creates or updates a schedule for each periodic task of django-celery-beat. Stop "
        "beat first, or both send the tasks."
    )

    def add_arguments(self, parser: Any) -> None:
        parser.add_argument(
            "--dry-run", action="store_true", help="Only report what would happen."
        )
        parser.add_argument(
            "--database",
            choices=tuple(connections),
            help="The database of the schedules. By default, the routers choose it.",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        """Import each row, print its outcome, and fail if a row can't be imported."""
        if not apps.is_installed(rows.APP_NAME):
            raise CommandError(
                f"Add {rows.APP_NAME!r} to INSTALLED_APPS for the import."
            )
        if get_setting("CELERY_DATABASE_SCHEDULER"):
            self.stdout.write("Nothing was imported: CELERY_DATABASE_SCHEDULER is on.")
            return
        alias = options["database"] or router.db_for_write(Schedule)
        self.schedules = Schedule.objects.using(alias)
        app = conf.get_app()
        import_module(TASK_MODULE)
        declared_names = rows.get_declared_names(app)
        failures = 0
        for row in rows.get_rows():
            try:
                # A worker must not see the schedule of a disabled row before it is paused.
                with transaction.atomic(using=alias):
                    if row.name in declared_names:
                        outcome = self._skip_declared(row)
                    else:
                        outcome = self._import(app, row)
                    transaction.set_rollback(options["dry_run"], using=alias)
            except DatabaseError:
                raise
            except Exception as error:
                failures += 1
                self.stderr.write(f"{row.name!r}: not imported. {error}")
            else:
                self.stdout.write(f"{row.name!r}: {outcome}.")
        if options["dry_run"]:
            self.stdout.write("This was a dry run. Nothing was changed.")
        if failures:
            raise CommandError(f"{failures} of the rows could not be imported.")

    def _skip_declared(self, row: Any) -> str:
        """Leave a row to its entry of `beat_schedule`, but pause that if the row is disabled."""
        # A schedule from an earlier import would hide the entry.
        self._remove_imported(row.name)
        if row.enabled:
            return "skipped, because the Celery app declares it"
        call_command("syncschedules", database=self.schedules.db, stdout=StringIO())
        self.schedules.filter(name=row.name).pause(by=rows.PAUSED_BY)
        return "declared by the Celery app, and paused because the row is disabled"

    def _import(self, app: Celery, row: Any) -> str:
        if rows.has_ended(app, row):
            self._remove_imported(row.name)
            return "skipped, because it has ended"
        rows.import_row(app, row, self.schedules)
        outcome = "imported" if row.enabled else "imported and paused"
        if row.task not in app.tasks:
            outcome += f", but the Celery app has no task {row.task!r}"
        return outcome

    def _remove_imported(self, name: str) -> None:
        for schedule in self.schedules.filter(name=name):
            if beat.get_source(schedule) == beat.IMPORTED:
                self.schedules.remove(name)
