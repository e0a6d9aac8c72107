"""Turn the entries of Celery's `beat_schedule` into schedules.

- times.py decides when a schedule has ticks, and jobs.py which job a tick creates.
- ticks.py completes that job at each tick, or declines the tick.
- rows.py does for django-celery-beat's rows what this module does for the entries.
- database_scheduler.py runs those rows without turning them into schedules.
"""

import hashlib
import json
from collections import defaultdict
from typing import Any, NamedTuple

from celery import Celery
from celery.beat import ScheduleEntry, Scheduler
from kombu.utils import json as kombu_json

from django_leasequeue.contrib.celery import conf
from django_leasequeue.contrib.celery.beat import times
from django_leasequeue.contrib.celery.beat.jobs import plan_job
from django_leasequeue.models import Schedule
from django_leasequeue.worker.context import JobContext

# The values of meta["beat"]: an entry of beat_schedule that was translated, one that is
# polled, and a row of django-celery-beat.
DECLARED, POLLED, IMPORTED = "declared", "polled", "imported"
CLEANUP_ENTRY_NAME = "celery.backend_cleanup"
_MAX_SCHEDULE_NAME_LENGTH = 255


class Translation(NamedTuple):
    """The schedules of an app by task name, and the errors of invalid entries by entry name."""

    schedules: dict[str, list[Any]]
    errors: dict[str, Exception]


def get_schedules(app: Celery) -> dict[str, list[Any]]:
    """Return the `schedule=` option of each task that has one.

    As in beat, an invalid entry doesn't stop the others. A system check reports it.
    """
    return translate_entries(app).schedules


def translate_entries(app: Celery) -> Translation:
    """Translate each entry that beat would run."""
    result = Translation(defaultdict(list), {})
    for name, definition in get_definitions(app).items():
        try:
            entry = make_entry(app, name, definition)
            is_polled = not times.has_translation(entry.schedule)
            task_name, options = plan_job(
                app, entry, {"name": name}, POLLED if is_polled else DECLARED
            )
            result.schedules[task_name].append(
                times.poll(name=name, **options)
                if is_polled
                else times.translate(entry.schedule, name=name, **options)
            )
        except Exception as error:
            result.errors[name] = error
    return result._replace(schedules=dict(result.schedules))


def get_definitions(app: Celery) -> dict[str, Any]:
    """Return `beat_schedule` and beat's own entries, by the names of their schedules."""
    # Receivers of on_after_finalize may add entries.
    app.finalize(auto=True)
    scheduler = Scheduler(app, lazy=True)
    scheduler.install_default_entries(app.conf.beat_schedule)
    definitions = {**scheduler.schedule, **app.conf.beat_schedule}
    return {_shorten(str(name)): value for name, value in definitions.items()}


def _shorten(name: str) -> str:
    # add_periodic_task() names an entry after its signature, which includes the arguments.
    if len(name) <= _MAX_SCHEDULE_NAME_LENGTH:
        return name
    digest = hashlib.sha256(name.encode()).hexdigest()[:16]
    return f"{name[: _MAX_SCHEDULE_NAME_LENGTH - len(digest) - 1]} {digest}"


def make_entry(app: Celery, name: str, definition: Any) -> ScheduleEntry:
    """Return the entry for a value of `beat_schedule`, or raise if it is invalid."""
    entry = ScheduleEntry(**dict(definition, name=name, app=app))
    if not entry.task or not isinstance(entry.task, str):
        raise TypeError(f"'task' must be the name of a task, not {entry.task!r}.")
    if entry.schedule is None:
        raise TypeError("'schedule' is missing.")
    entry.options = dict(entry.options)
    # This is django-celery-beat's name for the option.
    if seconds := entry.options.pop("expire_seconds", None):
        entry.options.setdefault("expires", seconds)
    return entry


def send_periodic_task(
    context: JobContext, name: str, stored: dict[str, Any] | None = None
) -> str:
    """Send the task of an entry as beat does, and return the task's id.

    `stored` defines an entry that isn't in `beat_schedule`, in Celery's JSON.
    """
    app = conf.get_app()
    if stored is not None:
        entry = ScheduleEntry(name, app=app, **kombu_json.loads(json.dumps(stored)))
    elif definition := get_definitions(app).get(name):
        entry = make_entry(app, name, definition)
    else:
        raise LookupError(f"beat_schedule has no entry {name!r}.")
    result = Scheduler(app, lazy=True).apply_async(entry, advance=False)
    # An override of apply_async() may send nothing.
    return getattr(result, "id", "")


def get_sent_task_name(schedule: Schedule) -> str | None:
    """Return the task that a schedule of send_periodic_task() sends, or None if unknown."""
    definition = schedule.kwargs.get("stored")
    definition = definition or get_definitions(conf.get_app()).get(schedule.name)
    if definition is None:
        return None
    if isinstance(definition, ScheduleEntry):  # Beat's own entries aren't dictionaries.
        return definition.task
    return definition.get("task") if isinstance(definition, dict | frozendict) else None


def get_source(schedule: Schedule) -> str | None:
    """Return DECLARED, POLLED or IMPORTED, or None if a schedule doesn't come from Celery."""
    return (schedule.options.get("meta") or {}).get("beat")
