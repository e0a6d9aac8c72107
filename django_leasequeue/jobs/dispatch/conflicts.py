"""Refuse a duplicate whose work the job that holds its dedup id, the holder, can't do.

A holder keeps its group, its predecessors and, while it runs, the keys of its limits.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import TYPE_CHECKING

from django.db.models import QuerySet

from django_leasequeue.concurrency import get_job_limits, parse_limits
from django_leasequeue.dedup import DispatchOutcome, holds_dedup_id_once_finished
from django_leasequeue.exceptions import DedupConflict
from django_leasequeue.jobs.dispatch import duplicates
from django_leasequeue.jobs.workflows import dependencies
from django_leasequeue.states import FINAL, Blocked
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.job_spec import JobPositionInBatch, PreparedJob

if TYPE_CHECKING:
    from django_leasequeue.models import Job


def check_duplicate(
    prepared: PreparedJob,
    holder: Job,
    action: duplicates.DuplicateAction,
    is_awaited: Callable[[str], bool],
) -> None:
    """Raise DedupConflict if `action` would lose a part of the duplicate's work.

    `is_awaited` returns whether a job waits for a group.
    """
    if (
        holder.blocked in (Blocked.AWAITS_JOBS, Blocked.AWAITS_GROUP)
        and "group" not in action.columns
        and lacks_group(prepared, holder)
        and is_awaited(prepared.values["group"])
    ):
        advice = (
            f"That job isn't in group {prepared.values['group']!r}, and may itself be "
            "waiting for the group's follower. Make the group part of the dedup id."
        )
    elif "next_args" in action.columns and _has_new_limit_keys(prepared, holder):
        # A run must free the same slots that it has taken, so its keys can't change.
        advice = (
            "That job would run again under its old concurrency or rate key. Make the "
            "key part of the dedup id."
        )
    elif (
        action.outcome is not DispatchOutcome.RERUN
        and duplicates.is_dispatched_by(holder)
        # A window or until="removed" skips every duplicate, including the job's own.
        and not holds_dedup_id_once_finished(holder)
        and not _is_echo(prepared, holder)
    ):
        advice = (
            "To dispatch itself with other arguments or for a later time, a job needs "
            "Dedup(..., debounce=True)."
        )
    else:
        return
    raise _build_error(prepared, holder, advice)


def is_group_awaited(rows: QuerySet[Job], batch: list[PreparedJob], label: str) -> bool:
    """Return whether a job of this batch, or a stored job, waits for the group."""
    if any(label in _get_predecessors(prepared) for prepared in batch):
        return True
    return dependencies.is_group_awaited(rows, label)


def check_predecessors(
    rows: QuerySet[Job],
    batch: list[PreparedJob],
    results: list[tuple[Job, DispatchOutcome]],
) -> None:
    """Raise DedupConflict if a holder doesn't wait for its duplicate's predecessors.

    Call this once the batch's jobs and dependencies are stored.
    """
    for prepared, (holder, outcome) in zip(batch, results, strict=True):
        if outcome is DispatchOutcome.ADDED or holder.status in FINAL:
            continue
        predecessors = {
            results[item.position][0].pk
            if isinstance(item, JobPositionInBatch)
            else item
            for item in _get_predecessors(prepared)
        }
        if not predecessors or duplicates.is_sent_by_celery(prepared, holder):
            continue
        if not _runs_after(rows, prepared, holder, predecessors):
            advice = (
                "That job wouldn't wait for this dispatch's after or after_group. Use "
                "Concurrency(..., supersedes=True) instead of a dedup id."
            )
            raise _build_error(prepared, holder, advice)


def _runs_after(
    rows: QuerySet[Job],
    prepared: PreparedJob,
    holder: Job,
    predecessors: set[int | str],
) -> bool:
    if prepared.after_group is not None:
        is_waiting = holder.after_group == prepared.after_group
    else:
        stored = dependencies.get_dependency_queryset(rows).filter(job_id=holder.pk)
        # Even a finished predecessor counts, because the task may read its result.
        if predecessors.difference(*stored.values_list("predecessor_id", "group")):
            return False
        is_waiting = holder.blocked == Blocked.AWAITS_JOBS
    # A group may have gained members since the holder stopped waiting for it.
    groups = [item for item in predecessors if isinstance(item, str)]
    members = rows.filter(group__in=groups, status__in=dependencies.UNFINISHED_STATUSES)
    return is_waiting or not (
        members.exists()
        or dependencies.get_unfinished_holder_ids(rows, groups) - {holder.pk}
    )


def _get_predecessors(prepared: PreparedJob) -> list[int | str | JobPositionInBatch]:
    if prepared.after_group is not None:
        return [prepared.after_group]
    return prepared.dependencies.predecessors if prepared.dependencies else []


def lacks_group(prepared: PreparedJob, holder: Job) -> bool:
    """Return whether the duplicate names a group that the holder isn't in."""
    return prepared.values.get(
        "group", holder.group
    ) != holder.group and not duplicates.is_sent_by_celery(prepared, holder)


def _has_new_limit_keys(prepared: PreparedJob, holder: Job) -> bool:
    """Return whether the duplicate's new arguments come with a key that the holder lacks."""
    keys = {limit.key for limit in parse_limits(prepared.limits)}
    keys.add(prepared.values["concurrency_key"])
    keys -= {None, *(limit.key for limit in get_job_limits(holder))}
    # A deploy that adds a limit must not make the same dispatch as before fail.
    return bool(keys) and not duplicates.has_same_arguments(prepared, holder)


def _is_echo(prepared: PreparedJob, holder: Job) -> bool:
    """Return whether the dispatch only repeats the holder's, as a post_save receiver does."""
    usual_delay = timedelta(seconds=registry.get(holder.task).delay or 0)
    is_later = prepared.run_at is not None or prepared.delay > usual_delay
    return not is_later and duplicates.has_same_arguments(prepared, holder)


def _build_error(prepared: PreparedJob, holder: Job, advice: str) -> DedupConflict:
    dedup_id, task = prepared.required_dedup.id, prepared.values["task"]
    return DedupConflict(dedup_id, holder.queue, task, holder.pk, holder.task, advice)
