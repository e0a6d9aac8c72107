"""Record the run that a thread or coroutine belongs to."""

from contextvars import Context, ContextVar
from typing import TYPE_CHECKING

from django_leasequeue.jobs.leases.claimed_job import ClaimedJob

if TYPE_CHECKING:
    from django_leasequeue.worker.run.runs import Run

_current_run: ContextVar["Run | None"] = ContextVar("leasequeue_run", default=None)


def set_current_run(run: "Run | None") -> None:
    """Set the run of this thread or coroutine, whose transactions then renew its lease."""
    _current_run.set(run)


def get_current_run() -> "Run | None":
    """Return the run of this thread or coroutine, if any."""
    return _current_run.get()


def get_job_of_context(context: Context) -> ClaimedJob | None:
    """Return the job that the code in a contextvars context belongs to, if any."""
    run = context.get(_current_run)
    return None if run is None else run.job
