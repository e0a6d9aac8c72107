"""A worker keeps taking jobs, or else health checks and why() report that it doesn't."""

import os
import signal
import sys
from contextlib import contextmanager

import pytest
from django.db import OperationalError, connection

from django_leasequeue import db
from django_leasequeue.models import Job, Queue, Worker
from django_leasequeue.monitoring.health import Limits, health
from django_leasequeue.worker.child.claimer import Claimer
from django_leasequeue.worker.drain import DrainProgress
from django_leasequeue.worker.in_process import InProcessWorker
from django_leasequeue.worker.stopping import StopLevel
from django_leasequeue.worker.supervisor import child_process, heartbeat
from django_leasequeue.worker.supervisor.supervisor import Supervisor
from tests import tasks
from tests.support.factories import make_worker
from tests.support.helpers import eventually, in_thread
from tests.support.job_rows import row
from tests.support.tasks import halts
from tests.support.workers import options

SETTINGS = {"TASK_MODULES": [halts.__name__], "STALL_TIMEOUT": 3}


@pytest.fixture(autouse=True)
def report_halts_soon(monkeypatch, settings):
    settings.LEASEQUEUE = {"TASK_MODULES": [halts.__name__]}
    monkeypatch.setattr(heartbeat, "HEARTBEAT_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr(heartbeat, "_MAX_HALT_SECONDS", 0.3)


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
    problems = health("default", Limits(**limits)).problems
    kinds = [entry.kind for entry in (*problems, *job.why())]
    return kinds.count("stalled") + kinds.count("worker_halted")


def wait_for_recovery(job):
    eventually(lambda: row(job)["status"] == "succeeded")
    eventually(lambda: not Worker.objects.stalled().exists())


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


@pytest.mark.parametrize(
    "code", ["raise SystemExit(1)", "import signal; signal.pause()"]
)
def test_child_that_never_gets_ready_is_reported(monkeypatch, code):
    monkeypatch.setattr(
        child_process, "build_child_command", lambda _: [sys.executable, "-c", code]
    )
    job = tasks.add.dispatch(1, 2).job
    with running(Supervisor):
        eventually(lambda: count_reports(job) == 2)
    assert not Worker.objects.exists()


def test_failing_claims_are_reported_until_one_succeeds(monkeypatch):
    claim, is_failing, reports = Claimer._execute_claim, True, []

    def fail(self, *args):
        # The retry of a failed claim only looks for the jobs that the claim may have taken.
        if is_failing and self._unanswered_claim_sent_at is None:
            raise OperationalError("no")
        return claim(self, *args)

    monkeypatch.setattr(Claimer, "_execute_claim", fail)
    monkeypatch.setattr(
        heartbeat.Heartbeat, "reset_halt", lambda _, n: reports.append(n)
    )
    job = tasks.add.dispatch(1, 2).job
    with running(InProcessWorker):
        eventually(lambda: count_reports(job) == 2)
        assert not reports
        is_failing = False
        wait_for_recovery(job)


@pytest.mark.skipif(connection.vendor == "sqlite", reason="SQLite has no row locks")
def test_locked_job_is_reported(second_connection):
    job = tasks.add.dispatch(1, 2).job
    with second_connection.cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute(
            f"SELECT 1 FROM {Job._meta.db_table} WHERE id = %s FOR UPDATE", [job.pk]
        )
        with running(InProcessWorker):
            eventually(lambda: count_reports(job) == 2)
            cursor.execute("ROLLBACK")
            wait_for_recovery(job)


def test_halt_is_reported_only_for_jobs_that_wait_for_the_worker():
    make_worker(name="a:halted", queues=["mail"], stalled_at=db.DatabaseNow())
    assert count_reports(tasks.add.dispatch(1, 2).job) == 0
    assert (
        count_reports(tasks.add.using(queue="mail", delay=600).dispatch(1, 2).job) == 0
    )
    job = tasks.add.using(queue="mail").dispatch(1, 2).job
    assert count_reports(job) == 2
    assert count_reports(job, queues=["default"]) == 1
    Queue.objects.pause("mail")
    assert count_reports(job) == 0
    Queue.objects.resume("mail")
    Worker.objects.update(
        stalled_at=db.DatabaseNow(-90), last_seen_at=db.DatabaseNow(-99)
    )
    assert count_reports(job) == 0


@pytest.mark.parametrize(
    ("threads", "async_tasks", "expected"),
    [
        (2, 0, [False, True]),
        (0, 2, [True, False]),
        (1, 1, [False, False]),
        (None, None, [False, False]),
    ],
)
def test_why_says_that_jobs_of_the_other_kind_fill_the_worker(
    threads, async_tasks, expected
):
    jobs = [tasks.add.dispatch(1, 2).job, halts.do_nothing_async.dispatch().job]
    make_worker(
        tasks=[job.task for job in jobs],
        threads=2,
        busy_threads=threads,
        async_tasks=2,
        busy_async_tasks=async_tasks,
    )
    assert [job.why()[0].kind == "workers_full" for job in jobs] == expected
