"""Tests for the MAIN_THREAD setting, with which a child runs sync tasks in its main thread."""

import os
import signal

import pytest

from django_leasequeue.states import Status
from tests.support.helpers import DEADLINE, eventually
from tests.support.job_rows import row
from tests.support.tasks import main_thread_tasks as tasks

# Use a long grace period before the kill, because a busy machine may be slow to deliver
# the exception.
LONG_GRACE_ENV = {"LEASEQUEUE_TEST_GRACE": f"{DEADLINE / 2}"}


@pytest.fixture
def worker(worker_process, settings):
    settings.LEASEQUEUE = tasks.SETTINGS
    return lambda *arguments: worker_process(
        "--threads=1",
        *arguments,
        settings={**tasks.SETTINGS, "MAIN_THREAD": True},
        env=LONG_GRACE_ENV,
    )


def wait_for_result(job):
    eventually(lambda: row(job)["status"] in (Status.SUCCEEDED, Status.FAILED))
    job.refresh_from_db()
    assert job.status == Status.SUCCEEDED, job.errors
    return job.result


def test_tasks_stay_out_of_the_main_thread_by_default(worker_process, settings):
    """There a SIGTERM would end their C calls, and their threads would delay the exit."""
    settings.LEASEQUEUE = tasks.SETTINGS
    job = tasks.describe_thread.dispatch().job
    worker_process("--threads=1", settings=tasks.SETTINGS)
    assert wait_for_result(job) == {"is_main": False, "starts_daemons": True}


@pytest.mark.slow
def test_interrupted_child_does_not_wait_for_the_threads_of_its_task(worker):
    job = tasks.interrupt_async_to_sync.dispatch().job
    process = worker("--drain", "--shutdown-timeout=3600")
    wait_for_result(job)
    assert process.wait() == 0
    assert "was killed" not in process.output


def test_interrupts_end_blocking_calls_and_the_child_is_replaced(worker, announcement):
    process = worker()
    first = wait_for_result(tasks.use_signals.dispatch().job)
    assert first["has_started"], "worker_started was sent in another thread."
    assert wait_for_result(tasks.fork.dispatch().job) == 7
    interrupted = wait_for_result(tasks.interrupt_blocking_calls.dispatch().job)
    assert interrupted == {"pid": first["pid"], "caught": 2}

    # The replacement's time limit ends a sleep too, without a kill.
    job = tasks.sleep_past_timeout.dispatch().job
    eventually(lambda: row(job)["status"] == Status.FAILED)
    assert "in sleep\n" in row(job)["errors"][0]["traceback"]
    assert f"job {job.pk - 1} was interrupted" in process.output
    assert "was killed" not in process.output


def test_child_handles_sigterm_after_a_task_replaced_the_handler(worker, announcement):
    process = worker()
    child = wait_for_result(tasks.use_signals.dispatch().job)["pid"]
    job = tasks.wait_for_stop.dispatch(announcement.path).job
    assert int(announcement.wait()) == child
    os.kill(child, signal.SIGTERM)
    wait_for_result(job)
    assert row(job)["claims"] == 1
    process.send(signal.SIGTERM)
    assert process.wait() == 0


def assert_released_without_a_kill(process, job):
    assert process.wait() == 0
    values = row(job)
    assert (values["status"], values["recoveries"]) == (Status.PENDING, 0)
    assert "Releasing jobs that did not finish in time" in process.output
    assert "raise --shutdown-timeout" in process.output
    assert "was killed" not in process.output


def test_child_exits_at_the_shutdown_timeout_while_its_main_thread_hangs(
    worker, announcement
):
    process = worker("--shutdown-timeout=0")
    job = tasks.announce_then_hang.dispatch(announcement.path).job
    announcement.wait()
    process.send(signal.SIGTERM)
    assert_released_without_a_kill(process, job)


@pytest.mark.slow
@pytest.mark.parametrize("task", [tasks.announce_then_sleep, tasks.announce_then_hang])
def test_second_signal_stops_a_child_whose_main_thread_is_blocked(
    worker, announcement, task
):
    process = worker("--shutdown-timeout=3600")
    job = task.dispatch(announcement.path).job
    announcement.wait()
    process.send(signal.SIGTERM)
    process.wait_for("A second signal")
    process.send(signal.SIGTERM)
    assert_released_without_a_kill(process, job)
