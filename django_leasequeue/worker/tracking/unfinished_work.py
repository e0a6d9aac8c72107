"""Find the coroutines and the calls in threads that async runs have left behind."""

import asyncio
from concurrent.futures import Future
from typing import Any

from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.worker.tracking.stacks import get_job_of_task

# The job of each unfinished call in a thread pool.
_jobs_by_helper_call: dict[Future[Any], ClaimedJob | None] = {}


def track_helper_call(call: Future[Any], job: ClaimedJob | None) -> None:
    """Count a call in a thread pool as the job's work until it ends."""
    _jobs_by_helper_call[call] = job
    # Both EventLoopExecutor and the optional patch of submit() may track the call.
    call.add_done_callback(lambda done: _jobs_by_helper_call.pop(done, None))


def get_jobs_with_unfinished_work() -> set[ClaimedJob | None]:
    """Return the jobs that have another asyncio task or a call in a thread pool.

    This inspects every task of the running loop, so it is too slow to call after every run.
    """
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    return {*map(get_job_of_task, tasks), *_jobs_by_helper_call.copy().values()}
