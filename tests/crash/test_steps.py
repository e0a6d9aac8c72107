"""Real workers that are killed, frozen or disconnected between and during a task's steps."""

import os
import signal

import pytest
from django.db import connection

from django_leasequeue.models import Job, Step
from django_leasequeue.states import Status
from tests.support.helpers import eventually
from tests.support.job_rows import row
from tests.support.processes import freeze, thaw
from tests.support.tasks import worker_tasks
from tests.support.workers import SETTINGS, expire_leases, with_worker_tasks

TASK_NAMES = ["take_two_steps", "atake_two_steps"]


@pytest.fixture(autouse=True)
def register_tasks():
    with with_worker_tasks():
        yield


def dispatch(announcement, task_name="take_two_steps"):
    return getattr(worker_tasks, task_name).dispatch(announcement.path).job


def expect_announcement(announcement, word):
    """Assert that the next announcement is `word`, and return the pid of the process
    that sent it.
    """
    pid, received = announcement.wait().split()
    assert received == word
    return int(pid)


def get_step_names():
    return sorted(Step.objects.values_list("name", flat=True))


def is_done(job):
    return row(job)["status"] == Status.SUCCEEDED


def stop(process):
    process.send(signal.SIGTERM)
    assert process.wait() == 0


@pytest.mark.parametrize("task_name", TASK_NAMES)
def test_a_child_killed_between_two_steps_resumes_at_the_second(
    worker, announcement, task_name
):
    job = dispatch(announcement, task_name)
    process = worker("--threads=1")
    killed = expect_announcement(announcement, "first")
    announcement.release()
    expect_announcement(announcement, "between")
    assert get_step_names() == ["first"]
    os.kill(killed, signal.SIGKILL)
    # The first step is not run again.
    other = expect_announcement(announcement, "between")
    assert other != killed
    assert row(job)["recoveries"] == 1
    announcement.release()
    expect_announcement(announcement, "second")
    announcement.release()
    eventually(lambda: is_done(job))
    values = row(job)
    assert values["result"] == [["first", killed], ["second", other]]
    # Recording a step after the crash has reset the job's crash count and suspect flag.
    assert (values["recoveries"], values["suspect"]) == (0, 0)
    assert (values["attempts"], values["claims"]) == (1, 2)
    assert announcement.is_silent()
    stop(process)


@pytest.mark.slow
def test_next_worker_resumes_at_second_step_after_whole_worker_is_killed(
    worker, announcement
):
    job = dispatch(announcement)
    process = worker("--threads=1")
    killed = expect_announcement(announcement, "first")
    announcement.release()
    expect_announcement(announcement, "between")
    process.kill()
    assert expire_leases(Job.objects.all()) == 1
    announcement.release(2)
    assert worker("--drain").wait() == 0
    other = expect_announcement(announcement, "between")
    assert expect_announcement(announcement, "second") == other
    assert row(job)["result"] == [["first", killed], ["second", other]]
    assert announcement.is_silent()


def test_interrupted_step_runs_again(worker, announcement):
    """An interrupted step isn't recorded, so a step's code may run more than once."""
    job = dispatch(announcement)
    process = worker("--threads=1")
    killed = expect_announcement(announcement, "first")
    os.kill(killed, signal.SIGKILL)
    other = expect_announcement(announcement, "first")
    announcement.release(3)
    expect_announcement(announcement, "between")
    expect_announcement(announcement, "second")
    eventually(lambda: is_done(job))
    assert row(job)["result"] == [["first", other], ["second", other]]
    stop(process)


def expect_concurrent_announcements(announcement):
    """Wait for the announcements of a failing attempt of take_steps_together; return its pid."""
    lines = [announcement.wait().split() for _ in range(3)]
    assert {word for _, word in lines} == {"slow", "fails", "stopped"}
    [pid] = {pid for pid, _ in lines}
    return int(pid)


def test_retry_waits_for_steps_concurrent_with_the_failed_one(worker, announcement):
    """An async step is cancelled. A step in a thread finishes, is recorded and isn't repeated."""
    job = dispatch(announcement, "take_steps_together")
    process = worker("--threads=1")
    pid = expect_concurrent_announcements(announcement)
    assert row(job)["status"] == Status.RUNNING
    announcement.release()
    eventually(lambda: is_done(job))
    assert (row(job)["result"], row(job)["attempts"]) == (["slow", pid], 2)
    assert announcement.is_silent()
    stop(process)


def test_child_killed_while_waiting_for_concurrent_steps(worker, announcement):
    """The failure was never stored, so the same attempt is repeated with all of its steps."""
    job = dispatch(announcement, "take_steps_together")
    process = worker("--threads=1")
    killed = expect_concurrent_announcements(announcement)
    os.kill(killed, signal.SIGKILL)
    other = expect_concurrent_announcements(announcement)
    assert other != killed
    assert (row(job)["attempts"], row(job)["recoveries"]) == (0, 1)
    announcement.release()
    eventually(lambda: is_done(job))
    assert (row(job)["result"], row(job)["attempts"]) == (["slow", other], 2)
    assert announcement.is_silent()
    stop(process)


def test_worker_with_expired_lease_records_no_step(worker, announcement):
    """The worker is frozen inside a step while another run takes over and records that step."""
    job = dispatch(announcement)
    frozen_worker = worker("--threads=1")
    slow = expect_announcement(announcement, "first")
    freeze(*frozen_worker.all_pids())
    expire_leases(Job.objects.all())
    process = worker("--threads=1")
    quick = expect_announcement(announcement, "first")
    announcement.release()
    expect_announcement(announcement, "between")
    before = Step.objects.values().get()
    assert before["result"] == ["first", quick]
    # The frozen worker's step now finishes but can't be recorded. The other run completes the job.
    thaw(*frozen_worker.all_pids())
    announcement.release(3)
    frozen_worker.wait_for("is discarded")
    eventually(lambda: is_done(job))
    assert Step.objects.filter(pk=before["id"]).values().get() == before
    assert get_step_names() == ["first", "second"]
    assert row(job)["result"] == [["first", quick], ["second", quick]]
    assert slow != quick
    stop(process)


@pytest.mark.server
@pytest.mark.spread
@pytest.mark.parametrize("task_name", TASK_NAMES)
def test_a_step_is_recorded_once_the_database_is_back(
    worker_process, disposable_server, announcement, task_name
):
    server, environment = disposable_server
    job = dispatch(announcement, task_name)
    process = worker_process("--threads=1", settings=SETTINGS, env=environment)
    pid = expect_announcement(announcement, "first")
    connection.close()
    server.stop_process()
    announcement.release()
    process.wait_for("Cannot store the steps of jobs, retrying")
    assert announcement.is_silent()
    server.restart_after_crash()
    expect_announcement(announcement, "between")
    assert get_step_names() == ["first"]
    announcement.release(2)
    eventually(lambda: is_done(job))
    assert row(job)["result"] == [["first", pid], ["second", pid]]
    assert row(job)["claims"] == 1
    stop(process)
