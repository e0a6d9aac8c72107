"""Make a django.tasks.TaskResult of a job: of its row, or of a run without reading the row."""

from collections.abc import Callable
from dataclasses import fields
from datetime import datetime
from functools import partial
from typing import Any

from django.conf import settings
from django.db import Error
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.base import TaskError
from django.tasks.exceptions import TaskResultDoesNotExist
from django.utils import timezone

from django_leasequeue import db
from django_leasequeue.backend.task import made_of, remade
from django_leasequeue.exceptions import JobCancelled, JobWasCancelled
from django_leasequeue.jobs import events
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.jobs.identity import identity_of
from django_leasequeue.outcomes import Cancelled, Failed, Outcome, Succeeded
from django_leasequeue.private_api.task_results import RETURN_VALUE, check_result_fields
from django_leasequeue.states import Status
from django_leasequeue.tasks import registry, serialization
from django_leasequeue.tasks.errors import class_name

STATUSES = {
    Status.PENDING: TaskResultStatus.READY,
    Status.RUNNING: TaskResultStatus.RUNNING,
    Status.SUCCEEDED: TaskResultStatus.SUCCESSFUL,
    Status.FAILED: TaskResultStatus.FAILED,
    Status.CANCELLED: TaskResultStatus.FAILED,
}
# What only the row knows.
_OF_ROWS = frozenset(
    {"enqueued_at", "started_at", "last_attempted_at", "finished_at", "worker_ids"}
)
# What a claim and its outcome know, in a form that costs something to read.
_OF_RUNS = frozenset({"args", "kwargs", "errors", RETURN_VALUE})
# What TaskResult.refresh() reloads.
_REFRESHED = _OF_ROWS | {"status", "errors", RETURN_VALUE}

check_result_fields(
    TaskResult, {"task", "id", "status", "backend", *_OF_ROWS, *_OF_RUNS}
)

Read = Callable[[], dict[str, Any]]


class JobResult(TaskResult):  # type: ignore[type-arg]
    """The TaskResult of a job. In a worker, some of its fields are loaded on first access.

    `job_identity`: the field values that tell its job from another with the same id. A result
    that was made by hand or pickled by an earlier release lacks this attribute.
    """

    job_identity: dict[str, Any]

    # Its fields are slots: asked for one that is empty, Python comes here.
    def __getattr__(self, name: str) -> Any:
        for names, read in self.__dict__.get("_unread", ()):
            if name in names:
                _fill(self, {key: one for key, one in read().items() if key in names})
                return object.__getattribute__(self, name)
        raise AttributeError(f"{type(self).__name__!r} has no attribute {name!r}")

    def __getstate__(self) -> list[Any]:
        values = [getattr(self, field.name) for field in fields(self)]
        return [*values, getattr(self, "job_identity", {})]

    def __setstate__(self, state: list[Any]) -> None:
        names = [field.name for field in fields(self)]
        # A pickle of an earlier release has only the fields.
        _fill(self, dict(zip([*names, "job_identity"], state, strict=False)))

    def refresh(self) -> None:
        """Reload the result. Raises TaskResultDoesNotExist if another job has its id by now."""
        self._update(self.task.get_backend().get_result(self.id))

    async def arefresh(self) -> None:
        """See refresh()."""
        self._update(await self.task.get_backend().aget_result(self.id))

    def _update(self, current: Any) -> None:
        own = getattr(self, "job_identity", {})
        if not own.items() <= getattr(current, "job_identity", own).items():
            raise TaskResultDoesNotExist(self.id)
        _fill(self, {name: getattr(current, name) for name in _REFRESHED})


def of_row(job: Any, alias: str) -> JobResult:
    """Return the result of a job; raises UnknownTask if this process does not know its task."""
    made: JobResult = object.__new__(JobResult)
    _fill(
        made,
        {
            "task": _task_of(job, alias),
            "id": str(job.pk),
            "job_identity": identity_of(job),
            "backend": alias,
            "status": STATUSES[Status(job.status)],
            "args": _as(list, job.args),
            "kwargs": _as(dict, job.kwargs),
            "errors": _errors(job.errors, job.pk, _cancel_of(job)),
            RETURN_VALUE: job.result,
            **_times(job),
        },
    )
    return made


def of_new(job: Any, task: "Task[..., Any]", alias: str) -> JobResult:
    """Return the result of a job that was enqueued just now, with the task that was."""
    result = JobResult(
        task=task,
        id=str(job.pk),
        status=TaskResultStatus.READY,
        enqueued_at=_enqueued_at(job),
        started_at=None,
        finished_at=None,
        last_attempted_at=None,
        args=_as(list, job.args),
        kwargs=_as(dict, job.kwargs),
        backend=alias,
        errors=[],
        worker_ids=[],
    )
    _fill(result, {"job_identity": identity_of(job)})
    return result


def _enqueued_at(job: Any) -> datetime | None:
    """Return when a new job was stored, or None if its row can no longer be read.

    This takes a query on MySQL, whose INSERT can't return the time.
    """
    try:
        return local(job.created_at)
    except (job.DoesNotExist, Error):
        # The job was stored, so a caller that saw an error here might enqueue it twice.
        return None


def of_run(
    job: ClaimedJob, outcome: Outcome | None, task: "Task[..., Any]", using: str | None
) -> JobResult:
    """Return the result of a job that a worker has claimed; `outcome`: None while it runs."""
    match outcome:
        case None:
            status = TaskResultStatus.RUNNING
        case Succeeded():
            status = TaskResultStatus.SUCCESSFUL
        case _:
            status = TaskResultStatus.FAILED
    made: JobResult = object.__new__(JobResult)
    if task.queue_name != job.queue:
        task = remade(task, queue_name=job.queue)
    _fill(
        made,
        {"task": task, "id": str(job.id), "status": status, "backend": task.backend},
    )
    _fill(made, {"job_identity": {"pk": job.id, "nonce": job.nonce}})
    made.__dict__["_unread"] = [
        (_OF_ROWS, partial(_row_or_claim, job, outcome, using)),
        (_OF_RUNS, partial(_what_the_run_knows, job, outcome)),
    ]
    return made


def local(instant: datetime | None) -> datetime | None:
    """Return an instant as Django's own fields would be read."""
    if instant is None or settings.USE_TZ:
        return instant
    return timezone.make_naive(instant, timezone.get_default_timezone())


def _fill(result: JobResult, values: dict[str, Any]) -> None:
    for name, value in values.items():
        object.__setattr__(result, name, value)


def _task_of(job: Any, alias: str) -> "Task[..., Any]":
    options = registry.resolve(job.task)
    values = {
        "backend": alias,
        "queue_name": job.queue,
        "priority": job.priority,
        "run_after": None if job.run_at == job.created_at else local(job.run_at),
    }
    known = getattr(options.adapter, "task", None)
    return made_of(options, **values) if known is None else remade(known, **values)


def _times(job: Any) -> dict[str, Any]:
    return {
        "enqueued_at": local(job.created_at),
        "started_at": local(job.started_at),
        "last_attempted_at": local(job.last_attempted_at),
        "finished_at": local(job.finished_at),
        "worker_ids": _worker_ids(job.worker_ids),
    }


def _worker_ids(text: str) -> list[str]:
    names = text.removesuffix("\n").split("\n") if text else []
    # Of a list that was cut, the oldest may be half a name.
    return names[1:] if len(text) >= db.WORKER_IDS else names


def _cancel_of(job: Any) -> Cancelled | None:
    """Return how a job was cancelled; None if it was not."""
    if job.status != Status.CANCELLED:
        return None
    return Cancelled(events.reason_of_cancel(job.events))


def _errors(entries: Any, pk: int, cancel: Outcome | None) -> list[TaskError]:
    """Return the errors of a job, and its cancel if `cancel` is one."""
    errors = [
        TaskError(
            exception_class_path=str(entry.get("exception_class", "")),
            traceback=str(entry.get("traceback", "")) or str(entry.get("message", "")),
        )
        for entry in _as(list, entries)
        if isinstance(entry, dict)
    ]
    if isinstance(cancel, Cancelled):
        path = class_name(JobCancelled)
        message = JobWasCancelled(pk, cancel.reason or "")
        errors.append(
            TaskError(exception_class_path=path, traceback=f"{path}: {message}\n")
        )
    return errors


def _row_or_claim(
    job: ClaimedJob, outcome: Outcome | None, using: str | None
) -> dict[str, Any]:
    from django_leasequeue.models import Job

    row = Job.objects.using(using).filter(pk=job.id, nonce=job.nonce).first()
    if row is not None:
        return _times(row)
    # Removed as it ended.
    claimed_at = local(job.claimed_at)
    return {
        "enqueued_at": None,
        "started_at": claimed_at,
        "last_attempted_at": claimed_at,
        "finished_at": None if outcome is None else local(job.database_time()),
        "worker_ids": [job.worker],
    }


def _what_the_run_knows(job: ClaimedJob, outcome: Outcome | None) -> dict[str, Any]:
    entries, value = list(_as(list, job.errors)), None
    match outcome:
        case Failed(error):
            entries.append(error)
        case Succeeded(str() as text):
            value = serialization.load(text)
    return {
        "args": _read(job.args, list),
        "kwargs": _read(job.kwargs, dict),
        "errors": _errors(entries, job.id, outcome),
        RETURN_VALUE: value,
    }


def _read(text: str, kind: type) -> Any:
    try:
        return _as(kind, serialization.load(text))
    except (TypeError, ValueError):
        return kind()


def _as(kind: type, value: Any) -> Any:
    """Return a value if it is of this kind, else an empty one."""
    return value if isinstance(value, kind) else kind()
