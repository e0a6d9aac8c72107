"""Real workers running a task whose transaction lasts longer than its lease."""

import signal

import pytest

from django_leasequeue.models import Job
from django_leasequeue.states import Status
from tests.models import Effect
from tests.support.helpers import eventually
from tests.support.job_rows import row
from tests.support.tasks import worker_tasks
from tests.support.workers import SETTINGS, with_worker_tasks


@pytest.fixture(autouse=True)
def register_tasks():
    with with_worker_tasks():
        yield


def test_job_locking_its_own_row_past_its_lease_runs_once(worker_process, announcement):
    """A second, idle worker is ready to recover the job as soon as the lease expires."""
    short = {**SETTINGS, "LEASE": 2, "SAFETY_BUFFER": 0.1}
    workers = [worker_process("--processes=1", settings=short) for _ in range(2)]
    for worker in workers:
        worker.wait_for("is ready as worker")
    job = worker_tasks.lock_own_job.dispatch(announcement.path, "checks").job
    announcement.wait()
    announcement.release()
    announcement.wait()
    eventually(Job.objects.expired().exists)
    announcement.release()
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)
    assert (row(job)["claims"], row(job)["recoveries"]) == (1, 0)
    assert Effect.objects.count() == 1
    for worker in workers:
        assert "was lost" not in worker.output
        worker.send(signal.SIGTERM)
    assert [worker.wait() for worker in workers] == [0, 0]
