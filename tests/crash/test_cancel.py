"""Cancelling jobs while a real worker is running them."""

import os
import signal

import pytest

from django_leasequeue.history import Kind
from django_leasequeue.models import Job
from django_leasequeue.states import Status
from tests import tasks
from tests.support.helpers import eventually
from tests.support.job_rows import locked, row
from tests.support.tasks import worker_tasks
from tests.support.workers import SETTINGS, with_worker_tasks


@pytest.fixture(autouse=True)
def register_tasks():
    with with_worker_tasks():
        yield


@pytest.fixture
def start_running_job(worker_process, announcement):
    """Return a function that starts a worker and a job that waits to be cancelled."""

    def start(obeys_cancel, *arguments):
        job = worker_tasks.wait_for_cancel_request.dispatch(
            announcement.path, obeys_cancel
        ).job
        worker_process("--threads=1", *arguments, settings=SETTINGS)
        announcement.wait()
        return job

    return start


@pytest.mark.parametrize("mode", [[], ["--in-process"]], ids=["children", "in-process"])
def test_cancel_request_reaches_running_job(start_running_job, mode):
    """The request comes from another process while all of the worker's threads are busy."""
    job = start_running_job(True, *mode)
    assert Job.objects.filter(pk=job.pk).cancel().requested == {job.pk}
    eventually(lambda: row(job)["status"] == Status.CANCELLED)
    values = row(job)
    assert (values["attempts"], values["errors"]) == (0, [])
    assert values["processing_token"] is None


def test_job_that_ignores_cancel_request_finishes_normally(start_running_job):
    job = start_running_job(False)
    Job.objects.filter(pk=job.pk).cancel()
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)
    assert row(job)["result"] == "finished all the same"


def test_worker_continues_after_a_cancel(start_running_job):
    job = start_running_job(True)
    Job.objects.filter(pk=job.pk).cancel()
    after = tasks.add.dispatch(1, 2).job
    eventually(lambda: row(after)["status"] == Status.SUCCEEDED)
    assert row(job)["status"] == Status.CANCELLED


def test_worker_killed_before_storing_a_jobs_self_cancellation(worker, announcement):
    """The job runs and cancels itself again, and its timeline has a single cancellation."""
    job = worker_tasks.cancel_itself.dispatch(announcement.path).job
    worker("--threads=1")
    killed = int(announcement.wait().removesuffix(" asked"))
    with locked([job]):
        announcement.release()
        assert announcement.wait() == f"{killed} raises"
        os.kill(killed, signal.SIGKILL)
    other = int(announcement.wait().removesuffix(" asked"))
    assert other != killed and row(job)["status"] == Status.RUNNING
    announcement.release()
    eventually(lambda: row(job)["status"] == Status.CANCELLED)
    assert (row(job)["claims"], row(job)["attempts"]) == (2, 0)
    ends = [event for event in job.timeline() if event.kind is Kind.CANCELLED]
    assert [event.data["reason"] for event in ends] == ["no longer wanted"]
