"""Jobs that take longer than their task's timeout, in real children."""

import contextlib
import os
import signal

import pytest
from django.db import connection

from django_leasequeue import clock
from django_leasequeue.states import Status
from django_leasequeue.worker.drain import DrainProgress
from django_leasequeue.worker.stopping import Level
from django_leasequeue.worker.supervisor import killed_runs
from django_leasequeue.worker.supervisor.supervisor import Supervisor
from tests import tasks
from tests.support.helpers import DEADLINE, eventually, in_thread, worker_environment
from tests.support.job_rows import row
from tests.support.tasks import timeout_tasks, worker_tasks
from tests.support.tasks.timeout_tasks import SETTINGS
from tests.support.time_limits import SlowStatement
from tests.support.workers import gate, options, statuses

# What can't be stopped by an exception.
STUBBORN = [
    timeout_tasks.sleep_in_c,
    timeout_tasks.hold_the_interpreter_in_c,
    timeout_tasks.catch_everything,
    timeout_tasks.wait_for_a_thread,
    timeout_tasks.ignore_the_cancel,
    timeout_tasks.block_the_event_loop,
]
# A busy machine may take long to deliver the exception.
PATIENT = {"LEASEQUEUE_TEST_GRACE": f"{2 * DEADLINE}"}


@pytest.fixture(autouse=True)
def known(settings):
    settings.LEASEQUEUE = SETTINGS


@pytest.fixture
def worker(worker_process):
    """Start a real worker that knows the tasks of tests.support.tasks.timeout_tasks."""
    return lambda *arguments, **more: worker_process(
        *arguments, settings=SETTINGS, **more
    )


@pytest.fixture
def supervise(monkeypatch):
    """Run a supervisor of real children in a thread, with almost no grace; a context."""
    monkeypatch.setattr(killed_runs, "GRACE", 0.2)
    monkeypatch.setattr(os, "environ", worker_environment(SETTINGS))

    class Supervised:
        def __init__(self, **given):
            self.progress = DrainProgress()
            self.worker = Supervisor(options(**given), self.progress)

    @contextlib.contextmanager
    def run(**given):
        supervised = Supervised(**given)
        with in_thread(supervised.worker.run) as supervised.thread:
            try:
                yield supervised
            finally:
                supervised.worker.stop.request(Level.AT_ONCE, "the test is done")

    return run


def pid_of(line):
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


def assert_done(job):
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)


def test_an_interrupted_child_is_replaced_while_its_other_job_finishes(
    worker, announcement, tmp_path
):
    with gate(tmp_path) as shut:
        long = worker_tasks.pass_gate.dispatch(shut.path, "long").job
        job = timeout_tasks.loop.dispatch(announcement.path).job
        process = worker("--threads=2", "--shutdown-timeout=0", "--drain", env=PATIENT)
        child = pid_of(announcement.wait())
        values = assert_timed_out(job)
        assert (
            "tests/support/tasks/timeout_tasks.py" in values["errors"][0]["traceback"]
        )
        assert "killed" not in values["errors"][0]["message"]
        after = tasks.announce_then_wait.dispatch(announcement.path).job
        assert int(announcement.wait()) != child
        announcement.release()
        assert_done(after)
        shut.open()
        assert process.wait() == 1
        assert shut.runs() == [(str(child), "long")]
    assert (row(long)["status"], row(long)["claims"]) == (Status.SUCCEEDED, 1)
    assert "Drained: 2 succeeded, 1 failed." in process.output
    assert "was killed" not in process.output
    assert "was lost" not in process.output


@pytest.mark.slow
def test_stop_after_counts_across_an_interrupted_child(worker, announcement, tmp_path):
    with gate(tmp_path) as shut:
        worker_tasks.pass_gate.dispatch(shut.path, "long")
        job = timeout_tasks.loop.dispatch(announcement.path).job
        for _ in range(3):
            tasks.add.dispatch(1, 1)
        process = worker("--threads=2", "--stop-after=3", env=PATIENT)
        assert_timed_out(job)
        shut.open()
        process.wait()
    assert statuses() == {Status.SUCCEEDED: 2, Status.FAILED: 1, Status.PENDING: 2}


def test_a_child_goes_on_after_a_cancelled_coroutine(worker, announcement):
    job = timeout_tasks.wait.dispatch(announcement.path).job
    process = worker("--threads=1", "--async-tasks=1", env=PATIENT)
    child = pid_of(announcement.wait())
    values = assert_timed_out(job)
    assert "tests/support/tasks/timeout_tasks.py" in values["errors"][0]["traceback"]
    assert "killed" not in values["errors"][0]["message"]
    after = tasks.announce_then_wait.dispatch(announcement.path).job
    assert int(announcement.wait()) == child
    announcement.release()
    assert_done(after)
    process.send(signal.SIGTERM)
    assert process.wait() == 0
    assert "was killed" not in process.output


@pytest.mark.parametrize("task", STUBBORN, ids=lambda task: task.__name__)
def test_case_092_what_goes_on_is_killed_and_its_slot_is_free_again(
    supervise, announcement, task
):
    job = task.dispatch(announcement.path).job
    with supervise(threads=1, async_tasks=1) as supervised:
        child = pid_of(announcement.wait())
        values = assert_timed_out(job)
        assert "its process was killed after" in values["errors"][0]["message"]
        after = tasks.announce_then_wait.dispatch(announcement.path).job
        assert int(announcement.wait()) != child
        announcement.release()
        assert_done(after)
        eventually(lambda: supervised.progress.counts == {"failed": 1, "succeeded": 1})
    assert row(job)["claims"] == 1


def test_the_limit_of_a_dispatch_is_enforced_by_a_kill(supervise, announcement):
    """The task has no limit of its own, and waits in C."""
    limited = tasks.announce_then_wait.using(timeout=timeout_tasks.TIMEOUT)
    job = limited.dispatch(announcement.path).job
    with supervise(threads=1):
        values = assert_timed_out(job)
    assert "its process was killed after" in values["errors"][0]["message"]


def test_attempts_that_are_killed_are_retried_while_some_are_left(
    supervise, announcement
):
    job = timeout_tasks.sleep_twice.dispatch(announcement.path).job
    with supervise(threads=1) as supervised:
        assert pid_of(announcement.wait()) != pid_of(announcement.wait())
        assert_timed_out(job, attempts=2)
        eventually(
            lambda: supervised.progress.counts == {"to be retried": 1, "failed": 1}
        )


def test_on_timeout_fail_leaves_no_attempt(supervise, announcement):
    job = timeout_tasks.sleep_once.dispatch(announcement.path).job
    with supervise(threads=1):
        assert_timed_out(job)
    assert row(job)["claims"] == 1


def test_the_kill_waits_for_the_other_jobs_of_the_child(worker, announcement, tmp_path):
    with gate(tmp_path) as shut:
        long = worker_tasks.pass_gate.dispatch(shut.path, "long").job
        job = timeout_tasks.sleep_in_c.dispatch(announcement.path).job
        worker("--threads=2", "--shutdown-timeout=0")
        child = pid_of(announcement.wait())
        usual_kill = clock.now() + timeout_tasks.TIMEOUT + killed_runs.GRACE
        eventually(lambda: clock.now() > usual_kill)
        assert_done(tasks.add.dispatch(1, 1).job)
        # So no retry can start beside the first run.
        assert row(job)["status"] == Status.RUNNING
        shut.open()
        values = assert_timed_out(job)
        assert "its process was killed after" in values["errors"][0]["message"]
        assert shut.runs() == [(str(child), "long")]
    assert (row(long)["status"], row(long)["claims"]) == (Status.SUCCEEDED, 1)


@pytest.mark.slow
def test_a_run_whose_kill_was_postponed_has_timed_out_at_a_stop(
    worker, announcement, tmp_path
):
    with gate(tmp_path) as shut:
        long = worker_tasks.pass_gate.dispatch(shut.path, "long").job
        job = timeout_tasks.sleep_once.dispatch(announcement.path).job
        process = worker("--threads=2", "--shutdown-timeout=0")
        announcement.wait()
        usual_kill = clock.now() + timeout_tasks.TIMEOUT + killed_runs.GRACE
        eventually(lambda: clock.now() > usual_kill)
        process.send(signal.SIGTERM)
        assert process.wait() == 0
    assert row(job)["status"] == Status.FAILED
    assert_timed_out(job)
    assert (row(long)["status"], row(long)["attempts"]) == (Status.PENDING, 0)


@pytest.mark.slow
def test_a_killed_child_leaves_no_statement_running(worker, announcement):
    """The interpreter is held, so the child can't cancel the statement itself."""
    if connection.vendor == "sqlite":
        pytest.skip("a statement of SQLite ends with its process")
    task = timeout_tasks.update_effects_beside_a_held_interpreter
    with SlowStatement() as slow:
        job = task.dispatch(announcement.path).job
        worker()
        slow.wait_until_running()
        announcement.release()
        assert_timed_out(job)
        eventually(lambda: not slow.is_running())


def test_siblings_of_a_killed_child_run_again_uncounted(worker, announcement):
    """In the same child, a thread and a coroutine; and with the grace as it is."""
    siblings = [
        tasks.announce_then_wait.dispatch(announcement.path, "sibling").job,
        worker_tasks.say_then_wait.dispatch(announcement.path, "sibling").job,
    ]
    process = worker("--threads=2", "--async-tasks=2", "--shutdown-timeout=0")
    before = {announcement.wait() for _ in siblings}
    assert len(before) == 1
    job = timeout_tasks.hold_the_interpreter_in_c.dispatch(announcement.path).job
    pid_of(announcement.wait())
    # None of them has done anything wrong, so they are back at once.
    after = {announcement.wait() for _ in siblings}
    assert len(after) == 1
    assert after != before
    assert_timed_out(job)
    for sibling in siblings:
        values = row(sibling)
        assert (values["status"], values["claims"]) == (Status.RUNNING, 2)
        assert (values["attempts"], values["recoveries"]) == (0, 0)
        assert values["errors"] == []
        told = [event.data.get("why") for event in sibling.timeline()]
        assert "neighbour_timeout" in told
    announcement.release()
    assert_done(siblings[0])
    assert row(siblings[0])["attempts"] == 1
    assert f"Released, to be run again: jobs {siblings[0].id}" in process.output
    assert (
        "another job in the same process did not stop at its timeout"
    ) in process.output
    assert "was lost" not in process.output


def test_other_children_notice_nothing(supervise, announcement):
    job = timeout_tasks.sleep_in_c.dispatch(announcement.path).job
    with supervise(processes=2, threads=1):
        pid_of(announcement.wait())
        other = tasks.announce_then_wait.dispatch(announcement.path).job
        announcement.wait()
        assert_timed_out(job)
        assert (row(other)["status"], row(other)["claims"]) == (Status.RUNNING, 1)
        announcement.release()
        assert_done(other)


def test_a_drain_fails_with_a_job_that_was_killed(worker, announcement):
    timeout_tasks.sleep_in_c.dispatch(announcement.path)
    good = tasks.add.dispatch(1, 1).job
    process = worker("--drain", "--threads=1")
    assert process.wait() == 1
    assert row(good)["status"] == Status.SUCCEEDED
    assert "Drained: 1 succeeded, 1 failed." in process.output


def test_a_child_calls_what_follows_a_run_that_was_killed_with_another(
    supervise, announcement
):
    """The supervisor stores its outcome; a drain does not end before the call."""
    timeout_tasks.sleep_twice_and_tell.dispatch(announcement.path)
    with supervise(threads=1, drain=True) as supervised:
        supervised.thread.result()
    said = [announcement.wait().split() for _ in range(4)]
    assert [word for _, word in said].count("started") == 2
    told = [status for status, word in said if word == "JobTimeout"]
    # By the first call the second run may have begun.
    assert told[0] in {Status.PENDING, Status.RUNNING}
    assert told[1:] == [Status.FAILED]
    assert announcement.is_silent()


def test_stop_after_counts_a_job_that_was_killed(supervise, announcement):
    timeout_tasks.sleep_in_c.dispatch(announcement.path)
    with supervise(threads=1, stop_after=1) as supervised:
        later = tasks.add.dispatch(1, 1).job
        supervised.thread.result()
    assert supervised.progress.counts == {"failed": 1}
    assert row(later)["status"] == Status.PENDING
