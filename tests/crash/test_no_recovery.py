"""A deploy doesn't repeat a job whose limit on recoveries is 0."""

import signal

import pytest

from tests import tasks
from tests.support.job_rows import row

SETTINGS = {"MAX_RECOVERIES": 0}


@pytest.mark.parametrize(
    "arguments", [[], pytest.param(["--in-process"], marks=pytest.mark.slow)], ids=str
)
def test_job_that_a_shutdown_cuts_off_fails(worker_process, announcement, arguments):
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    old = worker_process("--shutdown-timeout=0", *arguments, settings=SETTINGS)
    announcement.wait()
    old.send(signal.SIGTERM)
    old.wait()
    assert row(job)["status"] == "pending"

    worker_process("--drain", "--in-process", settings=SETTINGS).wait()
    job.refresh_from_db()
    assert (job.status, job.attempts) == ("failed", 0)
    assert job.errors[-1]["exception_class"].endswith("WorkersLost")
