"""Task callbacks in real workers: after a crash, during a shutdown, and during a drain."""

import signal
from pathlib import Path

import pytest

from django_leasequeue.models import Job
from django_leasequeue.states import Status
from tests.support.helpers import DEADLINE
from tests.support.job_rows import row
from tests.support.tasks import callback_tasks
from tests.support.tasks.callback_tasks import SETTINGS


@pytest.fixture(autouse=True)
def register_tasks(settings):
    settings.LEASEQUEUE = SETTINGS


@pytest.fixture
def worker(worker_process):
    """Return a function that starts a worker with callback_tasks and a long grace period."""
    long_grace_env = {"LEASEQUEUE_TEST_GRACE": f"{DEADLINE}"}
    return lambda *arguments: worker_process(
        *arguments, settings=SETTINGS, env=long_grace_env
    )


@pytest.mark.parametrize("name", ["succeed", "asucceed"])
def test_shutdown_waits_for_callbacks(worker, announcement, name):
    job = getattr(callback_tasks, name).dispatch(announcement.path).job
    process = worker()
    assert announcement.wait() == "called"
    assert row(job)["status"] == Status.SUCCEEDED
    process.send(signal.SIGTERM)
    process.wait_for("stopped claiming jobs")
    assert process.is_running
    announcement.release()
    assert process.wait() == 0
    assert announcement.wait() == "over"


def test_shutdown_waits_for_callbacks_only_until_its_timeout(worker, announcement):
    callback_tasks.succeed.dispatch(announcement.path)
    process = worker("--shutdown-timeout=0")
    assert announcement.wait() == "called"
    process.send(signal.SIGTERM)
    assert process.wait() == 0
    assert announcement.is_silent()
    assert "callbacks did not finish in time (job" in process.output


@pytest.mark.parametrize("mode", ["--in-process", "--processes=1"])
@pytest.mark.parametrize(
    "name", ["succeed_with_hanging_callback", "asucceed_with_hanging_callback"]
)
def test_shutdown_ends_hanging_async_callback(worker, announcement, mode, name):
    """At exit, Python would otherwise wait for the thread in which the `async def`
    callback hangs.
    """
    getattr(callback_tasks, name).dispatch(announcement.path)
    process = worker("--shutdown-timeout=0", mode)
    pid = int(announcement.wait())
    process.send(signal.SIGTERM)
    assert process.wait() == 0
    assert "callbacks did not finish in time (job" in process.output
    assert "was killed" not in process.output
    assert not Path(f"/proc/{pid}").exists()


def test_drain_runs_job_dispatched_by_callback_and_calls_on_failure(
    worker, announcement
):
    """The dispatched job kills its process. The process that fails it calls on_failure once."""
    callback_tasks.succeed_with_dispatching_callback.dispatch(announcement.path)
    assert worker("--drain").wait() == 1
    assert announcement.wait() == "succeeded "
    assert announcement.wait() == "failed WorkersLost"
    assert announcement.is_silent()
    done, killed = Job.objects.order_by("pk")
    assert (done.status, killed.status) == (Status.SUCCEEDED, Status.FAILED)
    assert (killed.claims, killed.attempts) == (2, 0)
