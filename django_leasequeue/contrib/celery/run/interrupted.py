"""Report to Celery the end of a run that its tracer hasn't seen, such as a crash."""

from typing import Any

from billiard.einfo import ExceptionInfo
from celery import signals, states
from celery.app.task import Context
from celery.backends.base import DisabledBackend
from celery.exceptions import TimeLimitExceeded, WorkerLostError
from celery.worker.request import Request

from django_leasequeue.contrib.celery import task_states
from django_leasequeue.contrib.celery.backend import JobBackend
from django_leasequeue.contrib.celery.canvas import chords, ending
from django_leasequeue.contrib.celery.conf import get_time_limits
from django_leasequeue.contrib.celery.run.runs import Run


def report_failure(run: Run, request: Request, error_entry: dict[str, Any]) -> None:
    """Have Celery fail a task with its job's error, and call the errbacks."""
    task, backend = request.task, request.task.backend
    error = backend.exception_to_python(task_states.to_result(backend, error_entry))
    is_lost = isinstance(error, WorkerLostError)
    is_timeout = isinstance(error, TimeLimitExceeded)
    if (is_lost or is_timeout) and continue_after_stored_success(request):
        return
    if chords.is_unlock_task(task):
        _, body = run.message.args
        try:
            raise error  # Celery reads the traceback of the current exception.
        except Exception:
            backend.chord_error_from_stack(task.app.signature(body), error)
    elif is_timeout:
        request.on_timeout(False, get_time_limits(task, request.time_limits)[0])
    elif is_lost and not (task.acks_late and task.reject_on_worker_lost):
        request.on_failure(_get_exception_info(error))
    else:
        # on_failure() might requeue the task, but its job won't run again.
        backend.mark_as_failure(
            request.id,
            error,
            request=Context(request.request_dict),
            store_result=request.store_errors,
        )
        _send_task_failure(request, error)
    run.is_holding = True  # The handlers have returned.
    task_states.report_end_of_run(run, task, "failed")


def continue_after_stored_success(request: Request) -> bool:
    """Continue the canvas if another backend has a result from an interrupted run.

    Celery would assume that the run has sent the next tasks, but it only held them.
    """
    backend, app = request.task.backend, request.app
    task = Context(request.request_dict)
    if isinstance(backend, JobBackend | DisabledBackend):
        return False
    state = backend.get_task_meta(request.id, cache=False)
    if state["status"] != states.SUCCESS:
        return False
    args, ids = (state["result"],), {"parent_id": task.id, "root_id": task.root_id}
    for callback in task.callbacks or ():
        app.signature(callback).apply_async(args, **ids)
    if task.chain:
        app.signature(task.chain[-1]).apply_async(args, chain=task.chain[:-1], **ids)
    if task.chord and ending.counts_chords_with_outcome(backend):
        backend.on_chord_part_return(task, states.SUCCESS, *args)
    return True


def _send_task_failure(request: Request, error: Exception) -> None:
    info = _get_exception_info(error)
    signals.task_failure.send(
        sender=request.task,
        task_id=request.id,
        exception=error,
        args=request.args,
        kwargs=request.kwargs,
        traceback=info.traceback,
        einfo=info,
    )


def _get_exception_info(error: Exception) -> ExceptionInfo:
    try:
        raise error
    except Exception:
        return ExceptionInfo()
