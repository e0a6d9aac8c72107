"""Dispatches runaway jobs, and terminates them while the faults are injected."""

import random
import threading
import time

from django.db import Error, connection

from benchmarks.chaos.verdict import count_terminated_runs
from benchmarks.harness.stress import DRAIN_TIMEOUT_SECONDS
from benchmarks.tasks import runaway
from django_leasequeue import JobSpec
from django_leasequeue.models import Job
from django_leasequeue.states import FINAL, Status

# The concurrency keys of the jobs in a batch. The second job waits for the first one's slot.
KEYS = ["runaway", "runaway", None]
MAX_POLL_INTERVAL_SECONDS = 2.0
# Faults may end every run before its supervisor does. Up to this many batches then follow
# after the last fault.
MAX_EXTRA_BATCHES = 3


class Terminator:
    """Dispatches batches of runaway jobs from a thread, and terminates each job once."""

    def __init__(self, directory, seed):
        self._directory, self._rng = directory, random.Random(seed)
        # The ids of the jobs that were dispatched, and of those whose cancel() succeeded.
        self.added, self._requested = [], set()
        self._extra_batches, self._is_stopping, self._is_done = 0, False, False
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop(self):
        """Let the thread end after its current batch."""
        self._is_stopping = True

    def join(self):
        """Wait for the thread to end, and return a list of problems."""
        self._thread.join(DRAIN_TIMEOUT_SECONDS)
        return [] if self._is_done else ["The terminator did not finish."]

    def _run(self):
        while not self._is_done:
            time.sleep(self._rng.uniform(0, MAX_POLL_INTERVAL_SECONDS))
            try:
                self._poll()
            except Error:
                connection.close()  # The server was killed, or the database is locked.
        connection.close()

    def _poll(self):
        # Read the jobs, because a dispatch that raised an error may have stored them.
        if jobs := list(Job.objects.of_task(runaway).exclude(status__in=FINAL)):
            for job in jobs:
                self._terminate_if_started(job)
        elif not self._is_stopping:
            self._dispatch()
        elif self._needs_extra_batch():
            self._dispatch()
            self._extra_batches += 1
        else:
            self._is_done = True

    def _needs_extra_batch(self):
        # If a job has outlasted its termination, the test has failed anyway.
        survivors = Job.objects.of_task(runaway).exclude(status=Status.CANCELLED)
        return self._extra_batches < MAX_EXTRA_BATCHES and not (
            count_terminated_runs() or survivors.exists()
        )

    def _dispatch(self):
        specs = [
            JobSpec(runaway, [str(self._directory)], concurrency=key) for key in KEYS
        ]
        self.added += [job.pk for job, _ in Job.objects.dispatch_many(specs)]

    def _terminate_if_started(self, job):
        # Repeating the request would hide the loss of the first one.
        if job.status != Status.RUNNING or job.pk in self._requested:
            return
        has_started = (self._directory / f"runaway-{job.pk}-{job.claims}").exists()
        if has_started and job.cancel(terminate=True):
            self._requested.add(job.pk)
