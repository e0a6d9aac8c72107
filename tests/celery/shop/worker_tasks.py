"""Celery tasks for the tests of real workers, which load them through `imports`."""

import os
import subprocess
import time
from unittest import mock

from celery import signals
from celery.exceptions import SoftTimeLimitExceeded
from django.dispatch import receiver

from django_leasequeue.contrib.celery.run import limits
from django_leasequeue.models import Job
from django_leasequeue.signals import job_settled
from tests.celery.shop.celery import app
from tests.support.helpers import DEADLINE
from tests.tasks import _append, announce_then_wait

SETTINGS = {"CELERY_IMPORTS": [__name__]}


@signals.worker_process_init.connect
@signals.worker_process_shutdown.connect
def print_signal(signal, **kwargs):
    # One write, so that another process's output can't come before the line break.
    os.write(1, f"{signal.name} in {os.getpid()}\n".encode())


if os.environ.get("PRINT_ENDS_OF_TASKS"):

    @signals.task_revoked.connect(weak=False)
    def print_revoked(terminated, **kwargs):
        os.write(1, f"task_revoked with {terminated=}\n".encode())

    @receiver(job_settled, weak=False)
    def print_settled(claimed, **kwargs):
        os.write(1, f"job_settled for {claimed.id}.\n".encode())


@app.task(shared=False)
def wait(path, word):
    return announce_then_wait(path, word)


@app.task(shared=False, acks_late=True)
def wait_with_acks_late(path, word):
    return announce_then_wait(path, word)


@app.task(shared=False, autoretry_for=[Exception])
def query_for_ever(path):
    _append(path, "querying")
    try:
        while Job.objects.exists():
            time.sleep(0.01)
    finally:
        _append(path, "stopped")


@app.task(shared=False)
def announce(path, word):
    _append(path, word)


@app.task(shared=False, bind=True)
def keep_state(self, path, word):
    self.word = word
    announce_then_wait(path, word)
    return self.word


@app.task(shared=False, bind=True, track_started=True)
def report_progress(self, path):
    announce_then_wait(path)
    self.update_state(state="PROGRESS", meta={"current": 1, "total": 2})
    announce_then_wait(path)


@app.task(shared=False, soft_time_limit=3600)
def sleep_beyond_soft_limit():
    try:
        later = limits.clock.now() + 3600
        with mock.patch.object(limits, "clock", mock.Mock(now=lambda: later)):
            time.sleep(10 * DEADLINE)
    except SoftTimeLimitExceeded:
        return "cleaned up"


@app.task(shared=False, time_limit=3)
def refuse_to_stop(path):
    _append(path, str(os.getpid()))
    # No signal handler runs during this call.
    sum(range(10**15))


@app.task(shared=False, time_limit=1)
def catch_errors_of_slow_cleanup(path):
    try:
        try:
            time.sleep(10 * DEADLINE)
        finally:
            time.sleep(10 * DEADLINE)  # As at the exit of a thread pool.
    except Exception:
        _append(path, "caught")


@app.task(shared=False)
def run_program(path):
    subprocess.run(["sh", "-c", f"echo started > {path}; exec sleep 600"], check=True)


@app.task(shared=False, acks_late=True)
def run_program_with_acks_late(path):
    run_program(path)
