"""A worker keeps taking jobs, or else health checks and why() report that it doesn't."""

import os
import signal
import sys
from contextlib import contextmanager
from datetime import timedelta

import pytest

from django_leasequeue import db
from django_leasequeue.jobs import thread_usage
from django_leasequeue.models import Job, Queue, Worker
from django_leasequeue.monitoring.health import Limits, health
from django_leasequeue.worker.chores import heartbeat
from django_leasequeue.worker.in_process import InProcessWorker
from django_leasequeue.worker.reporting.drain import DrainProgress
from django_leasequeue.worker.stopping import StopLevel
from django_leasequeue.worker.supervisor import child_process
from django_leasequeue.worker.supervisor.supervisor import Supervisor
from tests import tasks
from tests.support.factories import make_worker
from tests.support.helpers import eventually, in_thread, worker_environment
from tests.support.job_rows import row
from tests.support.tasks import halts
from tests.support.workers import options

SETTINGS = {"TASK_MODULES": [halts.__name__], "STALL_TIMEOUT": 3}


@pytest.fixture(autouse=True)
def report_halts_soon(monkeypatch, settings):
    settings.LEASEQUEUE = {"TASK_MODULES": [halts.__name__]}
    monkeypatch.setattr(heartbeat, "HEARTBEAT_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr(os, "environ", worker_environment({}))
    monkeypatch.setattr(thread_usage, "_HALT_SECONDS", 1)


@contextmanager
def running(worker_class, **overrides):
    worker = worker_class(options(**overrides), DrainProgress())
    with in_thread(worker.run):
        try:
            yield worker
        finally:
            worker.stop.request(StopLevel.IMMEDIATE, "the test is done")


def count_reports(job, **limits):
    """Return how many of the health check and why() report a halt."""
    warnings = health("default", Limits(**limits)).warnings
    kinds = [entry.kind for entry in (*warnings, *job.why())]
    return kinds.count("halted") + kinds.count("worker_halted")


def test_child_exceeds_max_jobs_until_it_can_be_replaced(worker, announcement):
    for _ in range(2):
        tasks.announce_then_wait.dispatch(announcement.path)
        tasks.add.dispatch(1, 2)
    job = tasks.add.dispatch(1, 2).job
    process = worker("--processes=1", "--threads=2", "--max-jobs=2")
    old = int(announcement.wait())
    eventually(lambda: row(job)["status"] == "succeeded")
    assert process.output.count("is ready as worker") == 2
    os.kill(old, signal.SIGKILL)
    eventually(lambda: process.output.count("it has run 2 jobs") == 2)
    announcement.release(2)


def test_job_that_hangs_on_an_abandoned_lock_runs_again(worker_process):
    job = halts.use_lock.dispatch().job
    halts.leave_lock_held.dispatch()
    process = worker_process("--processes=1", "--drain", settings=SETTINGS)
    assert process.wait() == 1  # The job that timed out has failed.
    job.refresh_from_db()
    assert (job.status, job.claims, job.attempts, job.recoveries) == (
        "succeeded",
        2,
        1,
        0,
    )
    assert job.redelivered
    assert "worker_stalled" in str(job.events)
    assert "--shutdown-timeout" not in process.output


def test_old_child_is_reported_if_its_replacement_never_gets_ready(
    monkeypatch, announcement
):
    command = [sys.executable, "-c", "raise SystemExit(1)"]
    with running(Supervisor, processes=1, threads=1, max_jobs=1):
        eventually(lambda: Worker.objects.filter(idle_seconds__gt=0).exists())
        monkeypatch.setattr(child_process, "build_child_command", lambda _: command)
        tasks.announce_then_wait.dispatch(announcement.path)
        announcement.wait()
        job = tasks.add.dispatch(1, 2).job
        eventually(lambda: count_reports(job) == 2)
        assert Worker.objects.get().stalled_at is None


@pytest.mark.slow
@pytest.mark.parametrize("worker_class", [Supervisor, InProcessWorker])
def test_claim_resets_idle_time_and_busy_threads_stop_it(worker_class, announcement):
    def get_idle_seconds():
        return Worker.objects.values_list("idle_seconds", flat=True).first()

    with running(worker_class, processes=1, threads=1):
        eventually(get_idle_seconds)
        eventually(lambda: tasks.add.dispatch(1, 2) and get_idle_seconds() == 0)
        tasks.announce_then_wait.dispatch(announcement.path)
        announcement.wait()
        later = db.database_now("default") + timedelta(seconds=2)
        eventually(Worker.objects.filter(last_seen_at__gt=later, idle_seconds=0).exists)
        announcement.release()


def test_suspects_that_wait_for_their_process_are_no_halt(announcement):
    tasks.announce_then_wait.dispatch(announcement.path)
    tasks.add.dispatch(1, 2)
    Job.objects.update(suspect=1, recoveries=1)
    with running(Supervisor, processes=1):
        announcement.wait()
        later = db.database_now("default") + timedelta(seconds=2)
        at_work = Worker.objects.filter(last_seen_at__gt=later, idle_seconds=0)
        eventually(lambda: at_work.count() == 2)
        announcement.release()


def test_full_async_tasks_are_reported():
    halts.wait_until_stopped.dispatch()
    job = tasks.add.dispatch(1, 2).job
    with running(InProcessWorker, async_tasks=1):
        eventually(lambda: count_reports(job) == 2)


@pytest.mark.parametrize(
    ("worker_fields", "job_fields", "expected"),
    [
        ({}, {}, 2),
        ({"idle_seconds": 0}, {}, 0),
        ({"idle_seconds": None}, {}, 0),
        ({"queues": ["mail"]}, {}, 0),
        ({"last_seen_at": db.DatabaseNow(-90)}, {}, 0),
        ({}, {"run_at": db.DatabaseNow()}, 0),
        ({}, {"unblocked_at": db.DatabaseNow()}, 0),
    ],
)
def test_halt_needs_an_idle_worker_and_a_waiting_job(
    monkeypatch, worker_fields, job_fields, expected
):
    monkeypatch.setattr(thread_usage, "_HALT_SECONDS", 600)
    job, long_ago = tasks.add.dispatch(1, 2).job, db.DatabaseNow(-900)
    make_worker(tasks=[job.task])
    Worker.objects.update(**{"idle_seconds": 900} | worker_fields)
    Job.objects.update(**{"run_at": long_ago, "created_at": long_ago} | job_fields)
    assert count_reports(job) == expected
    assert health("default", Limits(max_age=None, need_workers=False)).is_well
    Queue.objects.pause("default")
    assert count_reports(job) == 0
