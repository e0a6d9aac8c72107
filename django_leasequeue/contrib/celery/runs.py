"""The runs of Celery tasks that are in progress in this process."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum, auto
from functools import partial, wraps
from typing import Any, NamedTuple, ParamSpec

from django_leasequeue.contrib.celery.messages import TaskMessage
from django_leasequeue.worker.context import JobContext

P = ParamSpec("P")


class Sends(Enum):
    """When the tasks that a run sends are stored."""

    AT_ONCE = auto()
    # With the job's outcome.
    HELD = auto()
    # At once on this thread's connection, despite an outage or a lost lease.
    FORCED = auto()


class HeldSend(NamedTuple):
    """A message with its validated job, which waits for the outcome of the sending run."""

    message: TaskMessage
    queue: str
    job: Any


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
    sends: Sends = Sends.AT_ONCE
    # The sends and other writes that commit with the job's outcome.
    held: list[HeldSend | Callable[[], object]] = field(default_factory=list)
    # Those that the task's body has made, such as its replacement. None until it ends.
    held_by_body: list[HeldSend | Callable[[], object]] | None = None
    has_started: bool = False
    # Whether Celery has handled the task's end.
    is_reported: bool = False
    # Celery's Request, if the task was stopped at its hard time limit.
    timed_out_request: Any = None
    # Whether Celery has asked the broker to deliver the message again.
    is_requeued: bool = False
    # The final states of other tasks that were read in advance, by Celery id.
    known_states: dict[str, dict[str, Any]] = field(default_factory=dict)

    def end_body(self) -> None:
        """Hold all further sends. If Celery revises the task's end, start over."""
        if self.held_by_body is None:
            self.held_by_body = self.held
        self.sends, self.held = Sends.HELD, [*self.held_by_body]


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
        run.sends = Sends.AT_ONCE  # For threads that outlive the task.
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


def with_outcome(write: Callable[P, object]) -> Callable[P, None]:
    """Decorate a write, so that it waits for the job's outcome whenever sends do."""

    @wraps(write)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> None:
        if (run := get_current_run()) is not None and run.sends is Sends.HELD:
            run.held.append(partial(write, *args, **kwargs))
        else:
            write(*args, **kwargs)

    return wrapper
