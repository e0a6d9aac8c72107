"""The IMMEDIATE setting, which runs a job in the process that dispatches it.

True is for development, and runs the job when the dispatch commits. "eager" is for
tests, which may never commit, and is implemented in testing/eager.py.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING

from django.core.exceptions import ObjectDoesNotExist
from django.db import connections, transaction
from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.conf import conf
from django_leasequeue.dedup import DispatchOutcome
from django_leasequeue.jobs.workflows import dependencies
from django_leasequeue.states import Blocked
from django_leasequeue.utils.caller_warnings import warn_at_caller
from django_leasequeue.utils.private_api.transactions import is_test_case_atomic_block

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# The app config sets these two functions, because this layer must not import the worker.
#: Runs a job, given its id and database alias. Returns the job's resulting status, or
#: None if the job wasn't run.
immediate_job_runner: Callable[[int, str], str | None] | None = None
#: Runs the jobs of one dispatch in eager mode, given the jobs and their database alias.
eager_job_runner: Callable[[list[Job], str], None] | None = None
#: The names of the tasks that extensions.add_polling_task() has declared.
polling_task_names: set[str] = set()

_should_warn_in_test_case = ContextVar("leasequeue_warn_in_test_case", default=True)


def run_if_immediate(
    dispatches: Iterable[tuple[Job, DispatchOutcome]], using: str
) -> None:
    """Run newly dispatched jobs in this process if the IMMEDIATE setting is enabled.

    With True, the jobs run when the caller's transaction commits, or immediately
    outside a transaction. The instances are then refreshed from the database.
    """
    if not conf.immediate:
        return
    if conf.immediate == "eager":
        assert eager_job_runner is not None
        # Include the existing job of a duplicate, since no worker will run it either.
        eager_job_runner([job for job, _ in dispatches], using)
        return
    jobs = [job for job, outcome in dispatches if outcome is DispatchOutcome.ADDED]
    if not jobs:
        return
    connection = connections[using]
    if is_test_case_atomic_block(connection, 0) and _should_warn_in_test_case.get():
        _warn_that_job_does_not_run()
    # on_commit() isn't available under manual transaction management.
    if connection.in_atomic_block or connection.get_autocommit():
        transaction.on_commit(partial(_run_immediately, jobs, using), using=using)


def continue_if_immediate(job: Job, using: str) -> None:
    """Run a job that was sent a signal as if it were new, since no worker will run it."""
    run_if_immediate([(job, DispatchOutcome.ADDED)], using)


@contextmanager
def suppress_test_case_warning() -> Iterator[None]:
    """Don't warn about jobs that stay pending in this block, because the test expects them to."""
    token = _should_warn_in_test_case.set(False)
    try:
        yield
    finally:
        _should_warn_in_test_case.reset(token)


def _warn_that_job_does_not_run() -> None:
    warn_at_caller(
        "LEASEQUEUE['IMMEDIATE'] = True runs a job when its transaction commits, but this "
        "test's transaction never commits, so the job stays pending. In your tests, set "
        "IMMEDIATE to 'eager' to run each job when it is dispatched, or set it to False and "
        "call django_leasequeue.testing.run_jobs()."
    )


def _run_immediately(jobs: list[Job], using: str) -> None:
    """Run the jobs, and then any dependent jobs that they unblock."""
    assert immediate_job_runner is not None
    remaining = deque(jobs)
    while remaining:
        job = remaining.popleft()
        status = immediate_job_runner(job.pk, using)
        # This call didn't run the job. A job that depends on other jobs still needs a
        # refresh, because it may have been run or cancelled when they finished.
        if status is None and job.blocked != Blocked.AWAITS_JOBS:
            continue
        try:
            job.refresh_from_db(using=using)
        except ObjectDoesNotExist:
            # The row was deleted as soon as the job finished.
            job.status = status or job.status
        if status is not None:
            rows: QuerySet[Job] = QuerySet(type(job), using=using)
            ids = dependencies.get_dependent_job_ids(rows, job.pk, job.group)
            remaining += (
                db.filter_by_ids(rows, ids)
                .exclude(blocked=Blocked.AWAITS_JOBS)
                .order_by("pk")
            )
