"""Give a schedule's new tick to its previous job, if that job has never started.

Such a job overlaps with nothing. Skipping the tick would run the oldest tick of a pause or
a backlog, and drop the latest.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.db.models import QuerySet

from django_leasequeue.states import Status
from django_leasequeue.tasks.job_spec import PreparedJob
from django_leasequeue.workflows import dependencies

if TYPE_CHECKING:
    from django_leasequeue.models import Job


def get_later_tick_columns(prepared: PreparedJob, holder: Job) -> dict[str, Any]:
    """Return the columns that move `holder` to the dispatch's tick, or {} if it keeps its own.

    They complement those of a duplicate with `replace`.
    """
    if not prepared.replaces_waiting_tick:
        return {}
    assert prepared.schedule_columns is not None
    is_waiting = holder.status == Status.PENDING and holder.started_at is None
    # A manual run has no tick.
    is_earlier = holder.tick and holder.tick < prepared.schedule_columns["tick"]
    if not (is_waiting and is_earlier):
        return {}
    group = prepared.values.get("group")
    if holder.group not in (None, group) and _is_group_awaited(holder):
        return {}
    return {
        **prepared.schedule_columns,
        "group": group,
        "meta": prepared.values.get("meta", {}),
        "max_attempts": prepared.values["max_attempts"],
        "timeout": prepared.timeout,
    }


def _is_group_awaited(job: Job) -> bool:
    rows: QuerySet[Job] = QuerySet(type(job), using=job._state.db)
    followers = dependencies.get_dependency_queryset(rows).filter(group=job.group)
    waits = dependencies.get_group_wait_queryset(rows).filter(group=job.group)
    return followers.exists() or waits.exists()
