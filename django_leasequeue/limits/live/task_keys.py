"""Make the jobs of a paused or overridden task obey the task's key.

A claim that meets such a job *attaches* the key "task:NAME" to it, as its last
concurrency key. The job then waits like any other, outside the index that claims read.
The key's own limit is never reached, so only the pause or the override has an effect.

A job with a key is slower to claim, so the key is detached when it no longer applies:
in bulk from the waiting jobs, and from any other job by the claim that meets it.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Any

from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.concurrency import (
    HasLimitColumns,
    Limit,
    get_waiting_line_id,
    limits_to_column_values,
)
from django_leasequeue.db.claim_order import CLAIM_ORDER
from django_leasequeue.exceptions import UnknownTask
from django_leasequeue.fields import decode_json_column
from django_leasequeue.limits import line_entries, slots
from django_leasequeue.limits.limit_keys import (
    ATTACHED_KEY_LIMIT,
    get_own_limits,
    get_task_key,
    read_active_rows,
)
from django_leasequeue.states import Blocked, Status
from django_leasequeue.tasks import registry

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Maximum number of waiting jobs from which one transaction detaches a key. Jobs that wait
# in a line have other limits too, so that each needs its own values in the statement.
_MAX_DETACHED_JOBS, _MAX_DETACHED_JOBS_IN_LINE = 5000, 500
_ATTACHED_KEY_LIMIT_TEXT = str(ATTACHED_KEY_LIMIT)
_LIMIT_COLUMNS = tuple(limits_to_column_values([]))


def get_task_names(name: str) -> list[str]:
    """Return a task's name and then its aliases, given any of them."""
    task = registry.find(name)
    return [task.name, *task.aliases] if task else [name]


def get_task_keys(name: str) -> list[str]:
    """Return the keys that can pause or throttle the jobs with this task name."""
    return [get_task_key(each) for each in get_task_names(name)]


class TaskKeyAttacher:
    """Attaches and detaches the task keys of the jobs that one claim has locked.

    `may_be_needed` is whether any task has a pause or an override.
    """

    def __init__(self, rows: QuerySet[Job], may_be_needed: bool) -> None:
        self._rows, self._may_be_needed = rows, may_be_needed
        # The name of each overridden task that the claim has met, by the task's key.
        self._throttled_tasks: dict[str, str] = {}
        # The own keys for which a job had waited before it got a task's key.
        self._awaited_keys: set[str] = set()

    def update(self, jobs: list[db.ClaimedJobRow]) -> list[db.ClaimedJobRow]:
        """Give each job exactly the task keys that apply now, and return the new rows."""
        # Read after every lock, since these jobs may have been stored along with a pause.
        tasks = {job.task for job in jobs}
        keys_by_task = self._read_active_keys(tasks) if self._may_be_needed else {}
        changes: dict[int, dict[str, Any]] = {}
        updated = []
        for job in jobs:
            keys = keys_by_task.get(job.task, [])
            if keys or _may_have_attached_key(job):
                old = job._replace(limits=job.limits and decode_json_column(job.limits))
                columns = _get_limit_columns(old, keys)
                if any(getattr(old, name) != columns[name] for name in columns):
                    changes[job.id] = columns
                    if keys and job.concurrency_key and job.unblocked_at is not None:
                        self._awaited_keys.add(job.concurrency_key)
                    text = columns["limits"] and json.dumps(columns["limits"])
                    job = job._replace(**{**columns, "limits": text})
            updated.append(job)
        save_and_unblock(self._rows, changes)
        return updated

    def wake_jobs_behind(self) -> None:
        """Wake more jobs of each key whose woken job has now got a task's key.

        Otherwise each claim would move only one job of the task's backlog out of the way
        of other tasks. Call this after the commit.
        """
        counts = dict.fromkeys(self._awaited_keys, line_entries.MAX_WOKEN_JOBS)
        slots.wake_waiting_jobs(self._rows, counts)

    def find_runs(self, key: str) -> list[slots.SlotHolder]:
        """Return the runs of the task that this key throttles, if there is such a task."""
        task = self._throttled_tasks.get(key)
        return find_task_runs(self._rows, task) if task else []

    def _read_active_keys(self, tasks: set[str]) -> dict[str, list[str]]:
        keys = {task: [*map(get_task_key, _get_imported_names(task))] for task in tasks}
        found = read_active_rows(self._rows, set[str]().union(*keys.values()))
        active = {row.key for row in found if row.per is None}
        self._throttled_tasks |= {row.key: row.task for row in found if row.limit}
        return {task: [key for key in keys[task] if key in active] for task in tasks}


def find_task_runs(rows: QuerySet[Job], task: str) -> list[slots.SlotHolder]:
    """Return a task's runs, including those that started before it had a key."""
    running = rows.filter(status=Status.RUNNING, task__in=_get_imported_names(task))
    running = db.force_index(running, "leasequeue_lease").order_by()
    return list(running.values_list("pk", "claims"))


def _get_imported_names(name: str) -> list[str]:
    """Like get_task_names(), but import nothing, since the caller may hold locks."""
    try:
        return get_task_names(registry.get(name).name)
    except UnknownTask:
        return [name]


def _may_have_attached_key(job: db.ClaimedJobRow) -> bool:
    return job.concurrency_limit == ATTACHED_KEY_LIMIT or (
        job.limits is not None and _ATTACHED_KEY_LIMIT_TEXT in job.limits
    )


def _get_limit_columns(job: HasLimitColumns, keys: Iterable[str]) -> dict[str, Any]:
    """Return the columns that store the job's own limits and these task keys."""
    attached = [Limit(key, ATTACHED_KEY_LIMIT) for key in keys]
    return limits_to_column_values([*get_own_limits(job), *attached])


def save_and_unblock(
    rows: QuerySet[Job], changes: dict[int, dict[str, Any]], **shared: Any
) -> None:
    """Store each locked job's limit columns, and the `shared` values for all of them."""
    if not changes:
        return
    for columns in changes.values():
        has_limits = columns["limits"] is not None
        columns["blocked"] = (
            Blocked.NOT_BLOCKED_WITH_LIMITS if has_limits else Blocked.NO
        )
    for name in next(iter(changes.values())):
        values = {pk: columns[name] for pk, columns in changes.items()}
        first, *others = values.values()
        is_shared = all(value == first for value in others)
        shared[name] = first if is_shared else db.build_case_by_id(rows, name, values)
    db.filter_by_ids(rows, changes, status=Status.PENDING).update(**shared)


def detach_from_waiting_jobs(rows: QuerySet[Job], key: str) -> bool:
    """Unblock a batch of the jobs that wait for a task's key, and restore their own limits.

    Call this in a transaction. Return whether more such jobs may be waiting.
    """
    waiting = rows.filter(
        blocked=Blocked.AWAITS_SLOT,
        concurrency_key=key,
        concurrency_limit=ATTACHED_KEY_LIMIT,
    ).order_by("queue", *CLAIM_ORDER)
    waiting = db.force_index(waiting, db.AWAITS_SLOT_INDEX_NAME)
    ids = list(waiting.values_list("pk", flat=True)[:_MAX_DETACHED_JOBS])
    has_more = bool(_detach(rows, ids, Blocked.AWAITS_SLOT))

    # Entries may only be deleted while their line is locked.
    line_id = get_waiting_line_id(key)
    line = db.filter_by_ids(slots.waiting_lines_queryset(rows), [line_id])
    if not db.lock_available_ids(line):
        return has_more
    table = slots.waiting_jobs_queryset(rows)
    entries = db.force_index(table, db.WAITING_JOB_INDEX_NAME).filter(
        line=line_id, limit=ATTACHED_KEY_LIMIT
    )
    entries = entries.order_by(*line_entries.WAITING_JOB_ORDERING)
    front = dict(entries.values_list("pk", "job")[:_MAX_DETACHED_JOBS_IN_LINE])
    state = Blocked.AWAITS_TURN_IN_LINE
    jobs = db.filter_by_ids(rows, front.values(), blocked=state).order_by()
    blocked = set(jobs.values_list("pk", flat=True))
    # A job whose row is locked keeps its entry, or else nothing would ever unblock it.
    blocked -= _detach(rows, blocked, state)
    if left := [pk for pk, job_id in front.items() if job_id not in blocked]:
        db.delete_rows(db.filter_by_ids(table, left))
    return has_more or bool(left)


def _detach(rows: QuerySet[Job], ids: Collection[int], blocked: Blocked) -> set[int]:
    """Detach the task keys of those jobs that wait in this state. Return their ids."""

    def detach(jobs: QuerySet[Job]) -> Iterable[int]:
        values = jobs.values_list("pk", *_LIMIT_COLUMNS, named=True)
        changes = {
            job.pk: _get_limit_columns(job, [])
            for job in db.lock_available_rows(values)
        }
        save_and_unblock(rows, changes, unblocked_at=db.DatabaseNow())
        return changes

    jobs = db.filter_by_ids(rows, ids, status=Status.PENDING, blocked=blocked)
    parts = db.update_in_bulk_or_one_by_one(jobs.order_by("pk"), detach) if ids else []
    return set[int]().union(*parts)
