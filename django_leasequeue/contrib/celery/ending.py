"""Hold back what follows from a task's end, and store it with the job's outcome."""

from collections.abc import Callable
from functools import partial, wraps
from typing import Any

from celery.app import trace
from django.db import router

from django_leasequeue.contrib.celery import control, task_states
from django_leasequeue.contrib.celery.database import (
    allow_async_callers,
    call_outside_transactions,
    get_jobs,
)
from django_leasequeue.contrib.celery.runs import (
    HeldSend,
    Run,
    Sends,
    activate,
    get_current_run,
    with_outcome,
)
from django_leasequeue.extensions import dispatch_prepared, retry_during_outage


class TraceInfo(trace.TraceInfo):
    """The tracer creates this when a task ends without success, before it reports that."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        if (run := get_current_run()) is not None:
            run.end_body()


def watch_body(task: Any) -> None:
    """Notice when the task returns. No signal precedes the send of a chain's next task."""
    has_call = trace.task_has_custom(task, "__call__")
    owner, name = (type(task), "__call__") if has_call else (task, "run")
    body = getattr(owner, name)

    @wraps(body)
    def call(*args: Any, **kwargs: Any) -> Any:
        run = get_current_run()
        if run is None or run.has_started or run.message.name != task.name:
            return body(*args, **kwargs)
        run.has_started = True
        value = body(*args, **kwargs)
        run.end_body()
        return value

    setattr(owner, name, call)


def counts_chords_with_outcome(backend: Any) -> bool:
    """Return whether the backend is that of django-celery-results, on the jobs' database."""
    model = getattr(backend, "TaskModel", None)
    return model is not None and router.db_for_write(model) == get_jobs().db


def adapt_backend(backend: Any) -> None:
    """Wrap the methods that Celery calls on a result backend at the end of a task."""
    if "wait_for_pending" in vars(backend):
        return
    wrappers: dict[str, Callable[..., Any]] = {
        "store_result": _retry,
        "get_task_meta": _retry,
        "iter_native": _send_awaited,
        "wait_for_pending": _send_awaited,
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
    if run is None or run.sends is not Sends.HELD:
        return method(*args, **kwargs)
    return wrapper(run, partial(method, *args, **kwargs))


def _retry(run: Run, call: partial[Any]) -> Any:
    return retry_during_outage(run.context, call)


def _send_awaited(run: Run, wait: partial[Any]) -> Any:
    """Store the tasks that a handler waits for, since the outcome waits for the handler."""
    results = getattr(wait.args[0], "results", wait.args[:1])
    _store_awaited(run, {str(result.id) for result in results})
    return wait()


def _count_with_outcome(run: Run, count: partial[Any]) -> None:
    # The body is sent when Celery no longer has a current task to take its parent from.
    count.args[0].chord["options"].setdefault("parent_id", run.message.id)
    run.held.append(count)


def _count_at_once(run: Run, count: partial[Any]) -> Any:
    # No rollback undoes this count, so no later run would send the chord's body.
    run.sends = Sends.FORCED
    try:
        return count()
    finally:
        run.sends = Sends.HELD


@allow_async_callers
def _store_awaited(run: Run, task_ids: set[str]) -> None:
    """Store the held sends that lead to these tasks, without waiting for the outcome."""
    for item in [*run.held]:
        if isinstance(item, HeldSend) and task_ids & item.message.get_task_ids():
            run.held.remove(item)
            store_held(run, [item])


def store_held(run: Run, held: list[HeldSend | Callable[[], object]]) -> None:
    """Make held sends and writes. The worker repeats this after a rollback."""
    sends = [item for item in held if isinstance(item, HeldSend)]
    revoked = control.get_revoked_ids([item.message for item in sends])
    # The outcome would overwrite the state of a revoked retry. Its own run discards it.
    revoked.discard(run.message.id)
    wanted = [item for item in sends if item.message.id not in revoked]
    results = dispatch_prepared([item.job for item in wanted], get_jobs().db)
    for sent, (job, outcome) in zip(wanted, results, strict=True):
        if outcome != "added":
            task_states.store_alias(sent.message.id, job.pk)
    with activate(Run(run.context, run.message, "", sends=Sends.FORCED)):
        for item in held:
            if not isinstance(item, HeldSend):
                item()
    for message, queue, _ in sends:
        if message.id in revoked:
            call_outside_transactions(partial(control.announce_revoked, message, queue))
