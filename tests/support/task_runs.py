"""Run functions as tasks without a worker, by a claim made by hand or of a real row."""

import asyncio
import contextlib
import json
import threading
import uuid
from datetime import UTC, datetime
from unittest import mock

from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.jobs.queues import QueueSelection
from django_leasequeue.models import Job
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.run import runner
from django_leasequeue.worker.run.connection_threads import ConnectionThreads

NAME = "tests.made"
WORKER = "host:1"


def claimed(*args, **fields):
    """Return a ClaimedJob with these arguments for its task, as if a row had been claimed."""
    values = {
        "id": 41,
        "queue": "default",
        "task": NAME,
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
        "buffer": 30.0,
    }
    return ClaimedJob(**{**values, **fields})


def context_of(job, stopping=None):
    """Return the context that a worker would pass for the job."""
    return JobContext(job, None, stopping or threading.Event())


@contextlib.contextmanager
def registered(function, *, name=NAME, **options):
    """Register the function as a task of that name for the length of the block."""
    with mock.patch.dict(registry._tasks):
        registry.register(TaskOptions(name=name, func=function, **options))
        yield


def run(function, *args, options=None, job=None, context=None, **fields):
    """Run a function as the task of a job with these arguments; return the outcome."""
    job = job or claimed(*args, **fields)
    with registered(function, **(options or {})):
        return runner.run(job, context or context_of(job))


def arun(function, *args, options=None, job=None, context=None, **fields):
    """Run a coroutine function by the event loop, else as run() does."""
    job = job or claimed(*args, **fields)
    with registered(function, **(options or {})):
        return asyncio.run(arun_here(job, context or context_of(job)))


async def arun_here(job, context):
    """Run the job of a coroutine function in this event loop."""
    threads = ConnectionThreads()
    try:
        return await runner.arun(job, context, threads)
    finally:
        threads.close()


def claim(limit=1):
    """Claim jobs as a worker does."""
    found = Job.objects.claim(QueueSelection(), limit, uuid.uuid4(), WORKER)
    jobs = found.jobs
    if found.solo_due and not jobs:
        jobs = Job.objects.claim(
            QueueSelection(), limit, uuid.uuid4(), WORKER, alone=True
        ).jobs
    return jobs[0] if limit == 1 and jobs else jobs
