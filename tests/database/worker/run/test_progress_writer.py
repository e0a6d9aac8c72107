"""Tests that progress writes require the lease, are throttled and are visible during the run."""

import signal
import uuid
from unittest.mock import Mock

import pytest
from django.db import connection

from django_leasequeue.models import Job
from django_leasequeue.states import Status
from django_leasequeue.worker.run import progress_writer
from django_leasequeue.worker.run.progress_writer import ProgressWriter
from django_leasequeue.worker.run.runs import Run
from tests.support.executor import ExecutorHarness
from tests.support.factories import JobFactory
from tests.support.helpers import eventually
from tests.support.job_rows import (
    capture_statements,
    claim,
    connection_lost_error,
    locked,
    row,
    temporary_task,
)
from tests.support.task_runs import make_context
from tests.support.tasks import worker_tasks
from tests.support.workers import SETTINGS, expire_leases, with_worker_tasks

TASKS = ["report_progress", "report_progress_atomically", "atell_progress"]


@pytest.fixture
def run(transactional_db):
    JobFactory()
    [job] = claim()
    return Run(job, None, make_context(job))


@pytest.fixture
def writer(monkeypatch):
    monkeypatch.setattr(progress_writer, "_WRITE_INTERVAL_SECONDS", 0.01)
    made = ProgressWriter("default")
    yield made
    made.close(60)


def test_progress_is_stored(run, writer):
    writer.put(run, '{"done":1}')
    eventually(lambda: row(run.job)["progress"] == {"done": 1})
    writer.put(run, '{"done":2}')
    eventually(lambda: row(run.job)["progress"] == {"done": 2})
    assert not run.context.lease_lost


def test_progress_writes_are_throttled(run, monkeypatch):
    monkeypatch.setattr(progress_writer, "_WRITE_INTERVAL_SECONDS", 3600)
    written, real = [], progress_writer.store_progress_reports

    def progress(rows, texts):
        written.extend(texts.values())
        return real(rows, texts)

    monkeypatch.setattr(progress_writer, "store_progress_reports", progress)
    writer = ProgressWriter("default")
    writer.put(run, "0")
    eventually(lambda: row(run.job)["progress"] == 0)
    for number in range(1, 50):
        writer.put(run, str(number))
    writer.close(60)
    assert written == ["0"]


@pytest.mark.parametrize("atomic", [False, True])
def test_finished_job_has_its_last_reported_progress(transactional_db, atomic):
    """The last value is stored however quickly the task reports progress."""

    def count(context):
        for done in range(1, 31):
            context.progress(done, 30)

    working = ExecutorHarness()
    with temporary_task(count, takes_context=True, atomic=atomic) as task:
        job = task.dispatch().job
        working.start_all()
        assert working.wait_for_outcome(job) == "succeeded"
    working.executor.close(60, 0)
    assert row(job)["progress"] == {"done": 30, "total": 30, "text": ""}


def test_progress_write_detects_lost_lease(run, writer):
    Job.objects.filter(pk=run.job.id).update(processing_token=uuid.uuid4(), claims=2)
    writer.put(run, "1")
    eventually(lambda: run.context.lease_lost)
    assert row(run.job)["progress"] is None


def test_expired_but_unclaimed_lease_is_not_reported_as_lost(run, writer, monkeypatch):
    """The task's own transaction may block the renewal, and it renews the lease when it ends."""
    attempted, real = [], progress_writer.store_progress_reports

    def progress(rows, texts):
        attempted.extend(texts.values())
        return real(rows, texts)

    monkeypatch.setattr(progress_writer, "store_progress_reports", progress)
    expire_leases(Job.objects.all())
    for text in (
        "1",
        "2",
    ):  # Once the second write starts, the result of the first has been handled.
        writer.put(run, text)
        eventually(lambda text=text: text in attempted)
    assert not run.context.lease_lost
    assert run.job.unsaved_progress == "2"


@pytest.mark.server
@pytest.mark.skipif(connection.vendor == "sqlite", reason="SQLite has no row locks")
def test_locked_row_delays_only_its_own_progress(run, writer, monkeypatch):
    monkeypatch.setattr(progress_writer, "_TRIES_PER_INTERVAL", 1)
    JobFactory()
    [job] = claim()
    with locked([run.job]):
        writer.put(run, "1")
        writer.put(Run(job, None, make_context(job)), "2")
        eventually(lambda: job.unsaved_progress is None)
        assert (row(job)["progress"], run.job.unsaved_progress) == (2, "1")
    eventually(lambda: row(run.job)["progress"] == 1)
    assert not run.context.lease_lost


@pytest.mark.server
def test_hundred_reports_take_one_statement(db, writer):
    JobFactory.create_batch(101)
    jobs = claim(101)
    writer._latest_progress_by_run = {
        Run(job, None, make_context(job)): str(job.id) for job in jobs
    }
    with capture_statements() as sent:
        writer._write_progress_reports()
    assert len(sent) == 2
    assert all(job.progress == job.pk for job in Job.objects.all())


@pytest.mark.server
def test_large_reports_are_split_to_fit_the_packet_limit(db, writer):
    JobFactory.create_batch(20)
    writer._latest_progress_by_run = {
        Run(job, None, make_context(job)): f'"{"x" * 900_000}"' for job in claim(20)
    }
    with capture_statements() as sent:
        writer._write_progress_reports()
    assert len(sent) == 5
    assert not Job.objects.filter(progress__isnull=True).exists()


def test_skipped_report_is_tried_again_within_the_interval(run, writer, monkeypatch):
    monkeypatch.setattr(progress_writer, "_WRITE_INTERVAL_SECONDS", 3600)
    store = Mock(side_effect=[{run.job: False}, {run.job: True}])
    monkeypatch.setattr(progress_writer, "store_progress_reports", store)
    writer.put(run, "1")
    eventually(lambda: run.job.unsaved_progress is None)


def test_progress_of_closed_run_is_not_written(run, writer):
    run.is_outcome_decided = True
    writer.put(run, "1")
    writer.close(60)
    assert row(run.job)["progress"] is None
    assert not run.context.lease_lost


def test_writer_continues_after_failed_write(run, writer, monkeypatch):
    real, errors = progress_writer.store_progress_reports, [connection_lost_error()]

    def progress(rows, texts):
        if errors:
            raise errors.pop()
        return real(rows, texts)

    monkeypatch.setattr(progress_writer, "store_progress_reports", progress)
    writer.put(run, "1")
    eventually(lambda: not errors)
    writer.put(run, "2")
    eventually(lambda: row(run.job)["progress"] == 2)


@pytest.mark.server
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
@pytest.mark.parametrize("name", TASKS)
def test_progress_is_visible_while_the_task_runs(worker_process, announcement, name):
    """This includes atomic tasks, whose own writes aren't visible to other connections yet."""
    if "atomically" in name and connection.vendor == "sqlite":
        pytest.skip("SQLite allows one writer at a time")
    with with_worker_tasks():
        job = getattr(worker_tasks, name).dispatch(announcement.path).job
    process = worker_process(settings=SETTINGS)
    announcement.wait()
    expected = {"done": 50, "total": 100, "text": "half"}
    eventually(lambda: row(job)["progress"] == expected)
    announcement.release()
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)
    assert row(job)["progress"] == expected
    process.send(signal.SIGTERM)
    assert process.wait() == 0
