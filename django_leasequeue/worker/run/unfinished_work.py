"""Find the coroutines and the calls in threads that async runs have left behind."""

import asyncio
from collections.abc import Iterable
from concurrent.futures import Future
from typing import Any

from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.worker.run.stacks import get_job_of_task

# The job of each unfinished call in an event loop's default executor.
_jobs_by_helper_call: dict[Future[Any], ClaimedJob | None] = {}


def track_helper_call(call: Future[Any], job: ClaimedJob | None) -> None:
    """Count a call in the event loop's default executor as the job's work until it ends."""
    _jobs_by_helper_call[call] = job
    call.add_done_callback(_jobs_by_helper_call.pop)


def get_jobs_with_unfinished_work(
    loop: asyncio.AbstractEventLoop, ignored_tasks: Iterable[asyncio.Task[Any] | None]
) -> set[ClaimedJob | None]:
    """Return the jobs that have an asyncio task or a call in the default executor.

    This inspects every task of the loop, so it is too slow to call after every run.
    """
    tasks = asyncio.all_tasks(loop).difference(ignored_tasks)
    return {*map(get_job_of_task, tasks), *_jobs_by_helper_call.copy().values()}
