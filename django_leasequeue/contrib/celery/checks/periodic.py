"""Check the Celery app's periodic tasks, and those of django-celery-beat."""

from collections.abc import Iterator, Sequence

from celery import Celery, schedules
from celery.app.defaults import DEFAULTS
from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Error, Warning
from django.db import DatabaseError, router

from django_leasequeue.contrib.celery import beat
from django_leasequeue.contrib.celery.beat import rows, times
from django_leasequeue.exceptions import UnknownTask
from django_leasequeue.extensions import get_setting
from django_leasequeue.models import Job, Schedule

_MAX_LISTED_ROWS = 10
_ROWS_HINT = (
    "Set LEASEQUEUE['CELERY_DATABASE_SCHEDULER'] to True. Or set it to False, run "
    f"'manage.py importcelerybeat', and remove {rows.APP_NAME!r} from INSTALLED_APPS."
)


def check_entries(app: Celery) -> Iterator[CheckMessage]:
    """Report the entries of `beat_schedule` that don't run as they would in beat."""
    errors = beat.translate_entries(app).errors
    for name, definition in beat.get_definitions(app).items():
        if error := errors.get(name):
            yield Error(
                f"The beat entry {name!r} can't be scheduled: {type(error).__name__}: {error}",
                hint="Correct or remove the entry.",
                id="leasequeue.E514",
            )
            continue
        entry = beat.make_entry(app, name, definition)
        if not _is_known_task(entry.task):
            yield Warning(
                f"The beat entry {name!r} sends {entry.task!r}, which is not a known task.",
                hint="Correct the name, or import the task's module in Celery's `imports`.",
                id="leasequeue.W515",
            )
        if isinstance(entry.schedule, schedules.schedule):
            if not times.has_translation(entry.schedule):
                seconds = max(entry.schedule.seconds, times.POLL_SECONDS)
            else:
                seconds = times.get_whole_seconds(entry.schedule)
            if seconds != entry.schedule.seconds:
                yield Warning(
                    f"The beat entry {name!r} runs every {seconds} s instead of every "
                    f"{entry.schedule.seconds:g} s.",
                    hint="Use a plain interval of whole seconds.",
                    id="leasequeue.W516",
                )


def _is_known_task(name: str) -> bool:
    try:
        Job.objects.of_task(name)
    except UnknownTask:
        return False
    return True


def check_scheduler(app: Celery) -> Iterator[CheckMessage]:
    """Report a scheduler whose entries workers don't read."""
    scheduler = app.conf.beat_scheduler
    # This scheduler is often chosen on beat's command line, so the app is the only sign.
    if (
        apps.is_installed(rows.APP_NAME)
        and "CELERY_DATABASE_SCHEDULER" not in settings.LEASEQUEUE
    ):
        yield Error(
            "Workers don't read the periodic tasks of django-celery-beat.",
            hint=_ROWS_HINT,
            id="leasequeue.E517",
        )
    elif scheduler and str(scheduler).replace(":", ".") not in (
        DEFAULTS["beat_scheduler"].replace(":", "."),
        "celery.beat.Scheduler",
        "django_celery_beat.schedulers.DatabaseScheduler",
        "django",  # The library's alias for its scheduler.
    ):
        yield Error(
            f"The beat_scheduler {scheduler!r} is not used.",
            hint="Store other entries with Schedule.objects.put(), and remove the setting.",
            id="leasequeue.E517",
        )


def check_rows(app: Celery, databases: Sequence[str]) -> Iterator[CheckMessage]:
    """Warn about enabled rows of django-celery-beat that never run, or may run twice."""
    alias = router.db_for_write(Schedule)
    if not apps.is_installed(rows.APP_NAME) or alias not in databases:
        return
    try:
        enabled_rows = list(rows.get_rows().select_related(None).filter(enabled=True))
        row_names = set(rows.get_rows().values_list("name", flat=True))
        known = rows.get_imported_names(Schedule.objects.using(alias))
    except DatabaseError:
        return  # `migrate` runs this check before it creates the tables.
    if get_setting("CELERY_DATABASE_SCHEDULER"):
        if orphans := sorted(known - row_names):
            yield Warning(
                "These imported schedules keep running, although their rows were renamed "
                f"or deleted: {', '.join(map(repr, orphans))}.",
                hint="Remove the schedule of each renamed row, or its task runs twice.",
                id="leasequeue.W518",
            )
        return
    known |= rows.get_declared_names(app)
    names = [
        repr(row.name)
        for row in enabled_rows
        if row.name not in known and not rows.has_ended(app, row)
    ]
    if names:
        others = len(names) - _MAX_LISTED_ROWS
        yield Warning(
            "These periodic tasks of django-celery-beat were not imported, and never run: "
            + ", ".join(names[:_MAX_LISTED_ROWS])
            + (f" and {others} more." if others > 0 else "."),
            hint=_ROWS_HINT,
            id="leasequeue.W518",
        )
