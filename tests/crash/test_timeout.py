"""Jobs that exceed their task's timeout, in real child processes."""

import contextlib
import os
import signal

import pytest
from django.db import connection

from django_leasequeue import clock
from django_leasequeue.states import Status
from django_leasequeue.worker.reporting.drain import DrainProgress
from django_leasequeue.worker.stopping import StopLevel
from django_leasequeue.worker.supervisor import killed_runs
from django_leasequeue.worker.supervisor.supervisor import Supervisor
from tests import tasks
from tests.support.helpers import DEADLINE, eventually, in_thread, worker_environment
from tests.support.job_rows import row
from tests.support.tasks import timeout_tasks, worker_tasks
from tests.support.tasks.timeout_tasks import SETTINGS
from tests.support.time_limits import SlowStatement
from tests.support.workers import gate, options, status_counts

# Tasks that can't be stopped by raising an exception in them.
UNINTERRUPTIBLE_TASKS = [
    timeout_tasks.sleep_in_c,
    timeout_tasks.hold_gil_in_c,
    timeout_tasks.catch_everything,
    timeout_tasks.wait_for_a_thread,
    timeout_tasks.ignore_cancellation,
    timeout_tasks.block_the_event_loop,
]
# Use a long grace period before the kill, because a busy machine may be slow to deliver
# the exception.
LONG_GRACE_ENV = {"LEASEQUEUE_TEST_GRACE": f"{2 * DEADLINE}"}


@pytest.fixture(autouse=True)
def register_tasks(settings):
    settings.LEASEQUEUE = SETTINGS


@pytest.fixture
def worker(worker_process):
    """Return a function that starts a real worker with tests.support.tasks.timeout_tasks loaded."""
    return lambda *arguments, **kwargs: worker_process(
        *arguments, settings=SETTINGS, **kwargs
    )


@pytest.fixture
def supervise(monkeypatch):
    """Return a context manager that runs a supervisor in a thread, with a very short grace period.

    The supervisor's children are real processes.
    """
    monkeypatch.setattr(killed_runs, "TIMEOUT_GRACE_SECONDS", 0.2)
    monkeypatch.setattr(os, "environ", worker_environment(SETTINGS))

    class Supervised:
        def __init__(self, **overrides):
            self.progress = DrainProgress()
            self.worker = Supervisor(options(**overrides), self.progress)

    @contextlib.contextmanager
    def run(**overrides):
        supervised = Supervised(**overrides)
        with in_thread(supervised.worker.run) as supervised.thread:
            try:
                yield supervised
            finally:
                supervised.worker.stop.request(StopLevel.IMMEDIATE, "the test is done")

    return run


def parse_started_pid(line):
    pid, word = line.split()
    assert word == "started"
    return int(pid)


def assert_timed_out(job, *, attempts=1):
    values = eventually(lambda: (v := row(job))["status"] == Status.FAILED and v)
    assert (values["attempts"], values["recoveries"]) == (attempts, 0)
    classes = [error["exception_class"] for error in values["errors"]]
    assert classes == ["django_leasequeue.exceptions.JobTimeout"] * attempts
    assert "longer than its timeout of 3 s" in values["errors"][-1]["message"]
    assert values["processing_token"] is None
    return values


def wait_until_succeeded(job):
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)


@pytest.mark.server
def test_an_interrupted_child_is_replaced_while_its_other_job_finishes(
    worker, announcement, tmp_path
):
    with gate(tmp_path) as closed_gate:
        long = worker_tasks.pass_gate.dispatch(closed_gate.path, "long").job
        job = timeout_tasks.loop.dispatch(announcement.path).job
        process = worker(
            "--threads=2", "--shutdown-timeout=0", "--drain", env=LONG_GRACE_ENV
        )
        child = parse_started_pid(announcement.wait())
        values = assert_timed_out(job)
        assert (
            "tests/support/tasks/timeout_tasks.py" in values["errors"][0]["traceback"]
        )
        assert "killed" not in values["errors"][0]["message"]
        after = tasks.announce_then_wait.dispatch(announcement.path).job
        assert int(announcement.wait()) != child
        announcement.release()
        wait_until_succeeded(after)
        closed_gate.open()
        assert process.wait() == 1
        assert closed_gate.runs() == [(str(child), "long")]
    assert (row(long)["status"], row(long)["claims"]) == (Status.SUCCEEDED, 1)
    assert "Drained: 2 succeeded, 1 failed." in process.output
    assert "was killed" not in process.output
    assert "was lost" not in process.output


@pytest.mark.slow
def test_stop_after_counts_across_an_interrupted_child(worker, announcement, tmp_path):
    with gate(tmp_path) as closed_gate:
        worker_tasks.pass_gate.dispatch(closed_gate.path, "long")
        job = timeout_tasks.loop.dispatch(announcement.path).job
        for _ in range(3):
            tasks.add.dispatch(1, 1)
        process = worker("--threads=2", "--stop-after=3", env=LONG_GRACE_ENV)
        assert_timed_out(job)
        closed_gate.open()
        process.wait()
    assert status_counts() == {Status.SUCCEEDED: 2, Status.FAILED: 1, Status.PENDING: 2}


@pytest.mark.slow
def test_interrupted_child_leaves_the_schedules_to_its_replacement(
    worker, announcement
):
    """The interrupted task may have left a lock held that a receiver needs."""
    other = timeout_tasks.outlast_background_chores.dispatch(announcement.path).job
    worker("--threads=2")
    announcement.wait()
    assert_timed_out(timeout_tasks.loop.dispatch(announcement.path).job)
    wait_until_succeeded(other)


def test_child_is_kept_after_a_coroutine_times_out(worker, announcement):
    job = timeout_tasks.wait.dispatch(announcement.path).job
    process = worker("--threads=1", "--async-tasks=1", env=LONG_GRACE_ENV)
    child = parse_started_pid(announcement.wait())
    values = assert_timed_out(job)
    assert "tests/support/tasks/timeout_tasks.py" in values["errors"][0]["traceback"]
    assert "killed" not in values["errors"][0]["message"]
    after = tasks.announce_then_wait.dispatch(announcement.path).job
    assert int(announcement.wait()) == child
    announcement.release()
    wait_until_succeeded(after)
    process.send(signal.SIGTERM)
    assert process.wait() == 0
    assert "was killed" not in process.output


@pytest.mark.parametrize("task", UNINTERRUPTIBLE_TASKS, ids=lambda task: task.__name__)
def test_uninterruptible_task_is_killed_and_worker_continues(
    supervise, announcement, task
):
    job = task.dispatch(announcement.path).job
    with supervise(threads=1, async_tasks=1) as supervised:
        child = parse_started_pid(announcement.wait())
        values = assert_timed_out(job)
        assert "its process was killed after" in values["errors"][0]["message"]
        # A waiting coroutine isn't in a dump, and the short grace period may end before
        # a busy machine's child has reported it.
        if task is not timeout_tasks.ignore_cancellation:
            assert f"in {task.__name__}\n" in values["errors"][0]["traceback"]
        after = tasks.announce_then_wait.dispatch(announcement.path).job
        assert int(announcement.wait()) != child
        announcement.release()
        wait_until_succeeded(after)
        eventually(lambda: supervised.progress.counts == {"failed": 1, "succeeded": 1})
    assert row(job)["claims"] == 1


@pytest.mark.slow
def test_killed_coroutine_leaves_its_stack_and_log(worker_process, announcement):
    job = timeout_tasks.ignore_cancellation.dispatch(announcement.path).job
    worker_process(settings={**SETTINGS, "LOG_RECORDS": 5})
    announcement.wait()
    [error] = assert_timed_out(job)["errors"]
    assert "its process was killed" in error["message"]
    assert "in ignore_cancellation\n    await asyncio.Event()" in error["traceback"]
    assert error["log"][0]["message"] == "Ignoring the cancellation."


@pytest.mark.server
def test_timeout_set_at_dispatch_is_enforced_by_a_kill(supervise, announcement):
    """The task itself declares no timeout, and blocks in C code."""
    limited = tasks.announce_then_wait.using(timeout=timeout_tasks.TIMEOUT_SECONDS)
    job = limited.dispatch(announcement.path).job
    with supervise(threads=1):
        values = assert_timed_out(job)
    assert "its process was killed after" in values["errors"][0]["message"]


@pytest.mark.server
@pytest.mark.slow
def test_killed_attempt_is_retried_while_attempts_remain(supervise, announcement):
    job = timeout_tasks.sleep_twice.dispatch(announcement.path).job
    with supervise(threads=1) as supervised:
        assert parse_started_pid(announcement.wait()) != parse_started_pid(
            announcement.wait()
        )
        assert_timed_out(job, attempts=2)
        eventually(
            lambda: supervised.progress.counts == {"to be retried": 1, "failed": 1}
        )


def test_on_timeout_fail_prevents_retry(supervise, announcement):
    job = timeout_tasks.sleep_once.dispatch(announcement.path).job
    with supervise(threads=1):
        assert_timed_out(job)
    assert row(job)["claims"] == 1


def test_the_kill_waits_for_the_other_jobs_of_the_child(worker, announcement, tmp_path):
    with gate(tmp_path) as closed_gate:
        long = worker_tasks.pass_gate.dispatch(closed_gate.path, "long").job
        job = timeout_tasks.sleep_in_c.dispatch(announcement.path).job
        worker("--threads=2", "--shutdown-timeout=0")
        child = parse_started_pid(announcement.wait())
        usual_kill = (
            clock.now()
            + timeout_tasks.TIMEOUT_SECONDS
            + killed_runs.TIMEOUT_GRACE_SECONDS
        )
        eventually(lambda: clock.now() > usual_kill)
        wait_until_succeeded(tasks.add.dispatch(1, 1).job)
        # The job stays running until the kill, so a retry can't overlap with the first run.
        assert row(job)["status"] == Status.RUNNING
        closed_gate.open()
        values = assert_timed_out(job)
        assert "its process was killed after" in values["errors"][0]["message"]
        assert closed_gate.runs() == [(str(child), "long")]
    assert (row(long)["status"], row(long)["claims"]) == (Status.SUCCEEDED, 1)


@pytest.mark.slow
def test_run_with_postponed_kill_counts_as_timed_out_at_shutdown(
    worker, announcement, tmp_path
):
    with gate(tmp_path) as closed_gate:
        long = worker_tasks.pass_gate.dispatch(closed_gate.path, "long").job
        job = timeout_tasks.sleep_once.dispatch(announcement.path).job
        process = worker("--threads=2", "--shutdown-timeout=0")
        announcement.wait()
        usual_kill = (
            clock.now()
            + timeout_tasks.TIMEOUT_SECONDS
            + killed_runs.TIMEOUT_GRACE_SECONDS
        )
        eventually(lambda: clock.now() > usual_kill)
        process.send(signal.SIGTERM)
        assert process.wait() == 0
    assert row(job)["status"] == Status.FAILED
    assert_timed_out(job)
    assert (row(long)["status"], row(long)["attempts"]) == (Status.PENDING, 0)


@pytest.mark.server
@pytest.mark.slow
def test_a_killed_child_leaves_no_statement_running(worker, announcement):
    """The task holds the GIL, so the child can't cancel the statement itself."""
    if connection.vendor == "sqlite":
        pytest.skip("On SQLite, a statement ends with its process")
    task = timeout_tasks.update_effects_while_gil_is_held
    with SlowStatement() as slow:
        job = task.dispatch(announcement.path).job
        worker()
        slow.wait_until_running()
        announcement.release()
        assert_timed_out(job)
        eventually(lambda: not slow.is_running())


@pytest.mark.server
@pytest.mark.slow
def test_other_jobs_of_killed_child_run_again_without_using_an_attempt(
    worker, announcement
):
    """The child also runs a sync and an async job. This test uses the default grace period."""
    siblings = [
        tasks.announce_then_wait.dispatch(announcement.path, "sibling").job,
        worker_tasks.announce_then_wait_async.dispatch(
            announcement.path, "sibling"
        ).job,
    ]
    process = worker("--threads=2", "--async-tasks=2", "--shutdown-timeout=0")
    before = {announcement.wait() for _ in siblings}
    assert len(before) == 1
    job = timeout_tasks.hold_gil_in_c.dispatch(announcement.path).job
    parse_started_pid(announcement.wait())
    # The other jobs didn't cause the kill, so they restart immediately.
    after = {announcement.wait() for _ in siblings}
    assert len(after) == 1
    assert after != before
    assert_timed_out(job)
    for sibling in siblings:
        values = row(sibling)
        assert (values["status"], values["claims"]) == (Status.RUNNING, 2)
        assert (values["attempts"], values["recoveries"]) == (0, 0)
        assert values["errors"] == []
        reasons = [event.data.get("why") for event in sibling.timeline()]
        assert "neighbour_timeout" in reasons
    announcement.release()
    wait_until_succeeded(siblings[0])
    assert row(siblings[0])["attempts"] == 1
    assert f"Released: jobs {siblings[0].id}" in process.output
    assert (
        "another job in the same process did not stop at its timeout"
    ) in process.output
    assert "was lost" not in process.output


@pytest.mark.slow
def test_other_children_are_unaffected_by_the_kill(supervise, announcement):
    job = timeout_tasks.sleep_in_c.dispatch(announcement.path).job
    with supervise(processes=2, threads=1):
        parse_started_pid(announcement.wait())
        other = tasks.announce_then_wait.dispatch(announcement.path).job
        announcement.wait()
        assert_timed_out(job)
        assert (row(other)["status"], row(other)["claims"]) == (Status.RUNNING, 1)
        announcement.release()
        wait_until_succeeded(other)


@pytest.mark.slow
def test_drain_exits_with_error_if_a_job_was_killed(worker, announcement):
    timeout_tasks.sleep_in_c.dispatch(announcement.path)
    good = tasks.add.dispatch(1, 1).job
    process = worker("--drain", "--threads=1")
    assert process.wait() == 1
    assert row(good)["status"] == Status.SUCCEEDED
    assert "Drained: 1 succeeded, 1 failed." in process.output


@pytest.mark.server
@pytest.mark.slow
def test_child_runs_callbacks_of_a_job_whose_process_was_killed(
    supervise, announcement
):
    """The supervisor stores the outcome, and a drain doesn't exit before the callback has run."""
    timeout_tasks.sleep_twice_with_callbacks.dispatch(announcement.path)
    with supervise(threads=1, drain=True) as supervised:
        supervised.thread.result()
    announcements = [announcement.wait().split() for _ in range(4)]
    assert [word for _, word in announcements].count("started") == 2
    callback_statuses = [
        status for status, word in announcements if word == "JobTimeout"
    ]
    # The second run may already have started when the first callback is called.
    assert callback_statuses[0] in {Status.PENDING, Status.RUNNING}
    assert callback_statuses[1:] == [Status.FAILED]
    assert announcement.is_silent()


def test_stop_after_counts_a_job_that_was_killed(supervise, announcement):
    timeout_tasks.sleep_in_c.dispatch(announcement.path)
    with supervise(threads=1, stop_after=1) as supervised:
        later = tasks.add.dispatch(1, 1).job
        supervised.thread.result()
    assert supervised.progress.counts == {"failed": 1}
    assert row(later)["status"] == Status.PENDING
