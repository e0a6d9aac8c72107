"""Read the results of the jobs that a running job follows."""

from typing import Any, NamedTuple

from django.db.models import QuerySet

from django_leasequeue.exceptions import JobGone, Snooze
from django_leasequeue.jobs.dependencies import REMOVED, UNFINISHED, table
from django_leasequeue.jobs.wait import result_of
from django_leasequeue.states import Status

# Seconds for which a follower snoozes while a predecessor is run again.
_SNOOZE = 5


class Predecessor(NamedTuple):
    """How a job has ended that the running job follows.

    `status`: "succeeded", "failed", "cancelled", or "removed" if its row is gone. `result`: what
    its task returned; None unless it has succeeded.
    """

    id: int
    status: str
    result: Any


def predecessors(rows: QuerySet[Any], pk: int) -> list[Predecessor]:
    """Return the predecessors of a running job: see JobContext.predecessors()."""
    own = table(rows).filter(job_id=pk).order_by("pk")
    columns = ("predecessor_id", "predecessor__status", "predecessor__result")
    found: dict[int, Predecessor] = {}
    for group, even_if_failed, *named in own.values_list(
        "group", "even_if_failed", *columns
    ):
        for job, status, result in [named] if group is None else _members(rows, group):
            if status in UNFINISHED:
                raise Snooze(_SNOOZE)
            if status != Status.SUCCEEDED and not even_if_failed:
                _raise_for(rows, job)
            found[job] = Predecessor(job, status or REMOVED, result)
    return list(found.values())


def _members(rows: QuerySet[Any], group: str) -> QuerySet[Any]:
    # A job that has never ended was added to the group after the follower's wait was over.
    members = rows.filter(group=group).exclude(status__in=UNFINISHED, round=1)
    return members.order_by("pk").values_list("pk", "status", "result")


def _raise_for(rows: QuerySet[Any], pk: int) -> None:
    """Raise what a wait raises for a job without a result."""
    job = rows.filter(pk=pk).first()
    if job is None:
        raise JobGone(pk)
    result_of(job)
    raise Snooze(_SNOOZE)  # it was retried a moment ago
