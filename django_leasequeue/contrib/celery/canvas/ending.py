"""Hold back a canvas's next step, and store it with the job's outcome.

Celery advances a canvas between the end of the task's body and the return of the result
backend's mark_as_done() or mark_as_failure(). No signal marks either moment, so this
module wraps both. Handlers such as on_success() come later, and their sends aren't held.
"""

from collections.abc import Callable
from contextvars import copy_context
from functools import partial, wraps
from typing import Any

from celery import states
from celery.app import trace
from django.db import router

from django_leasequeue.contrib.celery import control, task_states
from django_leasequeue.contrib.celery.database import (
    call_outside_transactions,
    get_jobs,
    must_send_in_transaction,
)
from django_leasequeue.contrib.celery.run import limits
from django_leasequeue.contrib.celery.run.runs import (
    HeldSend,
    Run,
    activate,
    get_current_run,
    with_outcome,
)
from django_leasequeue.exceptions import Cancel, Discard, EndRun, Retry, Snooze
from django_leasequeue.extensions import dispatch_prepared, retry_during_outage


class TraceInfo(trace.TraceInfo):
    """The tracer creates this when a task ends without success, before it reports that."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        if (run := get_current_run()) is not None:
            run.end_body(hold=self.state == states.FAILURE)


def watch_body(task: Any) -> None:
    """Wrap the function that the tracer calls, to notice when the task returns."""
    # Celery's decorator creates a class for each task, so a base class stays unchanged.
    has_call = trace.task_has_custom(task, "__call__")
    owner, name = (type(task), "__call__") if has_call else (task, "run")
    body = getattr(owner, name)

    @wraps(body)
    def call(*args: Any, **kwargs: Any) -> Any:
        run = get_current_run()
        if run is None or run.has_started or run.message.name != task.name:
            return body(*args, **kwargs)
        run.has_started = True
        # The body may have caught the exception that was to stop it.
        try:
            value = body(*args, **kwargs)
        except (Exception, EndRun, BaseExceptionGroup) as error:
            limits.raise_if_stopped(run)
            if _requests_outcome(error):
                # Celery decides the outcome, and its tracer only reports an Exception.
                raise RuntimeError(f"A Celery task can't raise {error!r}.") from error
            raise
        limits.raise_if_stopped(run)
        run.end_body()
        return value

    setattr(owner, name, call)


def _requests_outcome(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return any(map(_requests_outcome, error.exceptions))
    return isinstance(error, Retry | Snooze | Discard | Cancel)


def counts_chords_with_outcome(backend: Any) -> bool:
    """Return whether the backend is that of django-celery-results, on the jobs' database."""
    model = getattr(backend, "TaskModel", None)
    return model is not None and router.db_for_write(model) == get_jobs().db


def adapt_backend(backend: Any) -> None:
    """Wrap the methods that Celery calls on a result backend at the end of a task."""
    if "mark_as_done" in vars(backend):
        return
    wrappers: dict[str, Callable[..., Any]] = {
        "store_result": _retry,
        "get_task_meta": _retry,
        "mark_as_done": _stop_holding_after,
        "mark_as_failure": _stop_holding_after,
    }
    if counts_chords_with_outcome(backend):
        backend.apply_chord = with_outcome(backend.apply_chord)
        wrappers["on_chord_part_return"] = _count_with_outcome
    elif not getattr(backend, "stores_states_on_jobs", False):
        wrappers["on_chord_part_return"] = _count_at_once
    for name, wrapper in wrappers.items():
        setattr(backend, name, partial(_call, wrapper, getattr(backend, name)))


def _call(wrapper: Any, method: Any, /, *args: Any, **kwargs: Any) -> Any:
    run = get_current_run()
    if run is None or not (run.is_holding or run.retries_sends):
        return method(*args, **kwargs)
    return wrapper(run, partial(method, *args, **kwargs))


def _retry(run: Run, call: partial[Any]) -> Any:
    return retry_during_outage(run.context, call)


def _stop_holding_after(run: Run, mark: partial[Any]) -> None:
    mark()
    # On the way, Celery also marks the tasks that won't run, such as a chord's body.
    if run.message.id in mark.args[:1]:
        run.is_holding = False


def _count_with_outcome(run: Run, count: partial[Any]) -> None:
    # The body is sent when Celery no longer has a current task to take its parent from.
    count.args[0].chord["options"].setdefault("parent_id", run.message.id)
    with_outcome(count)()


def _count_at_once(run: Run, count: partial[Any]) -> Any:
    # No rollback undoes this count, so no later run would send the chord's body.
    run.retries_sends = True
    was_holding, run.is_holding = run.is_holding, False
    try:
        return count()
    finally:
        run.is_holding = was_holding


def store_held(run: Run) -> None:
    """Make held sends and writes. The worker repeats this after a rollback."""
    sends = [item for item in run.held if isinstance(item, HeldSend)]
    revoked = control.get_revoked_ids([item.message for item in sends])
    # The outcome would overwrite the state of a revoked retry. Its own run discards it.
    revoked.discard(run.message.id)
    wanted = [item for item in sends if item.message.id not in revoked]
    results = dispatch_prepared([item.job for item in wanted], get_jobs().db)
    for sent, (job, outcome) in zip(wanted, results, strict=True):
        if outcome != "added":
            task_states.store_alias(sent.message.id, job.pk)
    copy_context().run(_make_held_writes, run)
    for message, queue, _ in sends:
        if message.id in revoked:
            call_outside_transactions(partial(control.announce_revoked, message, queue))


def _make_held_writes(run: Run) -> None:
    # django-celery-results sends a chord's body when it counts the last task.
    must_send_in_transaction.set(True)
    # In eager mode, the current run may be the sender's, which would hold the writes again.
    with activate(Run(run.context, run.message, "", retries_sends=True)):
        for item in run.held:
            if not isinstance(item, HeldSend):
                item()
