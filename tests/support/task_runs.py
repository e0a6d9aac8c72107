"""Run functions as tasks without a worker, using a fake ClaimedJob or a really claimed row."""

import asyncio
import contextlib
import json
import threading
import uuid
from collections import namedtuple
from datetime import UTC, datetime
from unittest import mock

from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.models import Job
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.tasks.queue_selection import QueueSelection
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.run import runner
from django_leasequeue.worker.run.connection_threads import DatabaseThreadPool

TASK_NAME = "tests.made"
WORKER = "host:1"
AtomicResult = namedtuple("AtomicResult", "outcome store_result")


def make_claimed_job(*args, **fields):
    """Build a ClaimedJob with the given task arguments, without using the database."""
    values = {
        "id": 41,
        "queue": "default",
        "task": TASK_NAME,
        "args": json.dumps(args),
        "kwargs": "{}",
        "meta": "{}",
        "attempts": 0,
        "max_attempts": 1,
        "recoveries": 0,
        "lost_alone": 0,
        "claims": 1,
        "round": 1,
        "concurrency_key": None,
        "errors_text": "[]",
        "worker": WORKER,
        "token": uuid.uuid4(),
        "claimed_at": datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC),
        "lease": 300.0,
        "safety_buffer": 30.0,
    }
    return ClaimedJob(**{**values, **fields})


def make_context(job, stopping=None):
    """Return the JobContext that a worker would pass to the job's task."""
    return JobContext(job, None, stopping or threading.Event())


@contextlib.contextmanager
def registered_task(function, *, name=TASK_NAME, **options):
    """Register `function` as the task `name` for the duration of the block."""
    with mock.patch.dict(registry._tasks_by_name):
        registry.register(TaskOptions(name=name, func=function, **options))
        yield


def run(function, *args, options=None, job=None, context=None, **fields):
    """Run `function` as a job's task with the given arguments, and return the outcome."""
    job = job or make_claimed_job(*args, **fields)
    with registered_task(function, **(options or {})):
        return runner.run_task(job, context or make_context(job))


def run_atomic_task(job, context, settle):
    """Run the job of an atomic task, and store its success with `settle(job, outcome)`."""
    outcome = runner.run_task(
        job, context, settle=lambda job, outcome, using: settle(job, outcome)
    )
    return AtomicResult(outcome, context.settle_result)


def arun(function, *args, options=None, job=None, context=None, **fields):
    """Like run(), but run a coroutine function in a new event loop."""
    job = job or make_claimed_job(*args, **fields)
    with registered_task(function, **(options or {})):
        return asyncio.run(arun_in_current_loop(job, context or make_context(job)))


async def arun_in_current_loop(job, context):
    """Run a job with an async task in the current event loop, and return the outcome."""
    threads = DatabaseThreadPool()
    try:
        return await runner.arun_task(job, context, threads)
    finally:
        threads.close()


def claim(limit=1):
    """Claim jobs as a worker does. Return a list, or the job itself if `limit` is 1 and
    one is due.
    """
    result = Job.objects.claim(QueueSelection(), limit, uuid.uuid4(), WORKER)
    jobs = result.jobs
    if result.has_due_isolated_jobs and not jobs:
        jobs = Job.objects.claim(
            QueueSelection(), limit, uuid.uuid4(), WORKER, alone=True
        ).jobs
    return jobs[0] if limit == 1 and jobs else jobs
