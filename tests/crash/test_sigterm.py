"""Graceful shutdown of real workers on SIGTERM, SIGINT and SIGHUP."""

import ctypes
import os
import re
import signal
import time
from pathlib import Path

import pytest

from django_leasequeue.states import Status
from tests import tasks
from tests.support.helpers import eventually
from tests.support.job_rows import row
from tests.support.tasks import worker_tasks
from tests.support.workers import SETTINGS, status_counts, with_worker_tasks

# This timeout is longer than any test, so a worker that exits did not wait for it to expire.
LONG_SHUTDOWN_TIMEOUT = "--shutdown-timeout=600"
SHORT_SHUTDOWN_TIMEOUT = "--shutdown-timeout=0.2"
# These settings load a task module that sets SIGTERM to be ignored.
SIGTERM_IGNORED_SETTINGS = {
    "TASK_MODULES": [*SETTINGS["TASK_MODULES"], "tests.support.tasks.sigterm_ignored"]
}


@pytest.fixture(autouse=True)
def register_tasks():
    with with_worker_tasks():
        yield


def assert_released(job):
    values = row(job)
    assert values["status"] == Status.PENDING
    assert (values["attempts"], values["recoveries"], values["errors"]) == (0, 0, [])


@pytest.mark.parametrize(
    "signal_number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP]
)
def test_running_job_finishes_and_no_other_starts(worker, announcement, signal_number):
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    process = worker(LONG_SHUTDOWN_TIMEOUT, "--threads=1", "--verbosity=2")
    announcement.wait()
    process.send(signal_number)
    # Wait for the child's message, because the supervisor logs the shutdown before the
    # child knows about it.
    process.wait_for(f"stopped claiming jobs: {signal_number.name}.")
    later = tasks.add.dispatch(1, 1).job
    announcement.release()
    assert process.wait() == 0
    assert row(job)["status"] == Status.SUCCEEDED
    # If the child claimed the later job before it learned of the shutdown, it has released it.
    assert row(later)["status"] == Status.PENDING
    assert row(later)["attempts"] == 0
    assert f"Job {later.pk} (tests.tasks.add) starts" not in process.output


def test_idle_worker_stops(worker):
    process = worker(LONG_SHUTDOWN_TIMEOUT, "--processes=2")
    eventually(lambda: process.output.count("is ready as worker") == 2)
    process.send(signal.SIGTERM)
    assert process.wait() == 0
    assert "was lost" not in process.output


def test_spans_are_exported_although_job_outlasts_shutdown(
    worker_process, announcement
):
    tasks.announce_then_wait.dispatch(announcement.path)
    modules = [*SETTINGS["TASK_MODULES"], "tests.support.tasks.batched_spans"]
    process = worker_process(
        SHORT_SHUTDOWN_TIMEOUT, settings={"TRACING": True, "TASK_MODULES": modules}
    )
    announcement.wait()
    process.send(signal.SIGTERM)
    assert process.wait() == 0
    assert '"leasequeue.outcome": "released"' in process.output


def is_main_thread_idle(pid):
    """Return whether the process's main thread is idle: no context switch in fifty samples.

    A false positive would weaken the test, but would not make it fail.
    """
    status = Path(f"/proc/{pid}/task/{pid}/status")
    samples = set()
    for _ in range(50):
        time.sleep(0.02)
        samples.add(re.search(r"voluntary_ctxt_switches:\s+\d+", status.read_text())[0])
    return len(samples) == 1


def test_signal_that_does_not_interrupt_the_wait_is_handled(worker_process):
    """Sending the signal to another thread simulates one that arrives just before the wait."""
    # The check for stalls would wake the supervisor every second.
    process = worker_process(LONG_SHUTDOWN_TIMEOUT, settings={"STALL_TIMEOUT": None})
    process.wait_for("is ready as worker")
    eventually(lambda: is_main_thread_idle(process.pid))
    threads = {int(name) for name in os.listdir(f"/proc/{process.pid}/task")}
    other = min(threads - {process.pid})
    assert ctypes.CDLL(None).tgkill(process.pid, other, signal.SIGTERM) == 0
    process.wait_for("The worker is stopping: SIGTERM.")
    assert process.wait() == 0


def test_worker_stops_before_its_children_have_started(worker):
    process = worker(LONG_SHUTDOWN_TIMEOUT)
    process.wait_for("Starting the worker")
    process.send(signal.SIGTERM)
    assert process.wait() == 0


def test_ctrl_c_to_process_group_kills_no_child(worker, announcement):
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    process = worker(LONG_SHUTDOWN_TIMEOUT)
    announcement.wait()
    os.killpg(process.pid, signal.SIGINT)
    process.wait_for("The worker is stopping: SIGINT.")
    announcement.release()
    assert process.wait() == 0
    assert row(job)["status"] == Status.SUCCEEDED
    assert "was lost" not in process.output


def test_sigterm_to_process_group_lets_job_finish(worker, announcement):
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    process = worker(LONG_SHUTDOWN_TIMEOUT)
    announcement.wait()
    os.killpg(process.pid, signal.SIGTERM)
    process.wait_for("The worker is stopping: SIGTERM.")
    announcement.release()
    assert process.wait() == 0
    assert row(job)["status"] == Status.SUCCEEDED


def test_task_is_notified_of_shutdown(worker, announcement):
    job = worker_tasks.wait_for_shutdown.dispatch(announcement.path).job
    process = worker(LONG_SHUTDOWN_TIMEOUT)
    announcement.wait()
    process.send(signal.SIGTERM)
    assert announcement.wait() == "stopping"
    assert process.wait() == 0
    assert row(job)["result"] == "saw stopping"


@pytest.mark.parametrize("mode", ["--processes=1", "--in-process"])
@pytest.mark.parametrize(
    "task", [tasks.announce_then_wait, worker_tasks.announce_then_wait_async]
)
def test_job_exceeding_shutdown_timeout_is_released_without_using_an_attempt(
    worker, announcement, task, mode
):
    job = task.dispatch(announcement.path).job
    process = worker(SHORT_SHUTDOWN_TIMEOUT, mode)
    announcement.wait()
    process.send(signal.SIGTERM)
    assert process.wait() == 0
    assert_released(job)
    events = [(event.kind, event.data.get("why")) for event in job.timeline()]
    assert events[1:] == [("claimed", None), ("released", "worker_stops")]


@pytest.mark.parametrize("mode", ["--processes=1", "--in-process"])
def test_shutdown_preserves_retry_state(worker, announcement, mode):
    """A job awaiting a retry keeps its run_at. A running retry is released and uses no attempt."""
    waiting_job = worker_tasks.wait_in_retry.dispatch(announcement.path, 3600).job
    running_job = worker_tasks.wait_in_retry.dispatch(announcement.path).job
    process = worker(SHORT_SHUTDOWN_TIMEOUT, mode)
    announcement.wait()
    eventually(lambda: row(waiting_job)["attempts"] == 1)
    before, running = row(waiting_job), row(running_job)
    assert (running["status"], running["attempts"]) == (Status.RUNNING, 1)
    process.send(signal.SIGTERM)
    assert process.wait() == 0
    assert row(waiting_job) == before
    values = row(running_job)
    assert (values["status"], values["attempts"]) == (Status.PENDING, 1)
    assert (values["recoveries"], values["errors"]) == (0, running["errors"])


def test_outcome_arriving_during_shutdown_is_stored(worker, announcement):
    kept = tasks.announce_then_wait.dispatch(announcement.path, "kept").job
    process = worker(LONG_SHUTDOWN_TIMEOUT, "--threads=2")
    announcement.wait()
    other = tasks.announce_then_wait.dispatch(announcement.path, "other").job
    announcement.wait()
    process.send(signal.SIGTERM)
    # Wait until the first signal is handled, because the OS merges identical pending signals.
    process.wait_for("The worker is stopping")
    announcement.release()
    eventually(lambda: status_counts()[Status.SUCCEEDED] == 1)
    process.send(signal.SIGTERM)
    assert process.wait() == 0
    assert {row(kept)["status"], row(other)["status"]} == {"succeeded", "pending"}


@pytest.mark.parametrize("mode", ["--processes=1", "--in-process"])
@pytest.mark.parametrize(
    "task", [tasks.announce_then_wait, worker_tasks.announce_then_wait_async]
)
def test_second_signal_releases_jobs_immediately(worker, announcement, task, mode):
    job = task.dispatch(announcement.path).job
    process = worker(LONG_SHUTDOWN_TIMEOUT, mode)
    announcement.wait()
    process.send(signal.SIGINT)
    process.wait_for("stopped claiming jobs: SIGINT.")
    process.send(signal.SIGINT)
    assert process.wait() == 0
    assert_released(job)


def test_repeated_sigterm_on_heroku_lets_job_finish(worker_process, announcement):
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    process = worker_process(LONG_SHUTDOWN_TIMEOUT, env={"DYNO": "worker.1"})
    announcement.wait()
    os.killpg(process.pid, signal.SIGTERM)
    process.wait_for("The worker is stopping: SIGTERM.")
    os.killpg(process.pid, signal.SIGTERM)
    announcement.release()
    assert process.wait() == 0
    assert row(job)["status"] == Status.SUCCEEDED
    assert process.output.count("The worker is stopping") == 1


def test_job_holding_the_gil_cannot_block_shutdown(worker, announcement):
    job = worker_tasks.hold_gil.dispatch(announcement.path).job
    process = worker(LONG_SHUTDOWN_TIMEOUT, "--threads=1")
    announcement.wait()
    process.send(signal.SIGTERM)
    process.wait_for("The worker is stopping: SIGTERM.")
    process.send(signal.SIGTERM)
    assert process.wait() == 0
    assert "did not exit in time and was killed" in process.output
    assert_released(job)


def test_sigterm_to_child_lets_it_finish_and_be_replaced(worker_process, announcement):
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    process = worker_process(
        LONG_SHUTDOWN_TIMEOUT, "--threads=1", settings=SIGTERM_IGNORED_SETTINGS
    )
    child = int(announcement.wait())
    os.kill(child, signal.SIGTERM)
    announcement.release()
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)
    second = tasks.announce_then_wait.dispatch(announcement.path).job
    assert int(announcement.wait()) != child
    announcement.release()
    eventually(lambda: row(second)["status"] == Status.SUCCEEDED)
    process.send(signal.SIGTERM)
    assert process.wait() == 0
    assert "was lost" not in process.output


def test_in_process_worker_finishes_running_job(worker_process, announcement):
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    process = worker_process(
        LONG_SHUTDOWN_TIMEOUT, "--in-process", settings=SIGTERM_IGNORED_SETTINGS
    )
    pid = announcement.wait()
    assert int(pid) == process.pid
    process.send(signal.SIGTERM)
    announcement.release()
    assert process.wait() == 0
    assert row(job)["status"] == Status.SUCCEEDED
