"""Give a schedule's new tick to its previous job, if that job has never started.

Such a job overlaps with nothing. Skipping the tick would run the oldest tick of a pause or
a backlog, and drop the latest.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.db.models import QuerySet

from django_leasequeue.jobs.rows import events
from django_leasequeue.jobs.workflows import dependencies
from django_leasequeue.states import Status
from django_leasequeue.tasks.job_spec import PreparedJob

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
    if not (is_waiting and is_earlier) or _has_changed_arguments(holder):
        return {}
    group = prepared.values.get("group")
    if holder.group is not None and holder.group != group:
        rows: QuerySet[Job] = QuerySet(type(holder), using=holder._state.db)
        if dependencies.is_group_awaited(rows, holder.group):
            return {}
    return {
        **prepared.schedule_columns,
        "group": group,
        "meta": prepared.values.get("meta", {}),
        "max_attempts": prepared.values["max_attempts"],
        "timeout": prepared.timeout,
    }


def _has_changed_arguments(job: Job) -> bool:
    """Return whether change() has replaced the job's arguments."""
    return any(
        entry["kind"] == events.CHANGED and {"args", "kwargs"} & {*entry.get("was", ())}
        for entry in events.parse_events(job.events)
    )
