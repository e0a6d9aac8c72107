"""Create, change, pause, resume and remove schedules.

Each change locks the schedule's row, as a tick does, and stores the real next tick. So workers
don't read a changed schedule before it is due, however many were changed at once.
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
from django_leasequeue.jobs.batching import RERUN_FOR, batches
from django_leasequeue.jobs.queues import fitting
from django_leasequeue.schedules import firing

if TYPE_CHECKING:
    from django_leasequeue.models import Schedule

# What defines a schedule, its `origin`: a task's declaration, the admin's form, or put().
CODE, ADMIN, RUNTIME = "code", "admin", "runtime"
# If one of these columns changes, the schedule's ticks count from that moment.
_TIMING = {"kind", "expression", "tz", "starts_at", "ends_at", "enabled", "paused_at"}
# Raises an error if the caller may not change these locked schedules.
Guard = Callable[[list["Schedule"]], None]


def write_transaction(rows: QuerySet[Schedule]) -> AbstractContextManager[None]:
    """Return db.write_transaction() for schedules; it locks SQLite through the job table."""
    job_model = rows.model._meta.apps.get_model("leasequeue", "Job")
    return db.write_transaction(QuerySet(job_model, using=rows.db))


def new_schedule(
    rows: QuerySet[Schedule], columns: dict[str, Any], now: datetime
) -> Schedule:
    """Return an unsaved schedule whose ticks count from `now`."""
    schedule = rows.model(created_at=now, since=now, **columns)
    schedule.next_tick = firing.next_tick(schedule, now)
    return schedule


def apply(schedule: Schedule, columns: dict[str, Any], now: datetime) -> dict[str, Any]:
    """Set columns on a locked schedule; return what has to be written, {} if nothing differs.

    `now`: the database's time, read after the lock. A time from before the wait for the lock could
    lie before a tick that was made meanwhile.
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
    if changes.keys() & _TIMING:
        changes["since"] = now
        if schedule.last_tick is not None and schedule.last_tick > now:
            changes["last_tick"] = now  # the clock was ahead
    for name, value in changes.items():
        setattr(schedule, name, value)
    changes["next_tick"] = schedule.next_tick = firing.next_tick(schedule, now)
    return changes


def _differs(schedule: Schedule, name: str, value: object) -> bool:
    stored = getattr(schedule, name)
    if isinstance(value, list | dict):
        # As JSON, where 1 and true differ.
        return json.dumps(value) != json.dumps(stored)
    if isinstance(value, datetime):
        # A time at either end of the calendar is read back as another one.
        value = db.loaded_time(
            value, connections[schedule._state.db or DEFAULT_DB_ALIAS], UTC
        )
    return bool(value != stored)


def put(
    rows: QuerySet[Schedule], name: str, columns: dict[str, Any], guard: Guard
) -> Schedule:
    """Create or change the schedule of this name, and return it. `columns`: checked already."""
    columns = {**columns, "name": name, "origin": RUNTIME}
    return db.retry_transient(rows.db, RERUN_FOR, _put, rows, columns, guard)


def _put(rows: QuerySet[Schedule], columns: dict[str, Any], guard: Guard) -> Schedule:
    name = columns["name"]
    named = rows.filter(name=name)
    with write_transaction(rows):
        found = _lock_by_key(rows, name)
        while not found:
            # Of callers that create one name at once, the later ones change the first one's row.
            new = new_schedule(rows, columns, db.database_now(rows.db))
            rows.bulk_create([new], ignore_conflicts=True)
            # Under InnoDB's REPEATABLE READ, only a locking read sees another caller's new row.
            found = _lock_by_key(rows, name) or list(named.select_for_update())
        guard(found)
        [schedule] = found
        if schedule.origin == CODE:
            # It was disabled when it left the code.
            columns = {**columns, "enabled": True}
        changes = apply(schedule, columns, db.database_now(rows.db))
        db.update_each(rows, {schedule.pk: changes})
        return schedule


def _lock_by_key(rows: QuerySet[Schedule], name: str) -> list[Schedule]:
    # Not through the index of names: on InnoDB, callers that lost the insert share a lock on its
    # entry, and would deadlock.
    ids = rows.filter(name=name).values_list("pk", flat=True)
    # The row may have been renamed before it was locked.
    return [row for row in db.lock_rows(db.with_ids(rows, ids)) if row.name == name]


def change(rows: QuerySet[Schedule], ids: list[int], columns: dict[str, Any]) -> int:
    """Set columns of these schedules in one transaction; return how many have changed."""
    with write_transaction(rows):
        locked = db.lock_rows(db.with_ids(rows, ids))
        now = db.database_now(rows.db)
        return db.update_each(
            rows, {one.pk: apply(one, columns, now) for one in locked}
        )


def pause(rows: QuerySet[Schedule], ids: list[int], by: str) -> int:
    """Pause these schedules, so that they make no jobs; return how many were not paused before."""
    running = db.with_ids(rows, ids, paused_at__isnull=True)
    return db.retry_transient(
        rows.db,
        RERUN_FOR,
        running.update,
        paused_at=db.DatabaseNow(),
        paused_by=fitting(rows, "paused_by", by),
        next_tick=None,
    )


def resume(rows: QuerySet[Schedule], ids: list[int]) -> int:
    """Resume these schedules from now on, a batch at a time; return how many were paused."""
    resumed, took = 0, 0.0
    for batch in batches(ids):
        if took and not db.has_row_locks(rows) and not db.keeps_others_out(rows.db):
            time.sleep(took)  # SQLite's other writers poll for the lock
        began = clock.now()
        resumed += db.retry_transient(
            rows.db, RERUN_FOR, change, rows, batch, {"paused_at": None}
        )
        took = clock.now() - began
    return resumed


def remove(rows: QuerySet[Schedule], ids: list[int], guard: Guard) -> int:
    """Delete these schedules, all or none; return how many there were."""
    return db.retry_transient(rows.db, RERUN_FOR, _remove, rows, ids, guard)


def _remove(rows: QuerySet[Schedule], ids: list[int], guard: Guard) -> int:
    removed = 0
    with write_transaction(rows):
        for batch in batches(ids):
            locked = db.lock_rows(db.with_ids(rows, batch))
            guard(locked)
            with db.force_index_in_writes(rows):
                db.with_ids(rows, batch).delete()
            removed += len(locked)
    return removed
