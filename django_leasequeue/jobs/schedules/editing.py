"""Create, change, pause, resume and remove schedules.

Each change locks the schedule's row, as a worker does to create a job, and stores the
exact time of the next run in `next_tick`. Workers therefore don't read a changed
schedule before it is due, no matter how many were changed together.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from django.db import DEFAULT_DB_ALIAS, connections
from django.db.models import QuerySet

from django_leasequeue import clock, db, typed_json
from django_leasequeue.jobs.rows.batching import RETRY_SECONDS, sorted_id_batches
from django_leasequeue.jobs.schedules import firing
from django_leasequeue.jobs.schedules.arguments import add_names
from django_leasequeue.tasks.queue_selection import truncate_for_column

if TYPE_CHECKING:
    from django_leasequeue.models import Schedule

# The values of Schedule.origin: declared with @task, created in the admin, or created by put().
CODE, ADMIN, RUNTIME = "code", "admin", "runtime"
# The columns that determine when a schedule runs. After a change to one of them, the
# schedule starts afresh from the current time, so that it doesn't try to catch up on
# earlier runs.
_SCHEDULE_TIMING_COLUMNS = {
    "kind",
    "expression",
    "tz",
    "starts_at",
    "ends_at",
    "enabled",
    "paused_at",
}
# A callback that receives the locked schedules, and raises if the caller may not change them.
type ScheduleChangeValidator = Callable[[list[Schedule]], None]


def write_transaction(rows: QuerySet[Schedule]) -> AbstractContextManager[None]:
    """Return a transaction for changing schedules.

    On SQLite, it acquires the database's write lock through the job table.
    """
    job_model = rows.model._meta.apps.get_model("leasequeue", "Job")
    return db.write_transaction(QuerySet(job_model, using=rows.db))


def build_schedule(
    rows: QuerySet[Schedule], columns: dict[str, Any], now: datetime
) -> Schedule:
    """Return an unsaved Schedule that starts at `now`, with the time of its first run filled in."""
    schedule = rows.model(created_at=now, since=now, **columns)
    schedule.former = add_names(schedule, columns, schedule.origin == CODE)["former"]
    schedule.next_tick = firing.get_next_run_time(schedule, now)
    return schedule


def apply_changes(
    schedule: Schedule, columns: dict[str, Any], now: datetime
) -> dict[str, Any]:
    """Modify a locked schedule in memory, and return the column values to save.

    The result is empty if nothing changed. `now` must be the database's time, read
    after the lock was acquired. A time read earlier could precede a run that a worker
    started while this process was waiting for the lock.
    """
    is_declared = columns.get("origin", schedule.origin) == CODE
    columns = add_names(schedule, columns, is_declared)
    changes = {
        name: value
        for name, value in columns.items()
        if _differs_from_stored(schedule, name, value)
    }
    if not changes:
        return {}
    if changes.keys() != {"paused_at"}:
        changes |= {"problem": "", "problem_at": None}
    if changes.keys() & _SCHEDULE_TIMING_COLUMNS:
        changes["since"] = now
        if schedule.last_tick is not None and schedule.last_tick > now:
            changes["last_tick"] = now  # The database's clock was set back.
    for name, value in changes.items():
        setattr(schedule, name, value)
    changes["next_tick"] = schedule.next_tick = firing.get_next_run_time(schedule, now)
    return changes


def _differs_from_stored(schedule: Schedule, name: str, value: object) -> bool:
    stored = getattr(schedule, name)
    if isinstance(value, list | dict):
        # Compare as JSON, because 1 == True in Python.
        return typed_json.dumps(value) != typed_json.dumps(stored)
    if isinstance(value, datetime):
        # Normalize first, because the database returns different values for datetimes
        # near datetime.min or datetime.max.
        value = db.normalize_to_utc(
            value, connections[schedule._state.db or DEFAULT_DB_ALIAS], UTC
        )
    return bool(value != stored)


def upsert_schedule(
    rows: QuerySet[Schedule],
    name: str,
    columns: dict[str, Any],
    guard: ScheduleChangeValidator,
) -> Schedule:
    """Create or update the schedule with this name, and return it. `columns` must be valid."""
    columns = {**columns, "name": name, "origin": RUNTIME}
    return db.retry_transient(
        rows.db, RETRY_SECONDS, _upsert_schedule, rows, columns, guard
    )


def _upsert_schedule(
    rows: QuerySet[Schedule], columns: dict[str, Any], guard: ScheduleChangeValidator
) -> Schedule:
    name = columns["name"]
    named = rows.filter(name=name)
    with write_transaction(rows):
        locked = _lock_schedule_by_name(rows, name)
        while not locked:
            # If several callers create the same name concurrently, the later ones
            # update the first one's row.
            new = build_schedule(rows, columns, db.database_now(rows.db))
            rows.bulk_create([new], ignore_conflicts=True)
            # Under InnoDB's REPEATABLE READ, only a locking read sees another caller's new row.
            locked = _lock_schedule_by_name(rows, name) or list(
                named.select_for_update()
            )
        guard(locked)
        [schedule] = locked
        if schedule.origin == CODE:
            # A schedule with this name used to be declared in code, and was disabled
            # when it was removed from there. Enable the row again.
            columns = {**columns, "enabled": True}
        changes = apply_changes(schedule, columns, db.database_now(rows.db))
        db.bulk_update_by_id(rows, {schedule.pk: changes})
        return schedule


def _lock_schedule_by_name(rows: QuerySet[Schedule], name: str) -> list[Schedule]:
    # Look up the id first, and lock the row by primary key. Locking it by name could
    # deadlock on InnoDB: other callers that just failed to insert the same name hold
    # shared locks on its index entry.
    ids = rows.filter(name=name).values_list("pk", flat=True)
    # The row may have been renamed before it was locked.
    return [
        row for row in db.lock_rows(db.filter_by_ids(rows, ids)) if row.name == name
    ]


def update_schedules(
    rows: QuerySet[Schedule], ids: list[int], columns: dict[str, Any]
) -> int:
    """Update these schedules in one transaction, and return how many changed."""
    with write_transaction(rows):
        locked = db.lock_rows(db.filter_by_ids(rows, ids))
        now = db.database_now(rows.db)
        return db.bulk_update_by_id(
            rows,
            {schedule.pk: apply_changes(schedule, columns, now) for schedule in locked},
        )


def pause(rows: QuerySet[Schedule], ids: list[int], by: str) -> int:
    """Pause these schedules so that they create no jobs. Return how many were newly paused."""
    running = db.filter_by_ids(rows, ids, paused_at__isnull=True)
    return db.retry_transient(
        rows.db,
        RETRY_SECONDS,
        running.update,
        paused_at=db.DatabaseNow(),
        paused_by=truncate_for_column(rows, "paused_by", by),
        next_tick=None,
    )


def resume(rows: QuerySet[Schedule], ids: list[int]) -> int:
    """Resume these schedules from the current time, in batches. Return how many had been paused."""
    resumed, elapsed = 0, 0.0
    for batch in sorted_id_batches(ids):
        if (
            elapsed
            and not db.has_row_locks(rows)
            and not db.blocks_other_writers(rows.db)
        ):
            # SQLite's other writers poll for the lock, so give them time to get it.
            time.sleep(elapsed)
        started_at = clock.now()
        resumed += db.retry_transient(
            rows.db, RETRY_SECONDS, update_schedules, rows, batch, {"paused_at": None}
        )
        elapsed = clock.now() - started_at
    return resumed


def remove(
    rows: QuerySet[Schedule], ids: list[int], guard: ScheduleChangeValidator
) -> int:
    """Delete these schedules atomically, and return how many were deleted."""
    return db.retry_transient(
        rows.db, RETRY_SECONDS, _delete_schedules, rows, ids, guard
    )


def _delete_schedules(
    rows: QuerySet[Schedule], ids: list[int], guard: ScheduleChangeValidator
) -> int:
    removed = 0
    with write_transaction(rows):
        for batch in sorted_id_batches(ids):
            locked = db.lock_rows(db.filter_by_ids(rows, batch))
            guard(locked)
            with db.force_index_in_writes(rows):
                db.force_index(db.filter_by_ids(rows, batch)).delete()
            removed += len(locked)
    return removed
