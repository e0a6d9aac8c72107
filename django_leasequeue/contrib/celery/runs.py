"""The runs of Celery tasks that are in progress in this process."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from django_leasequeue.contrib.celery.messages import TaskMessage
from django_leasequeue.worker.context import JobContext


@dataclass(eq=False)
class Run:
    """What Celery has reported about a run, to be stored with its job's outcome."""

    context: JobContext
    message: TaskMessage
    # The fingerprint of the job's arguments, before the task could modify them in place.
    fingerprint: str
    # The state that Celery has last stored for the task, as task_states.encode() returns it.
    encoded_state: str | None = None
    # Whether Celery has called the backend's mark_as_done() or mark_as_failure().
    has_announced_outcome: bool = False
    # If the task has called self.retry(): a function that sends the retry as a separate
    # job instead, and the time at which the retry is due.
    retry: tuple[Callable[[], object], datetime | None] | None = None
    # The calls that send the task's replacement, or a retry that needs a new job.
    deferred_sends: list[Callable[[], object]] = field(default_factory=list)
    # Whether Celery has asked the broker to deliver the message again.
    is_requeued: bool = False
    # The final states of other tasks that were read in advance, by Celery id.
    known_states: dict[str, dict[str, Any]] = field(default_factory=dict)


_current_run: ContextVar[Run | None] = ContextVar("celery_run", default=None)
_runs_by_task_id: dict[str, Run] = {}


@contextmanager
def activate(run: Run) -> Iterator[None]:
    """Make the run the current one within the block."""
    token = _current_run.set(run)
    _runs_by_task_id[run.message.id] = run
    try:
        yield
    finally:
        _runs_by_task_id.pop(run.message.id, None)
        _current_run.reset(token)


def get_current_run() -> Run | None:
    """Return the run that the caller is part of, or None."""
    return _current_run.get()


def find_run(task_id: str) -> Run | None:
    """Return this process's run of a task, also to a thread that the task has started."""
    run = _current_run.get()
    if run is not None and run.message.id == task_id:
        return run
    return _runs_by_task_id.get(task_id)
