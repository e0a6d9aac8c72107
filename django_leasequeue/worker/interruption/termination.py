"""Cut a terminated run short inside its process.

Cancelling an async run's coroutine can spare the process. Any other run has its SQL
statements rejected until the process exits.
"""

import asyncio
import threading
from contextlib import suppress

from django_leasequeue import clock
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.outcomes import Outcome, Succeeded
from django_leasequeue.utils.private_api.postgresql import get_pool_thread_prefixes
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.interruption.programs import has_running_programs
from django_leasequeue.worker.interruption.timeout import TIMEOUT_GRACE_SECONDS
from django_leasequeue.worker.patches.programs import get_owner
from django_leasequeue.worker.tracking.unfinished_work import (
    get_jobs_with_unfinished_work,
)

_MIN_POLL_SECONDS, _MAX_POLL_SECONDS = 0.02, 0.5
# A run may start these threads, but they outlive it to serve other runs.
_WORKER_THREAD_PREFIXES = ("leasequeue-", "asyncio_")


class RunTerminated(BaseException):
    """Raised by the SQL statements of a terminated run.

    It isn't an Exception, so that a task which skips failed items doesn't carry on.
    """


def reject_statements(context: JobContext) -> None:
    """Cancel the run's current SQL statements, and reject all further ones."""

    def make_error() -> RunTerminated:
        _mark_terminated(context)
        return RunTerminated(f"Job {context.job_id} was terminated.")

    if canceller := context.limit.statement_canceller:
        canceller.reject_new_statements(make_error)


def try_to_terminate(job: ClaimedJob, context: JobContext) -> bool:
    """Have a started run's coroutine cancelled. Any thread may call this, repeatedly.

    Return False if the run has no coroutine, or is still going on after its grace period.
    """
    if job.event_loop is None:
        return False
    if context.termination_deadline is None:
        context.termination_deadline = clock.now() + TIMEOUT_GRACE_SECONDS
    with suppress(RuntimeError):  # The loop may have been closed.
        job.event_loop.call_soon_threadsafe(_cancel_task, context)
    # If the run is over, a slow write of its outcome is no reason to end the process.
    return job.thread_id is None or clock.now() < context.termination_deadline


def _mark_terminated(context: JobContext) -> None:
    context.was_terminated = True
    # Otherwise a step would record the termination as its own error.
    context.end()


def _cancel_task(context: JobContext) -> None:
    if context.main_task is None or context.has_ended:
        return
    _mark_terminated(context)
    # A second cancellation would cut short the task's cleanup after its timeout.
    if not context.limit.was_interrupted:
        if canceller := context.limit.statement_canceller:
            canceller.cancel()
        context.main_task.cancel("Its job was terminated.")


async def wait_for_leftovers(
    job: ClaimedJob, context: JobContext, outcome: Outcome
) -> None:
    """Hold back the outcome of a run that is being terminated until all of its work has ended."""
    if context.termination_deadline is None or isinstance(outcome, Succeeded):
        return
    seconds = _MIN_POLL_SECONDS
    while not context.told_why:
        # Sleep first, so that the loop starts to finalize the task's async generators.
        await asyncio.sleep(seconds)
        if not _has_leftovers(job):
            return
        seconds = min(seconds * 2, _MAX_POLL_SECONDS)


def _has_leftovers(job: ClaimedJob) -> bool:
    # A run's first query may have opened a connection pool, whose threads serve all runs.
    shared_prefixes = (*_WORKER_THREAD_PREFIXES, *get_pool_thread_prefixes())
    return (
        job in get_jobs_with_unfinished_work()
        or any(
            get_owner(thread) is job
            for thread in threading.enumerate()
            if not thread.name.startswith(shared_prefixes)
        )
        or (job.has_programs and has_running_programs(job))
    )
