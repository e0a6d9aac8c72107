"""Read the results of the jobs that a running job follows."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from django.db.models import Expression, ExpressionWrapper, F, QuerySet, TextField

from django_leasequeue.exceptions import JobGone, ResultNotStored, Snooze
from django_leasequeue.fields import BrokenJSON, read_json
from django_leasequeue.jobs.events import why_result_not_stored
from django_leasequeue.jobs.wait import result_of
from django_leasequeue.states import Status
from django_leasequeue.workflows.dependencies import REMOVED, UNFINISHED, table
from django_leasequeue.workflows.removed_members import count_removed

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Seconds for which a follower snoozes while a predecessor is run again.
_SNOOZE = 5


class Predecessor(NamedTuple):
    """How a job has ended that the running job follows.

    `status`: "succeeded", "failed", "cancelled", or "removed" if its row is gone. `result`: what
    its task returned; None unless it has succeeded. `id` is None for a removed job of a group.
    """

    id: int | None
    status: str
    result: Any


def predecessors(rows: QuerySet[Job], pk: int) -> list[Predecessor]:
    """Return the predecessors of the job that has this id: see JobContext.predecessors()."""
    own = table(rows).filter(job_id=pk).order_by("pk")
    columns = ("predecessor_id", "predecessor__status", _text("predecessor__result"))
    counted = ("member_count", "last_member_id")
    found: list[Predecessor] = []
    seen = set()
    for group, even_if_failed, count, last_id, *named in own.values_list(
        "group", "even_if_failed", *counted, *columns
    ):
        for job, status, text in [named] if group is None else _members(rows, group):
            if status in UNFINISHED:
                raise Snooze(_SNOOZE)
            result = None
            if status == Status.SUCCEEDED:
                result = _result(rows, job, text)
            elif not even_if_failed:
                _raise_for(rows, job)
            if job not in seen:
                seen.add(job)
                found.append(Predecessor(job, status or REMOVED, result))
        # After reading the members, so that a removal in between is noticed.
        if group is not None and (gone := count_removed(rows, group, count, last_id)):
            if not even_if_failed:
                raise JobGone(None, group=group)
            found += [Predecessor(None, REMOVED, None)] * gone
    return found


def _text(column: str) -> Expression:
    """Return a result column as text: "null" if the task returned None, NULL if it was dropped."""
    return ExpressionWrapper(F(column), TextField())


def _members(
    rows: QuerySet[Job], group: str
) -> QuerySet[Job, tuple[int, str, str | None]]:
    # A job that has never ended was added to the group after the follower's wait was over.
    members = rows.filter(group=group).exclude(status__in=UNFINISHED, round=1)
    return members.order_by("pk").values_list("pk", "status", _text("result"))


def _result(rows: QuerySet[Job], pk: int, text: str | None) -> Any:
    """Return the result of a job that has succeeded, or raise ResultNotStored."""
    if text is None:
        row = rows.filter(pk=pk).values_list("events", "round").first()
        if row is None:
            raise JobGone(pk)
        if reason := why_result_not_stored(*row):
            raise ResultNotStored(pk, reason)
        return None  # loaddata and save() store the result None as NULL
    result = read_json(text)
    if isinstance(result, BrokenJSON):
        raise ResultNotStored(pk, "the stored value is not valid JSON.")
    return result


def _raise_for(rows: QuerySet[Job], pk: int) -> None:
    """Raise what a wait raises for a job without a result."""
    job = rows.filter(pk=pk).first()
    if job is None:
        raise JobGone(pk)
    result_of(job)
    raise Snooze(_SNOOZE)  # it was retried a moment ago
