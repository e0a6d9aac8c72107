"""cancel(terminate=True) with real workers.

Most workers have a shutdown timeout of an hour, so a test fails if one waits that out.
"""

import math
import signal

import pytest
from django.db import connection, transaction

from django_leasequeue import Dedup
from django_leasequeue.history import Kind
from django_leasequeue.models import Job, Step
from django_leasequeue.states import Status
from tests import tasks
from tests.models import Effect
from tests.support import helpers
from tests.support.helpers import eventually
from tests.support.job_rows import row
from tests.support.processes import is_alive
from tests.support.tasks import callback_tasks, runaway_tasks, worker_tasks
from tests.support.tasks.runaway_tasks import SETTINGS
from tests.support.time_limits import SlowStatement

needs_server = pytest.mark.skipif(
    connection.vendor == "sqlite", reason="No cancel can be stored during a write"
)


@pytest.fixture(autouse=True)
def register_tasks(settings):
    settings.LEASEQUEUE = SETTINGS


@pytest.fixture
def worker(worker_process):
    return lambda *arguments: worker_process(
        "--shutdown-timeout=3600", *arguments, settings=SETTINGS
    )


@pytest.fixture
def neighbour(tmp_path):
    """Yield a second Announcement, for the job that runs beside the terminated one."""
    with helpers.announcement(tmp_path) as handshake:
        yield handshake


def wait_for_status(job, status):
    eventually(lambda: row(job)["status"] == status)


def get_release_reasons(job):
    return [
        event.data["why"] for event in job.timeline() if event.kind is Kind.RELEASED
    ]


@pytest.mark.parametrize(
    "mode",
    [pytest.param([], marks=pytest.mark.server), ["--preload"]],
    ids=["spawned", "forked"],
)
def test_every_kind_of_runaway_ends_and_the_worker_goes_on(worker, announcement, mode):
    runaways = [
        runaway_tasks.loop,
        runaway_tasks.sleep,
        runaway_tasks.wait,
        runaway_tasks.sleep_in_second_step,
        runaway_tasks.run_program,
    ]
    if connection.vendor != "sqlite":  # The task would hold the only write lock.
        runaways.append(runaway_tasks.write_and_sleep)
    jobs = [runaway.dispatch(announcement.path).job for runaway in runaways]
    process = worker("--threads=8", *mode)
    pids = {int(announcement.wait()) for _ in jobs}

    with transaction.atomic():
        result = Job.objects.all().cancel(terminate=True)
    assert result.requested == {job.pk for job in jobs}
    for job in jobs:
        wait_for_status(job, Status.CANCELLED)
        values = row(job)
        assert (values["claims"], values["attempts"], values["errors"]) == (1, 0, [])
        assert get_release_reasons(job) == ["terminated"]
    assert not any(map(is_alive, pids))
    assert not Effect.objects.exists()
    assert list(Step.objects.values_list("name", flat=True)) == ["first"]

    wait_for_status(tasks.add.dispatch(1, 2).job, Status.SUCCEEDED)
    assert "was killed" not in process.output
    assert "They will start over" not in process.output


def test_process_stays_for_a_neighbour_and_its_callback(
    worker, announcement, neighbour
):
    """Meanwhile the terminated job keeps its concurrency key, and other jobs run."""
    job = runaway_tasks.sleep.using(concurrency="k").dispatch(announcement.path).job
    waiting = tasks.add.using(concurrency="k").dispatch(1, 2).job
    follower = tasks.add.using(after=job).dispatch(1, 2).job
    callback_tasks.succeed.dispatch(neighbour.path)
    process = worker()
    pid = int(announcement.wait())
    assert neighbour.wait() == "called"

    assert job.cancel(terminate=True)
    process.wait_for(f"stopped claiming jobs: terminating job {job.pk}.")
    wait_for_status(tasks.add.dispatch(1, 2).job, Status.SUCCEEDED)
    assert is_alive(pid)
    assert (row(job)["status"], row(waiting)["claims"]) == (Status.RUNNING, 0)

    neighbour.release()
    assert neighbour.wait() == "over"
    wait_for_status(waiting, Status.SUCCEEDED)
    assert row(job)["status"] == Status.CANCELLED and not is_alive(pid)
    wait_for_status(follower, Status.CANCELLED)


def test_slow_neighbour_runs_again_without_losing_an_attempt(
    worker, announcement, neighbour
):
    job = runaway_tasks.sleep.dispatch(announcement.path).job
    other = runaway_tasks.loop.dispatch(neighbour.path).job
    worker("--shutdown-timeout=0.1")
    pid = announcement.wait()
    assert neighbour.wait() == pid

    job.cancel(terminate=True)
    assert neighbour.wait() != pid
    assert row(job)["status"] == Status.CANCELLED
    values = row(other)
    assert (values["attempts"], values["recoveries"]) == (0, 0)
    assert values["redelivered"]
    assert get_release_reasons(other) == ["neighbour_terminated"]


@pytest.mark.server
def test_drain_runs_a_job_that_waited_for_a_terminated_suspect(worker, announcement):
    job = runaway_tasks.sleep.using(concurrency="k").dispatch(announcement.path).job
    Job.objects.update(suspect=1, recoveries=1)
    waiting = tasks.add.using(concurrency="k", delay=3600).dispatch(1, 2).job
    process = worker("--drain")
    announcement.wait()
    Job.objects.filter(pk=waiting.pk).run_now()

    job.cancel(terminate=True)
    assert process.wait() == 0
    assert row(job)["status"] == Status.CANCELLED
    assert row(waiting)["status"] == Status.SUCCEEDED


def assert_was_terminated(job):
    wait_for_status(job, Status.CANCELLED)
    assert (row(job)["errors"], get_release_reasons(job)) == ([], ["terminated"])


@needs_server
@pytest.mark.server
@pytest.mark.parametrize(
    ("name", "timeout", "alias"),
    [
        ("update", 3600, "default"),
        ("update", math.inf, "other"),
        ("aupdate_once", math.inf, "default"),
    ],
)
def test_query_does_not_outlive_its_process(worker, name, timeout, alias):
    with SlowStatement(alias) as slow:
        task = getattr(runaway_tasks, name).using(timeout=timeout)
        job = task.dispatch(slow.row.pk, alias).job
        worker()
        slow.wait_until_running()
        job.cancel(terminate=True)
        assert_was_terminated(job)
        eventually(lambda: not slow.is_running())
    assert Effect.objects.using(alias).get().name == "unchanged"


@needs_server
@pytest.mark.server
def test_query_and_its_locks_end_while_a_neighbours_query_goes_on(worker):
    first = Effect.objects.create()
    with SlowStatement() as slow, SlowStatement("other") as spared:
        job = runaway_tasks.update_in_transaction.dispatch(slow.row.pk, first.pk).job
        other = runaway_tasks.update_once.dispatch(spared.row.pk, "other").job
        worker()
        slow.wait_until_running()
        spared.wait_until_running()
        job.cancel(terminate=True)
        eventually(lambda: not slow.is_running())
        assert Effect.objects.filter(pk=first.pk).update(name="unlocked")
        assert row(job)["status"] == Status.RUNNING
    assert_was_terminated(job)
    assert row(other)["status"] == Status.SUCCEEDED
    assert not Effect.objects.filter(name="changed").exists()


def test_next_query_ends_the_task_and_frees_its_lock_for_a_neighbour(
    worker, announcement
):
    job = runaway_tasks.query_with_lock.dispatch(announcement.path).job
    worker()
    announcement.wait()
    other = runaway_tasks.wait_for_lock.dispatch(announcement.path).job
    announcement.wait()

    job.cancel(terminate=True)

    assert announcement.wait().endswith("has the lock")
    assert row(job)["status"] == Status.RUNNING
    announcement.release()
    assert_was_terminated(job)
    assert (row(other)["status"], row(other)["claims"]) == (Status.SUCCEEDED, 1)
    assert not Step.objects.exists()


@needs_server
@pytest.mark.server
def test_query_of_an_async_job_is_cancelled_in_a_process_that_stays(worker):
    with SlowStatement() as slow:
        job = runaway_tasks.update_async.dispatch(slow.row.pk).job
        process = worker()
        slow.wait_until_running()
        job.cancel(terminate=True)
        assert_was_terminated(job)
        assert not slow.is_running()
    assert {effect.name for effect in Effect.objects.all()} == {
        "unchanged",
        "cleaned up",
    }
    assert "is restarting" not in process.output


def test_task_that_holds_the_gil_is_killed(worker, announcement):
    job = runaway_tasks.hold_gil.dispatch(announcement.path).job
    worker()
    pid = int(announcement.wait())
    job.cancel(terminate=True)
    wait_for_status(job, Status.CANCELLED)
    assert not is_alive(pid)
    assert (row(job)["errors"], get_release_reasons(job)) == ([], ["terminated"])


def test_later_duplicate_runs_again_and_is_not_terminated(worker, announcement):
    """A plain cancel of the rerun doesn't revive the earlier request."""
    task = worker_tasks.take_two_steps.using(dedup=Dedup("k", rerun=True))
    job = task.dispatch(announcement.path).job
    process = worker()
    first_pid, _ = announcement.wait().split()
    with transaction.atomic():
        job.cancel(terminate=True)
        assert task.dispatch(announcement.path).outcome == "rerun"
    second_pid, _ = announcement.wait().split()
    assert second_pid != first_pid

    job.cancel()
    eventually(lambda: process.output.count("was asked to cancel") == 2)
    assert job.why()[-1].data.keys() == {"at"}
    announcement.release(2)
    wait_for_status(job, Status.CANCELLED)
    assert get_release_reasons(job) == ["terminated"]


def test_job_that_finishes_first_succeeds(worker, announcement, neighbour):
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    runaway_tasks.sleep.dispatch(neighbour.path)
    process = worker()
    announcement.wait()
    neighbour.wait()
    job.cancel(terminate=True)
    process.wait_for("stopped claiming jobs: terminating")
    announcement.release()
    wait_for_status(job, Status.SUCCEEDED)


@pytest.mark.parametrize(
    "arguments",
    [["--stop-after=1"], ["--threads=1", "--async-tasks=1", "--max-jobs=1"]],
    ids=["stop-after", "one-job-per-process"],
)
def test_drain_continues_in_a_new_child(worker, announcement, arguments):
    job = runaway_tasks.sleep.dispatch(announcement.path).job
    process = worker("--drain", *arguments)
    announcement.wait()
    after = tasks.add.dispatch(1, 2).job
    job.cancel(terminate=True)
    assert process.wait() == 0
    assert row(job)["finished_at"] <= row(after)["started_at"]


def test_stopping_worker_does_not_wait_for_a_terminated_job(worker, announcement):
    job = runaway_tasks.sleep.dispatch(announcement.path).job
    process = worker()
    announcement.wait()
    process.send(signal.SIGTERM)
    process.wait_for("stopped claiming jobs")
    job.cancel(terminate=True)
    assert process.wait() == 0
    assert row(job)["status"] == Status.CANCELLED
    assert "No child process was left" not in process.output


def test_worker_without_supervisor_takes_an_ordinary_cancel(worker, announcement):
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    process = worker("--in-process")
    announcement.wait()
    job.cancel(terminate=True)
    process.wait_for("was asked to cancel")
    # The worker sees this request at a later poll, at which it also finds the first again.
    second = worker_tasks.wait_for_cancel_request.dispatch(announcement.path, True).job
    announcement.wait()
    second.cancel(terminate=True)
    wait_for_status(second, Status.CANCELLED)
    announcement.release()
    wait_for_status(job, Status.SUCCEEDED)
    assert process.is_running and "Cannot" not in process.output
