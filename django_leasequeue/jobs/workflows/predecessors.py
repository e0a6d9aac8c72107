"""Read the results of a running job's predecessors, the jobs named in its `after` option."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

from django.db.models import Expression, ExpressionWrapper, F, Q, QuerySet, TextField

from django_leasequeue.exceptions import JobGone, ResultNotStored, Snooze
from django_leasequeue.fields import BrokenJSON, decode_json_column
from django_leasequeue.jobs.rows.events import get_result_not_stored_reason
from django_leasequeue.jobs.wait import get_result_or_raise
from django_leasequeue.jobs.workflows.dependencies import (
    REMOVED_STATUS,
    UNFINISHED_STATUSES,
    get_dependency_queryset,
)
from django_leasequeue.jobs.workflows.removed_members import count_deleted_group_members
from django_leasequeue.jobs.workflows.skipped_members import get_holder_ids
from django_leasequeue.states import Status
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.values.arguments import rebuild_result
from django_leasequeue.tasks.values.redaction import REDACT_ALL, Secrets

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# How long to postpone a job if a job that it depends on was retried and hasn't finished again.
_RETRIED_DEPENDENCY_WAIT_SECONDS = 5

# A job's id, status, task and stored result.
type _JobRow = tuple[int, str, str, str | None]


class Predecessor(NamedTuple):
    """The outcome of a job that the running job waited for.

    `status` is "succeeded", "failed", "cancelled", or "removed" if the job was deleted.
    `result` is the task's return value, or None unless the job succeeded. `id` is None
    for a deleted member of a group.
    """

    id: int | None
    status: str
    result: Any


@dataclass(frozen=True)
class _PredecessorWithoutResult:
    """A stand-in for a Predecessor. Any read of its result raises, even by unpacking."""

    id: int
    status: str
    error: ResultNotStored

    def _raise(self) -> NoReturn:
        self.error.add_note("To ignore the result, read only `.id` and `.status`.")
        raise self.error

    result, _asdict = property(_raise), _raise

    def __getitem__(self, index: int | slice) -> Any:
        if isinstance(index, slice):
            return tuple(getattr(self, name) for name in Predecessor._fields[index])
        return getattr(self, Predecessor._fields[index])


def get_predecessor_results(
    rows: QuerySet[Job], pk: int, secrets: Secrets | None = None
) -> list[Predecessor]:
    """Return the predecessors of the job with this id; see JobContext.predecessors().

    The results that their tasks hide are added to `secrets`.
    """
    dependencies = get_dependency_queryset(rows).filter(job_id=pk).order_by("pk")
    columns = (
        "predecessor_id",
        "predecessor__status",
        "predecessor__task",
        _select_as_text("predecessor__result"),
    )
    count_columns = ("member_count", "last_member_id")
    results: list[Predecessor] = []
    seen = set()
    # Looking up an unknown task is slow, and a group may have thousands of its jobs.
    find_task = cache(registry.find)
    links = list(
        dependencies.values_list("group", "even_if_failed", *count_columns, *columns)
    )
    direct = {link[4]: link[4:] for link in links if link[0] is None}
    for group, even_if_failed, count, last_id, predecessor_id, *_ in links:
        for job, status, task, text in (
            [direct[predecessor_id]]
            if group is None
            else _get_group_members(rows, group, direct)
        ):
            if status in UNFINISHED_STATUSES:
                raise Snooze(_RETRIED_DEPENDENCY_WAIT_SECONDS) from None
            result = None
            cls: type = Predecessor
            if status == Status.SUCCEEDED:
                try:
                    options, stored = find_task(task), _load_result(rows, job, text)
                except ResultNotStored as error:
                    result, cls = error, _PredecessorWithoutResult
                else:
                    redaction = options.redaction if options else REDACT_ALL
                    if redaction and secrets is not None:
                        secrets.add(stored, redaction.redact_result(stored))
                    result = rebuild_result(options, stored)
            elif not even_if_failed:
                _raise_for_unsuccessful_job(rows, job)
            if job not in seen:
                seen.add(job)
                results.append(cls(job, status or REMOVED_STATUS, result))
        # Count after reading the members, so that a concurrent deletion is noticed.
        if group is not None and (
            removed_count := count_deleted_group_members(rows, group, count, last_id)
        ):
            if not even_if_failed:
                raise JobGone(None, group=group)
            results += [Predecessor(None, REMOVED_STATUS, None)] * removed_count
    return results


def _select_as_text(column: str) -> Expression:
    """Select a JSON result column as text.

    This distinguishes a task that returned None (the text "null") from a result that
    wasn't stored (SQL NULL).
    """
    return ExpressionWrapper(F(column), TextField())


def _get_group_members(
    rows: QuerySet[Job], group: str, direct: dict[int, _JobRow]
) -> list[_JobRow]:
    """Return a group's jobs by id, with the holders of its skipped members among `direct`."""
    # The waiting job started only when the whole group had finished, so leave out
    # unfinished jobs: they must have joined later. The exception is a job that was
    # restarted, for example by a manual retry, which raises its `round` above 1, or
    # that continues in its first round.
    is_new = Q(round=1) & ~Q(events__contains='"kept_steps":true')
    members = rows.filter(group=group).exclude(is_new, status__in=UNFINISHED_STATUSES)
    jobs: list[_JobRow] = list(
        members.order_by().values_list(
            "pk", "status", "task", _select_as_text("result")
        )
    )
    if direct:
        holders = get_holder_ids(rows, [group]).get(group, ())
        jobs += (direct[pk] for pk in holders if pk in direct)
    return sorted(jobs, key=itemgetter(0))


def _load_result(rows: QuerySet[Job], pk: int, text: str | None) -> Any:
    """Return the result of a successful job, or raise ResultNotStored."""
    if text is None:
        row = rows.filter(pk=pk).values_list("events", "round").first()
        if row is None:
            raise JobGone(pk)
        if reason := get_result_not_stored_reason(*row):
            raise ResultNotStored(pk, reason)
        return None  # loaddata and save() store a result of None as NULL.
    result = decode_json_column(text)
    if isinstance(result, BrokenJSON):
        raise ResultNotStored(pk, "the stored value is not valid JSON.")
    return result


def _raise_for_unsuccessful_job(rows: QuerySet[Job], pk: int) -> None:
    """Raise the exception that describes why this job has no result, such as JobFailed."""
    job = rows.filter(pk=pk).first()
    if job is None:
        raise JobGone(pk)
    with suppress(ResultNotStored):
        get_result_or_raise(job)
    # The job has just been retried.
    raise Snooze(_RETRIED_DEPENDENCY_WAIT_SECONDS) from None
