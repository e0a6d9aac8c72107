"""Options, task settings and a gate that blocks jobs, for tests that start workers."""

import contextlib
import fcntl
import os
from collections import Counter
from pathlib import Path

from django.test import override_settings

from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job
from django_leasequeue.worker.options import WorkerOptions

# LEASEQUEUE settings that make workers load tests.support.tasks.worker_tasks.
SETTINGS = {"TASK_MODULES": ["tests.support.tasks.worker_tasks"]}


def with_worker_tasks(**settings):
    """Return an override_settings() under which the tasks in worker_tasks can be dispatched."""
    return override_settings(LEASEQUEUE={**SETTINGS, **settings})


def options(**overrides):
    """Return WorkerOptions for the default test database, with the given overrides."""
    defaults = {
        "queues": "*",
        "exclude": "",
        "database": "default",
        "processes": 1,
        "threads": 2,
        "async_tasks": 2,
        "shutdown_timeout": 30,
    }
    return WorkerOptions(**{**defaults, **overrides})


def status_counts():
    """Return the number of jobs in each status."""
    return Counter(Job.objects.values_list("status", flat=True))


def expire_leases(jobs):
    """Expire the leases of the running jobs in the queryset `jobs`."""
    return jobs.running().update(processing_until=DatabaseNow(-3600))


class Gate:
    """A file lock that blocks the task worker_tasks.pass_gate, and a log of its completed runs."""

    def __init__(self, directory):
        self.path = str(directory / "runs")
        Path(self.path).touch()
        self._lock_fd = os.open(f"{self.path}.gate", os.O_CREAT | os.O_RDWR)
        fcntl.flock(self._lock_fd, fcntl.LOCK_EX)

    def open(self):
        """Release the lock, so that all waiting tasks continue."""
        fcntl.flock(self._lock_fd, fcntl.LOCK_UN)

    def close(self):
        os.close(self._lock_fd)

    def runs(self):
        """Return (pid, label) for each run that has passed the gate."""
        lines = Path(self.path).read_text().splitlines()
        return [tuple(line.split(" ", 1)) for line in lines]


@contextlib.contextmanager
def gate(directory):
    """Yield a Gate that blocks tasks until its open() method is called."""
    instance = Gate(directory)
    try:
        yield instance
    finally:
        instance.close()
