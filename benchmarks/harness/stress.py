"""Starts and ends a stress test whose workers are killed."""

import contextlib
import subprocess
import sys
import time

from benchmarks.harness.database import ROOT, environment
from benchmarks.harness.killable import Worker
from benchmarks.harness.versions import copy_package
from django_leasequeue import clock

# Seconds to wait for all jobs to finish after the last fault, and for a worker to stop.
DRAIN_TIMEOUT_SECONDS, STOP_TIMEOUT_SECONDS = 600, 300


def start_workers(stack, databases, directory, beside=None, **options):
    """Return a running Worker for each DATABASES entry. The ExitStack kills them.

    Every second worker runs the package of `beside`, which is a commit or a checkout.
    """
    other_version = None
    if beside:
        other_version = directory / "other-version"
        other_version.mkdir()
        copy_package(beside, other_version)
    workers = []
    for number, db_settings in enumerate(databases):
        version = other_version if number % 2 else None
        worker = Worker(number, db_settings, directory, version=version, **options)
        workers.append(stack.enter_context(contextlib.closing(worker)))
    return workers


def start_dispatcher(stack, module, db_settings, directory, seed, *arguments):
    """Start a process that dispatches jobs until its stdin is closed. The ExitStack kills it."""
    ids_file = directory / f"added-{seed}"
    process = subprocess.Popen(
        [sys.executable, "-m", module, ids_file, str(seed), *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        cwd=ROOT,
        env=environment(db_settings),
    )
    stack.callback(process.kill)
    return process


def stop_dispatchers(dispatchers):
    """Stop the dispatchers, and return the output of each."""
    return [
        process.communicate(timeout=DRAIN_TIMEOUT_SECONDS)[0] for process in dispatchers
    ]


def read_added_ids(directory):
    """Return the ids of the jobs that the dispatchers reported as added."""
    files = directory.glob("added-*")
    return [int(line) for path in files for line in path.read_text().splitlines()]


def wait_until_drained():
    """Wait until all jobs have finished or the time is up, and return the seconds waited."""
    from django_leasequeue.models import Job
    from django_leasequeue.states import FINAL

    unfinished, began = Job.objects.exclude(status__in=FINAL), clock.now()
    while unfinished.exists() and clock.now() < began + DRAIN_TIMEOUT_SECONDS:
        time.sleep(0.2)
    return clock.now() - began


def stop_workers(workers):
    """Stop the workers gracefully, and return a list of problems."""
    codes = [worker.stop_gracefully(STOP_TIMEOUT_SECONDS) for worker in workers]
    return [] if set(codes) == {0} else [f"The workers exited with {codes}."]


def print_logs(workers):
    """Print the end of each worker's log."""
    for worker in workers:
        print(f"--- Worker {worker.number}:\n{worker.output()[-20000:]}")


def format_counts(counts):
    """Return text such as "2 child, 1 supervisor" for a mapping of names to counts."""
    return ", ".join(f"{n} {name}" for name, n in sorted(counts.items())) or "none"
