"""Keep a schedule's row when its task is renamed in code, or when that rename is rolled back.

During a deployment, old and new code share the same row, so that each scheduled time
creates only one job. New code finds the row through the task's aliases. Old code
doesn't know the new name, so the row records its former task names.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.jobs.schedules import editing, firing
from django_leasequeue.jobs.schedules.firing import (
    FORMER_TASK_NAME_PREFIX,
    get_former_task_names,
)
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.options import TaskOptions

if TYPE_CHECKING:
    from django_leasequeue.models import Schedule

# Workers read these columns without a lock to decide how to update a schedule. They
# compare them again after locking the row, to detect concurrent changes.
CHANGE_DETECTION_COLUMNS = ("name", "task", "origin", "enabled", "digest", "seen_at")
get_change_detection_values = attrgetter(*CHANGE_DETECTION_COLUMNS)


def get_compatible_task_name(
    task: TaskOptions, known_by_workers: Collection[Collection[str]]
) -> str:
    """Return a name for the task that workers with older code can also run.

    While a rename is being deployed, some live workers know the task only by its old
    name, which is now an alias. Return that alias until they are gone, and then the
    current name.
    """
    for alias in task.aliases:
        if any(
            alias in task_names and task.name not in task_names
            for task_names in known_by_workers
        ):
            return alias
    return task.name


def schedule_runs_task(schedule: Schedule, task: TaskOptions) -> bool:
    """Return whether a schedule belongs to this task, allowing for renames.

    The schedule may store the task's name, one of its aliases, or a name that newer
    code gave to the task and that this process doesn't know.
    """
    if schedule.task in (task.name, *task.aliases):
        return True
    return task.name in get_former_task_names(schedule) and not registry.find(
        schedule.task
    )


def rename_schedule(
    rows: QuerySet[Schedule], schedules: Sequence[Schedule], name: str, task: str
) -> bool:
    """Rename a stored schedule and its task, keeping its pause and run history.

    `schedules` is normally one row. If an earlier release stored the schedule under
    both the old and the new name, the rows are merged into one.

    Returns False without changing anything if a row is locked or has changed since it
    was read.
    """
    expected = {row.pk: get_change_detection_values(row) for row in schedules}
    with editing.write_transaction(rows):
        locked = db.lock_available_rows(db.filter_by_ids(rows, expected).order_by("pk"))
        if {row.pk: get_change_detection_values(row) for row in locked} != expected:
            return False
        now = db.database_now(rows.db)
        current = [row for row in locked if row.enabled] or locked
        kept, *duplicates = sorted(current, key=attrgetter("created_at", "pk"))
        former = list(kept.former)
        for row in current:
            if row.task != task and row.task not in get_former_task_names(kept):
                former.append(FORMER_TASK_NAME_PREFIX + row.task)
        columns = {"name": name, "task": task, "former": former, "seen_at": now}
        for duplicate in duplicates:
            columns |= _merge_schedule_state(kept, duplicate)
        # Clear the error, since a worker may have reported the old task name as unknown.
        columns |= {"problem": "", "problem_at": None}
        columns["next_tick"] = firing.get_next_run_time(kept, now)
        if others := expected.keys() - {kept.pk}:
            db.delete_rows(db.filter_by_ids(rows, others))
        db.bulk_update_by_id(rows, {kept.pk: columns})
    return True


def _merge_schedule_state(kept: Schedule, duplicate: Schedule) -> dict[str, Any]:
    """Merge the runtime state of a duplicate schedule into `kept`, and return the changed columns.

    `kept` becomes paused if the duplicate is, and takes over its last run if that is
    more recent.
    """
    names = []
    if duplicate.paused_at and not kept.paused_at:
        names += ["paused_at", "paused_by"]
    if duplicate.last_tick and duplicate.last_tick > firing.get_last_handled_time(kept):
        names += ["last_tick", "last_job"]
    for name in names:
        setattr(kept, name, getattr(duplicate, name))
    return {name: getattr(kept, name) for name in names}
