"""Create, change, pause, resume and remove schedules.

Each change locks the schedule's row, as firing does, and stores the actual next tick
(due time). Workers therefore don't read a changed schedule before it is due, no matter
how many were changed together.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from django.db import DEFAULT_DB_ALIAS, connections
from django.db.models import QuerySet

from django_leasequeue import clock, db
from django_leasequeue.jobs.batching import RETRY_SECONDS, batches
from django_leasequeue.jobs.queues import fit_to_column
from django_leasequeue.schedules import firing

if TYPE_CHECKING:
    from django_leasequeue.models import Schedule

# The values of Schedule.origin: declared with @task, created in the admin, or created by put().
CODE, ADMIN, RUNTIME = "code", "admin", "runtime"
# When one of these columns changes, ticks are counted from the time of the change.
_TIMING_COLUMNS = {
    "kind",
    "expression",
    "tz",
    "starts_at",
    "ends_at",
    "enabled",
    "paused_at",
}
# A callback that raises if the caller isn't allowed to change these locked schedules.
ScheduleGuard = Callable[[list["Schedule"]], None]


def write_transaction(rows: QuerySet[Schedule]) -> AbstractContextManager[None]:
    """Return a write transaction for schedules. On SQLite, it takes the lock via the job table."""
    job_model = rows.model._meta.apps.get_model("leasequeue", "Job")
    return db.write_transaction(QuerySet(job_model, using=rows.db))


def new_schedule(
    rows: QuerySet[Schedule], columns: dict[str, Any], now: datetime
) -> Schedule:
    """Return an unsaved schedule whose ticks are counted from `now`."""
    schedule = rows.model(created_at=now, since=now, **columns)
    schedule.next_tick = firing.next_tick(schedule, now)
    return schedule


def apply_changes(
    schedule: Schedule, columns: dict[str, Any], now: datetime
) -> dict[str, Any]:
    """Set columns on a locked schedule, and return the values to write ({} if none changed).

    `now` must be the database's time read after acquiring the lock. An earlier time
    could precede a tick that fired while waiting for the lock.
    """
    changes = {
        name: value
        for name, value in columns.items()
        if _differs(schedule, name, value)
    }
    if not changes:
        return {}
    if changes.keys() != {"paused_at"}:
        changes |= {"problem": "", "problem_at": None}
    if changes.keys() & _TIMING_COLUMNS:
        changes["since"] = now
        if schedule.last_tick is not None and schedule.last_tick > now:
            changes["last_tick"] = now  # The clock was ahead.
    for name, value in changes.items():
        setattr(schedule, name, value)
    changes["next_tick"] = schedule.next_tick = firing.next_tick(schedule, now)
    return changes


def _differs(schedule: Schedule, name: str, value: object) -> bool:
    stored = getattr(schedule, name)
    if isinstance(value, list | dict):
        # Compare as JSON, because 1 == True in Python.
        return json.dumps(value) != json.dumps(stored)
    if isinstance(value, datetime):
        # Datetimes near datetime.min or datetime.max are read back as different values.
        value = db.normalize_to_utc(
            value, connections[schedule._state.db or DEFAULT_DB_ALIAS], UTC
        )
    return bool(value != stored)


def put(
    rows: QuerySet[Schedule], name: str, columns: dict[str, Any], guard: ScheduleGuard
) -> Schedule:
    """Create or update the schedule with this name, and return it. `columns` must be valid."""
    columns = {**columns, "name": name, "origin": RUNTIME}
    return db.retry_transient(rows.db, RETRY_SECONDS, _put, rows, columns, guard)


def _put(
    rows: QuerySet[Schedule], columns: dict[str, Any], guard: ScheduleGuard
) -> Schedule:
    name = columns["name"]
    named = rows.filter(name=name)
    with write_transaction(rows):
        locked = _lock_by_primary_key(rows, name)
        while not locked:
            # If several callers create the same name concurrently, the later ones
            # update the first one's row.
            new = new_schedule(rows, columns, db.database_now(rows.db))
            rows.bulk_create([new], ignore_conflicts=True)
            # Under InnoDB's REPEATABLE READ, only a locking read sees another caller's new row.
            locked = _lock_by_primary_key(rows, name) or list(named.select_for_update())
        guard(locked)
        [schedule] = locked
        if schedule.origin == CODE:
            # The schedule was disabled when its declaration was removed from the code.
            columns = {**columns, "enabled": True}
        changes = apply_changes(schedule, columns, db.database_now(rows.db))
        db.bulk_update_by_id(rows, {schedule.pk: changes})
        return schedule


def _lock_by_primary_key(rows: QuerySet[Schedule], name: str) -> list[Schedule]:
    # Lock by primary key, not through the name index. On InnoDB, callers whose INSERT
    # conflicted hold shared locks on that index entry and would deadlock.
    ids = rows.filter(name=name).values_list("pk", flat=True)
    # The row may have been renamed before it was locked.
    return [row for row in db.lock_rows(db.with_ids(rows, ids)) if row.name == name]


def change(rows: QuerySet[Schedule], ids: list[int], columns: dict[str, Any]) -> int:
    """Update these schedules in one transaction, and return how many changed."""
    with write_transaction(rows):
        locked = db.lock_rows(db.with_ids(rows, ids))
        now = db.database_now(rows.db)
        return db.bulk_update_by_id(
            rows,
            {schedule.pk: apply_changes(schedule, columns, now) for schedule in locked},
        )


def pause(rows: QuerySet[Schedule], ids: list[int], by: str) -> int:
    """Pause these schedules so that they create no jobs. Return how many were newly paused."""
    running = db.with_ids(rows, ids, paused_at__isnull=True)
    return db.retry_transient(
        rows.db,
        RETRY_SECONDS,
        running.update,
        paused_at=db.DatabaseNow(),
        paused_by=fit_to_column(rows, "paused_by", by),
        next_tick=None,
    )


def resume(rows: QuerySet[Schedule], ids: list[int]) -> int:
    """Resume these schedules from the current time, in batches. Return how many had been paused."""
    resumed, elapsed = 0, 0.0
    for batch in batches(ids):
        if (
            elapsed
            and not db.has_row_locks(rows)
            and not db.blocks_other_writers(rows.db)
        ):
            time.sleep(elapsed)  # Let SQLite's other writers, which poll, get the lock.
        started_at = clock.now()
        resumed += db.retry_transient(
            rows.db, RETRY_SECONDS, change, rows, batch, {"paused_at": None}
        )
        elapsed = clock.now() - started_at
    return resumed


def remove(rows: QuerySet[Schedule], ids: list[int], guard: ScheduleGuard) -> int:
    """Delete these schedules atomically, and return how many were deleted."""
    return db.retry_transient(rows.db, RETRY_SECONDS, _remove, rows, ids, guard)


def _remove(rows: QuerySet[Schedule], ids: list[int], guard: ScheduleGuard) -> int:
    removed = 0
    with write_transaction(rows):
        for batch in batches(ids):
            locked = db.lock_rows(db.with_ids(rows, batch))
            guard(locked)
            with db.force_index_in_writes(rows):
                db.with_ids(rows, batch).delete()
            removed += len(locked)
    return removed
