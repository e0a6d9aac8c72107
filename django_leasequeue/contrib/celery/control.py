"""Carry out Celery's control commands, such as revoke, on the jobs' rows."""

import signal
from collections.abc import Iterable, Iterator
from typing import Any

from celery import signals, states
from celery.app.task import Context
from celery.backends.base import DisabledBackend
from celery.platforms import signals as platform_signals
from celery.utils.functional import maybe_list
from celery.worker.state import REVOKE_EXPIRES
from kombu.exceptions import ContentDisallowed, DecodeError

from django_leasequeue.contrib.celery.conf import get_app
from django_leasequeue.contrib.celery.database import (
    allow_async_callers,
    get_jobs,
    reconnect_if_lost,
)
from django_leasequeue.contrib.celery.messages import (
    JobFields,
    TaskMessage,
    get_group_label,
    get_task_id,
)
from django_leasequeue.contrib.celery.models import Record
from django_leasequeue.models import Job

_UNFINISHED = ("pending", "running")
# A job is busy while another transaction changes it, as when a worker claims it.
_MAX_CANCEL_TRIES = 5


@allow_async_callers
def run_command(method: str, arguments: dict[str, Any]) -> None:
    """Carry out a command of `app.control`, or raise NotImplementedError."""
    if method == "revoke":
        _revoke(maybe_list(arguments["task_id"]), _build_revocation(arguments))
    elif method == "revoke_by_stamped_headers":
        _revoke_by_stamps(arguments["headers"], _build_revocation(arguments))
    else:
        raise NotImplementedError(
            f"leasequeue:// doesn't support Celery's remote control command {method!r}. "
            "Use `manage.py jobs`, `manage.py checkjobs` or the admin instead."
        )


def _build_revocation(arguments: dict[str, Any]) -> dict[str, Any]:
    number = platform_signals.signum(arguments.get("signal") or "TERM")
    return {
        "terminate": bool(arguments.get("terminate")),
        # Celery's pool raises SoftTimeLimitExceeded when it receives this signal.
        "is_soft": number == getattr(signal, "SIGUSR1", None),
    }


def _get_id_key(task_id: str) -> str:
    return f"revoked:{task_id}"


def _get_stamp_keys(stamps: dict[str, Any]) -> Iterator[str]:
    for name, values in stamps.items():
        for value in maybe_list(values) or ():
            yield f"revoked-stamp:{name}={value}"


@reconnect_if_lost
def get_revocation(message: TaskMessage) -> dict[str, Any] | None:
    """Return the options with which the message was revoked, or None if it wasn't."""
    stamps = message.headers.get("stamps") or {}
    keys = [_get_id_key(message.id), *_get_stamp_keys(stamps)]
    return next(iter(Record.objects.get_values(keys).values()), None)


def _store_revocation(keys: Iterable[str], revocation: dict[str, Any]) -> None:
    # The record stops retries, and tasks of a canvas that haven't been sent yet.
    Record.objects.delete_expired()
    Record.objects.put(dict.fromkeys(keys, revocation), REVOKE_EXPIRES)


def _revoke(task_ids: list[str], revocation: dict[str, Any]) -> None:
    _store_revocation(map(_get_id_key, task_ids), revocation)
    backend = get_app().backend
    for task_id in task_ids:
        jobs = list(get_jobs().group(get_group_label(task_id)))
        for job in jobs:
            _cancel(job, revocation["terminate"])
        if jobs or isinstance(backend, DisabledBackend):
            continue
        if backend.get_state(task_id) == states.PENDING:
            backend.mark_as_revoked(task_id, "revoked")


def _revoke_by_stamps(stamps: dict[str, Any], revocation: dict[str, Any]) -> None:
    keys = set(_get_stamp_keys(stamps))
    _store_revocation(keys, revocation)
    # Stamps have no index, so this reads every unfinished job.
    for job in get_jobs().filter(status__in=_UNFINISHED).iterator():
        if "celery" in job.meta and keys.intersection(
            _get_stamp_keys(_get_message(job).headers["stamps"])
        ):
            _cancel(job, revocation["terminate"])


def _get_message(job: Job) -> TaskMessage:
    fields = JobFields(job.args, job.kwargs, job.meta)
    task_id = get_task_id(job.group) or ""
    try:
        return TaskMessage.from_job(get_app(), job.task, task_id, fields)
    except (ContentDisallowed, DecodeError):
        # Revoking a job must also work if its serializer is no longer accepted.
        fields = JobFields([], {}, job.meta)
        return TaskMessage.from_job(get_app(), job.task, task_id, fields)


def _cancel(job: Job, terminate: bool) -> None:
    """Cancel the job if it is pending. With `terminate`, also have its run interrupted."""
    if job.is_final:
        return
    statuses = _UNFINISHED if terminate else ("pending",)
    for _ in range(_MAX_CANCEL_TRIES):
        done = get_jobs().filter(pk=job.pk, status__in=statuses).cancel()
        if done.cancelled:
            announce_revoked(_get_message(job), job.queue)
        if not done.busy:
            return


def announce_revoked(
    message: TaskMessage, queue: str, *, terminated: bool = False
) -> None:
    """Report a revoked task to the result backend, and send task_revoked."""
    app = get_app()
    task = app.tasks.get(message.name)
    request = Context(
        {**message.headers, **message.canvas},
        args=message.args,
        kwargs=message.kwargs,
        delivery_info={"exchange": "", "routing_key": queue},
    )
    backend = app.backend if task is None else task.backend
    reason = "terminated" if terminated else "revoked"
    backend.mark_as_revoked(message.id, reason, request=request)
    signals.task_revoked.send(
        sender=task,
        request=request,
        terminated=terminated,
        signum=signal.SIGTERM if terminated else None,
        expired=False,
    )


@allow_async_callers
def purge(queue: str) -> int:
    """Cancel the pending jobs that Celery has sent to a queue, and return their number."""
    jobs = get_jobs().filter(
        queue=queue, status="pending", group__startswith=get_group_label("")
    )
    return len(jobs.cancel().cancelled)
