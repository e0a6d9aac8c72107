"""Helpers for the tests of loops, sleeps and signals."""

from collections import UserList
from contextlib import contextmanager

import pytest

from django_leasequeue.backoff import Fixed
from django_leasequeue.exceptions import JobFailed
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.models import Effect
from tests.support.job_rows import temporary_task


@contextmanager
def job_of(function, **options):
    """Yield a job of a temporary task that takes only the context, and is retried in a minute."""
    with temporary_task(
        function, takes_context=True, backoff=Fixed(60), **options
    ) as task:
        yield task.dispatch().job


def outcomes(**options):
    """Run the due jobs, and return the outcome of each run."""
    return [run.word for run in run_jobs(**options)]


def run_until_failure():
    """Run the due jobs until one fails, and return the last line of its traceback.

    The other lines quote the test's source, which may contain the expected message.
    """
    with pytest.raises(JobFailed):
        run_jobs()
    return Job.objects.get().errors[-1]["traceback"].splitlines()[-1]


def create_rows(names):
    Effect.objects.bulk_create(Effect(name=name) for name in names)


def copied_rows():
    """Return the joined names of the rows that long_tasks.copy_rows has created."""
    return "".join(row.name for row in Effect.objects.filter(pid=1).order_by("pk"))


def finish(function, **options):
    """Run a job of the function through its sleeps and retries, and return its result."""
    with job_of(function, **options) as job:
        run_jobs(through=3600)
        return job.wait()


class Record(UserList):
    """A list that outlives a job's runs, as a table would, so a loop's function may change it."""


class Service:
    """A stand-in for a library. `service(name)` raises the next of that name's errors, if any."""

    def __init__(self, **errors):
        self.errors, self.calls = errors, []

    def __call__(self, name):
        self.calls.append(name)
        if self.errors.get(name):
            raise self.errors[name].pop(0)
