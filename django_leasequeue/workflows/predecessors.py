"""Read the results of a running job's predecessors, the jobs named in its `after` option."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from django.db.models import Expression, ExpressionWrapper, F, QuerySet, TextField

from django_leasequeue.exceptions import JobGone, ResultNotStored, Snooze
from django_leasequeue.fields import BrokenJSON, read_json
from django_leasequeue.jobs.events import why_result_not_stored
from django_leasequeue.jobs.wait import get_result_or_raise
from django_leasequeue.states import Status
from django_leasequeue.workflows.dependencies import (
    REMOVED,
    UNFINISHED,
    get_dependencies,
)
from django_leasequeue.workflows.removed_members import count_removed

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# How long a follower snoozes while one of its predecessors is running again.
_SNOOZE_SECONDS = 5


class Predecessor(NamedTuple):
    """The outcome of a job that the running job waited for.

    `status` is "succeeded", "failed", "cancelled", or "removed" if the job was deleted.
    `result` is the task's return value, or None unless the job succeeded. `id` is None
    for a deleted member of a group.
    """

    id: int | None
    status: str
    result: Any


def predecessors(rows: QuerySet[Job], pk: int) -> list[Predecessor]:
    """Return the predecessors of the job with this id; see JobContext.predecessors()."""
    dependencies = get_dependencies(rows).filter(job_id=pk).order_by("pk")
    columns = ("predecessor_id", "predecessor__status", _as_text("predecessor__result"))
    count_columns = ("member_count", "last_member_id")
    results: list[Predecessor] = []
    seen = set()
    for (
        group,
        even_if_failed,
        count,
        last_id,
        *direct_predecessor,
    ) in dependencies.values_list("group", "even_if_failed", *count_columns, *columns):
        for job, status, text in (
            [direct_predecessor] if group is None else _get_group_members(rows, group)
        ):
            if status in UNFINISHED:
                raise Snooze(_SNOOZE_SECONDS)
            result = None
            if status == Status.SUCCEEDED:
                result = _load_result(rows, job, text)
            elif not even_if_failed:
                _raise_for_unsuccessful_job(rows, job)
            if job not in seen:
                seen.add(job)
                results.append(Predecessor(job, status or REMOVED, result))
        # Count after reading the members, so that a concurrent deletion is noticed.
        if group is not None and (
            removed_count := count_removed(rows, group, count, last_id)
        ):
            if not even_if_failed:
                raise JobGone(None, group=group)
            results += [Predecessor(None, REMOVED, None)] * removed_count
    return results


def _as_text(column: str) -> Expression:
    """Select a result column as text, to distinguish "null" (returned None) from NULL
    (not stored).
    """
    return ExpressionWrapper(F(column), TextField())


def _get_group_members(
    rows: QuerySet[Job], group: str
) -> QuerySet[Job, tuple[int, str, str | None]]:
    # Exclude jobs that have never finished: they joined the group after the follower
    # was unblocked.
    members = rows.filter(group=group).exclude(status__in=UNFINISHED, round=1)
    return members.order_by("pk").values_list("pk", "status", _as_text("result"))


def _load_result(rows: QuerySet[Job], pk: int, text: str | None) -> Any:
    """Return the result of a successful job, or raise ResultNotStored."""
    if text is None:
        row = rows.filter(pk=pk).values_list("events", "round").first()
        if row is None:
            raise JobGone(pk)
        if reason := why_result_not_stored(*row):
            raise ResultNotStored(pk, reason)
        return None  # loaddata and save() store a result of None as NULL.
    result = read_json(text)
    if isinstance(result, BrokenJSON):
        raise ResultNotStored(pk, "the stored value is not valid JSON.")
    return result


def _raise_for_unsuccessful_job(rows: QuerySet[Job], pk: int) -> None:
    """Raise the same exception that waiting for this unsuccessful job would raise."""
    job = rows.filter(pk=pk).first()
    if job is None:
        raise JobGone(pk)
    get_result_or_raise(job)
    raise Snooze(_SNOOZE_SECONDS)  # The job has just been retried.
