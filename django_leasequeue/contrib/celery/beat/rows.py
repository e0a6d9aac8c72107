"""Read and update django-celery-beat's PeriodicTask rows, and import them as schedules."""

import json
from datetime import UTC, datetime
from typing import Any

from celery import Celery
from celery.beat import ScheduleEntry
from django.apps import apps
from django.conf import settings
from django.db import router
from django.db.models import Model, QuerySet
from django.utils import timezone
from kombu.utils import json as kombu_json

from django_leasequeue import every
from django_leasequeue.contrib.celery import beat
from django_leasequeue.contrib.celery.beat import times
from django_leasequeue.contrib.celery.beat.jobs import plan_job
from django_leasequeue.models import Schedule

APP_NAME = "django_celery_beat"
PAUSED_BY = "importcelerybeat"


def get_rows() -> Any:
    """Return a queryset of django-celery-beat's periodic tasks, ordered by name."""
    model = apps.get_model(APP_NAME, "PeriodicTask")
    rows = model.objects.using(router.db_for_write(model)).order_by("name")
    return rows.select_related("interval", "crontab", "clocked", "solar")


def get_imported_names(schedules: QuerySet[Schedule]) -> set[str]:
    """Return the names of the schedules that were imported from rows."""
    stored = schedules.only("name", "options")
    return {item.name for item in stored if beat.get_source(item) == beat.IMPORTED}


def to_row_time(value: datetime) -> datetime:
    """Convert an aware or local time for `last_run_at`, which is in UTC without USE_TZ."""
    return value if settings.USE_TZ else value.astimezone(UTC).replace(tzinfo=None)


def record_runs(row: Any, count: int, last_run_at: datetime) -> None:
    """Save a row as beat does after it has sent the task `count` times."""
    row.last_run_at = to_row_time(last_run_at)
    row.total_run_count += count
    if row.one_off and count:
        row.enabled, row.total_run_count = False, 0
    row.no_changes = True  # Otherwise every process would reload all rows.
    save_progress(row)


def save_progress(row: Any) -> None:
    """Save the fields that the bridge changes, without validating the others."""
    if not row.enabled:
        row.last_run_at = None  # As in PeriodicTask.save().
    fields = [
        "enabled",
        "last_run_at",
        "total_run_count",
        "description",
        "date_changed",
    ]
    # PeriodicTask.save() rejects some stored rows, such as those of a subclass.
    Model.save(row, update_fields=fields)


def get_declared_names(app: Celery) -> set[str]:
    """Return the names of the rows that beat copies from `beat_schedule`, or adds itself."""
    return {*beat.get_definitions(app), beat.CLEANUP_ENTRY_NAME}


def has_ended(app: Celery, row: Any) -> bool:
    """Return whether a row has expired, or was to run once and has done so."""
    now = app.now()
    if row.expires and _make_aware(row.expires) <= now:
        return True
    if row.clocked and not row.enabled:
        # Beat disables a row after its only run, and resets the count.
        return _make_aware(row.clocked.clocked_time) <= now
    return bool((row.one_off or row.clocked) and row.total_run_count)


def import_row(app: Celery, row: Any, schedules: QuerySet[Schedule]) -> Schedule:
    """Create or update the schedule of a row. Raise an exception if that is impossible."""
    existing = schedules.filter(name=row.name).first()
    if existing and beat.get_source(existing) != beat.IMPORTED:
        raise ValueError("A schedule of this name exists, and was not imported.")
    stored = _get_definition(row)
    entry = ScheduleEntry(row.name, app=app, **stored)
    sender_kwargs = {"name": row.name, "stored": json.loads(kombu_json.dumps(stored))}
    task_name, options = plan_job(app, entry, sender_kwargs, beat.IMPORTED)
    manager = Schedule.objects.using(schedules.db)
    schedule = manager.put(row.name, task_name, _get_recurrence(app, row, options))
    if not row.enabled:
        manager.filter(pk=schedule.pk).pause(by=PAUSED_BY)
    elif schedule.paused_by == PAUSED_BY:
        manager.filter(pk=schedule.pk).resume()
    return schedule


def _get_definition(row: Any) -> dict[str, Any]:
    """Return a row's task, arguments and options, as django-celery-beat sends them."""
    names = ("queue", "exchange", "routing_key", "priority")
    options = {name: getattr(row, name) for name in names}
    options["expires"] = (
        _make_aware(row.expires) if row.expires else row.expire_seconds or None
    )
    headers = _load_json(row, "headers", dict)
    options["headers"] = {**headers, "periodic_task_name": row.name}
    return {
        "task": row.task,
        "args": _load_json(row, "args", list),
        "kwargs": _load_json(row, "kwargs", dict),
        "options": {key: value for key, value in options.items() if value is not None},
    }


def _load_json(row: Any, field: str, expected_type: type) -> Any:
    try:
        value = kombu_json.loads(getattr(row, field) or "null") or expected_type()
    except ValueError as error:
        raise ValueError(f"Its {field} are not valid JSON: {error}.") from None
    if not isinstance(value, expected_type):
        raise ValueError(f"Its {field} must be a {expected_type.__name__}.")
    return value


def _get_recurrence(app: Celery, row: Any, options: dict[str, Any]) -> Any:
    starts = row.start_time and _make_aware(row.start_time)
    options = options | {
        "ends": row.expires and _make_aware(row.expires),
        "limit": 1 if row.one_off or row.clocked else None,
    }
    if row.clocked:
        # With a tick each second, a time that has passed runs at once, as it does in beat.
        clocked_time = _make_aware(row.clocked.clocked_time)
        starts = max(clocked_time, starts or clocked_time)
        return every(seconds=1, starts=starts, **options)
    if row.crontab:
        crontab = row.crontab.schedule
        crontab.app = app
        return times.translate(crontab, starts=starts, **options)
    if row.interval:
        interval = row.interval.schedule
        if times.get_whole_seconds(interval) != interval.seconds:
            raise ValueError("Its interval is not a whole number of seconds.")
        # Keep the times at which beat would have run the task.
        if row.last_run_at or not starts:
            last_run_at = _make_aware(row.last_run_at or row.date_changed)
            next_run_at = last_run_at + interval.run_every
            starts = max(next_run_at, starts or next_run_at)
        return times.translate(interval, starts=starts, **options)
    if row.solar_id:
        raise ValueError("A solar schedule only works as an entry of beat_schedule.")
    raise ValueError("It has no schedule.")


def _make_aware(value: datetime) -> datetime:
    # Without USE_TZ, django-celery-beat reads its times as UTC.
    return value if timezone.is_aware(value) else value.replace(tzinfo=UTC)
