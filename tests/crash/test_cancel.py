"""Jobs that are cancelled while a real worker runs them."""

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
def known():
    with with_worker_tasks():
        yield


@pytest.fixture
def running(worker_process, announcement):
    """Start a worker on a job that waits for its cancel; return the job."""

    def start(heed, *arguments):
        job = worker_tasks.wait_for_a_cancel.dispatch(announcement.path, heed).job
        worker_process("--threads=1", *arguments, settings=SETTINGS)
        announcement.wait()
        return job

    return start


@pytest.mark.parametrize("mode", [[], ["--in-process"]], ids=["children", "in-process"])
def test_case_090_a_cancel_reaches_the_running_job(running, mode):
    """From another process, with every thread of the worker taken."""
    job = running(True, *mode)
    assert Job.objects.filter(pk=job.pk).cancel().requested == {job.pk}
    eventually(lambda: row(job)["status"] == Status.CANCELLED)
    values = row(job)
    assert (values["attempts"], values["errors"]) == (0, [])
    assert values["processing_token"] is None


def test_case_090_a_job_that_does_not_heed_it_ends_by_itself(running):
    job = running(False)
    Job.objects.filter(pk=job.pk).cancel()
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)
    assert row(job)["result"] == "finished all the same"


def test_the_worker_goes_on_after_a_cancel(running):
    job = running(True)
    Job.objects.filter(pk=job.pk).cancel()
    after = tasks.add.dispatch(1, 2).job
    eventually(lambda: row(after)["status"] == Status.SUCCEEDED)
    assert row(job)["status"] == Status.CANCELLED


def test_a_worker_that_dies_before_its_jobs_own_cancel_is_stored(worker, announcement):
    """The job runs again, cancels itself again, and is told to have done so once."""
    job = worker_tasks.withdraw.dispatch(announcement.path).job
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
