"""Give waiting jobs the limits that a deploy has changed in the code.

A claim only ever *tightens* the limits of the jobs that it has locked, so that old and new
workers can't undo each other's work. A job whose limits are too strict ends up blocked.
worker/chores/limit_updater.py then *replaces* its limits, once the workers agree on them.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.concurrency import Limit, limits_to_column_values, merge_limits
from django_leasequeue.conf import conf, get_raw_queue_settings
from django_leasequeue.fields import decode_json_column
from django_leasequeue.limits.limit_keys import get_own_limits
from django_leasequeue.limits.live.task_keys import save_and_unblock
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.keys import TaskKeys, reject_hidden_values
from django_leasequeue.tasks.limit_origins import (
    LimitOrigin,
    get_code_digest,
    get_source,
    hash_values,
)
from django_leasequeue.tasks.options import TaskOptions

if TYPE_CHECKING:
    from django_leasequeue.models import Job

_JSON_COLUMNS = ("limits", "args", "kwargs", "trace_context")


def get_project_digest() -> str:
    """Return a digest of all limits that this process's tasks and settings declare."""
    names = registry.get_names_with_fixed_limits()
    tasks = [(name, get_code_digest(registry.get(name), "")) for name in sorted(names)]
    queues = sorted(get_raw_queue_settings())
    return hash_values(*tasks, *(each for q in queues for each in conf.limits(q)))


class LimitTightener:
    """Adds and lowers the limits of the jobs that one claim has locked."""

    def __init__(self, rows: QuerySet[Job]) -> None:
        self._rows = rows
        #: Whether a job has kept a limit that the code has raised or removed.
        self.has_found_outdated_limits = False

    def update(self, jobs: list[db.ClaimedJobRow]) -> list[db.ClaimedJobRow]:
        """Store the stricter limits, and return the new rows."""
        changes = {job.id: columns for job in jobs if (columns := self._tighten(job))}
        updated = [
            job._replace(**_encode(changes[job.id])) if job.id in changes else job
            for job in jobs
        ]
        save_and_unblock(self._rows, changes)
        return updated

    def _tighten(self, row: db.ClaimedJobRow) -> dict[str, Any]:
        """Return the job's new columns, or {} if it is limited strictly enough."""
        task = registry.find_for_job(row.task, None)
        if task is None or not (
            row.concurrency_key or row.limits or _declares_limits(task, row.queue)
        ):
            return {}
        if (code := get_code_digest(task, row.queue)) in (row.trace_context or ""):
            return {}
        texts = {name: getattr(row, name) for name in _JSON_COLUMNS}
        job = row._replace(
            **{name: text and decode_json_column(text) for name, text in texts.items()}
        )
        stored = get_own_limits(job)
        origin, current = _get_current_limits(task, job)
        strictest = merge_limits([*current, *stored])
        is_current = {*strictest} == {*current}
        self.has_found_outdated_limits |= not is_current
        if {*strictest} == {*stored}:
            return {}
        if origin.code is not None:
            origin = origin._replace(code=code if is_current else "")
        return _get_columns(job, strictest, origin)


def replace_limits(rows: QuerySet[Job], task: TaskOptions, jobs: QuerySet[Job]) -> None:
    """Give some blocked jobs of a task its current limits. Call this in a transaction."""
    columns = "pk", "queue", "concurrency_key", "concurrency_limit", *_JSON_COLUMNS
    changes = {}
    for job in db.lock_available_rows(jobs.values_list(*columns, named=True)):
        origin, current = _get_current_limits(task, job)
        origin = origin._replace(code=get_code_digest(task, job.queue))
        changes[job.pk] = _get_columns(job, current, origin)
    save_and_unblock(rows, changes, unblocked_at=db.DatabaseNow())
    db.notify_workers(rows.db, rows.model._meta.db_table)


def _get_current_limits(task: TaskOptions, job: Any) -> tuple[LimitOrigin, list[Limit]]:
    """Return the origin of a job's limits, and the limits that it should have now."""
    stored = get_own_limits(job)
    origin = LimitOrigin.read(job.trace_context, stored)
    given = {*origin.given, *task.computed_limit_options}
    declared = _get_fixed_limits(task, job, stored)
    if declared is None:
        declared, given = [], given | {"concurrency", "rate"}
    if origin.code is None:
        # Any limit that 0.6.0 stored may be from using(), and one with another key must be.
        keys = {(limit.key, limit.option) for limit in declared}
        others = [limit for limit in stored if (limit.key, limit.option) not in keys]
        given |= {get_source(limit, job.queue) for limit in others}
        kept = stored
    else:
        kept = [limit for limit in stored if get_source(limit, job.queue) in given]
    declared = [limit for limit in declared if limit.option not in given]
    return origin, merge_limits([*declared, *kept, *conf.limits(job.queue)])


def _get_fixed_limits(
    task: TaskOptions, job: Any, stored: list[Limit]
) -> list[Limit] | None:
    """Return the task's fixed limits for a job, or None if their keys can't be filled in."""
    arguments = job.args, job.kwargs, job.trace_context
    try:
        declared = TaskKeys(task, *arguments).get_fixed_limits()
        reject_hidden_values(task, (limit.key for limit in declared), *arguments)
    except Exception:  # The arguments no longer fit, or a key would show a secret.
        return None
    if task.has_encoded_arguments(job.kwargs):
        # `args` and `kwargs` may hold display texts, so don't build a new key from them.
        known = {limit.key for limit in stored}
        known.update(option.key for option in task.concurrency_keys)
        known.update(option.key for option in task.rates)
        if any(limit.key not in known for limit in declared):
            return None
    return declared


def _declares_limits(task: TaskOptions, queue: str) -> bool:
    return bool(task.concurrency_keys or task.rates or conf.limits(queue))


def _get_columns(job: Any, limits: list[Limit], origin: LimitOrigin) -> dict[str, Any]:
    context = origin.add_to(job.trace_context)
    return limits_to_column_values(limits) | {"trace_context": context}


def _encode(columns: dict[str, Any]) -> dict[str, Any]:
    """Return the values of columns as a claim reads them."""
    return {
        name: json.dumps(value) if value and name in _JSON_COLUMNS else value
        for name, value in columns.items()
    }
