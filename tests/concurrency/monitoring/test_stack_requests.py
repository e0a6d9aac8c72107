"""`jobs stack` shows where a job hangs in a real worker, or says why it can't."""

import os
import signal

import pytest
from django.db import connection, transaction

from django_leasequeue.models import Job, StackRequest, Worker
from tests.models import Effect
from tests.support.helpers import eventually, in_thread
from tests.support.processes import freeze
from tests.support.stacks import run_stack_command, wait_for_stack
from tests.support.tasks import hanging_tasks as tasks

needs_row_locks = pytest.mark.skipif(
    connection.vendor == "sqlite", reason="SQLite has no row locks"
)


@pytest.fixture
def start_worker(worker_process, settings):
    settings.LEASEQUEUE = tasks.SETTINGS
    workers = []

    def start(*arguments, **extra_settings):
        workers.append(
            worker_process(*arguments, settings=tasks.SETTINGS | extra_settings)
        )
        return workers[-1]

    yield start
    for worker in workers:
        if worker.is_running:
            worker.kill()


@pytest.mark.slow
def test_supervised_worker_reports_each_job_while_all_threads_hang(
    start_worker, announcement
):
    worker = start_worker("--processes=1", "--threads=2", "--async-tasks=2")
    expected = {
        tasks.download.dispatch(announcement.path, "t0p-s3cret").job: (
            *("in download\n", "reader.recv(1)", "Connecting with [hidden]"),
        ),
        tasks.download_async.dispatch(announcement.path).job: (
            *("in download_async", "in fetch", "reader.recv(1)", "has logged nothing"),
        ),
    }
    expected[tasks.deadlock.dispatch(announcement.path).job] = ("lock.acquire()",)
    for _ in expected:
        announcement.wait()
    for job, texts in expected.items():
        output = wait_for_stack(job, "most recent call last", *texts)
        assert "t0p-s3cret" not in output
        assert "/worker/" not in output
    # The jobs delay the shutdown, which is when an operator wants to know where they are.
    worker.send(signal.SIGTERM)
    worker.wait_for("stopped claiming jobs")
    wait_for_stack(job, "lock.acquire()")
    assert not StackRequest.objects.exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    "mode", ["--in-process", "--drain", "--job", "--reload", "main thread", "solo"]
)
def test_every_kind_of_worker_replies(mode, start_worker, announcement):
    job = tasks.download.dispatch(announcement.path).job
    if mode == "main thread":
        start_worker("--threads=1", MAIN_THREAD=True)
    elif mode == "solo":
        Job.objects.update(suspect=True, recoveries=1)
        start_worker()
    else:
        start_worker(f"--job={job.pk}" if mode == "--job" else mode)
    announcement.wait()
    output = wait_for_stack(job, "reader.recv(1)")
    assert output.splitlines()[3].endswith("in download")


@pytest.mark.slow
def test_blocked_event_loop_and_the_job_that_waits_for_it(start_worker, announcement):
    start_worker(PREFETCH=False)
    neighbour = tasks.wait_for_event.dispatch(announcement.path).job
    announcement.wait()
    job = tasks.block_event_loop.dispatch(announcement.path).job
    announcement.wait()
    wait_for_stack(job, "in block_event_loop", "reader.recv(1)")
    wait_for_stack(
        neighbour, "in wait_for_event", "loop is busy", "in block_event_loop"
    )


@pytest.mark.slow
def test_job_that_has_locked_its_own_row(start_worker, announcement):
    start_worker()
    job = tasks.lock_own_row.dispatch(announcement.path).job
    announcement.wait()
    if connection.vendor == "sqlite":
        code, output = run_stack_command(job, timeout=0.2)
        assert (code, "the database is locked" in output) == (1, True)
    else:
        wait_for_stack(job, "in lock_own_row", "reader.recv(1)")


@pytest.mark.slow
@needs_row_locks
def test_job_that_waits_for_the_database(start_worker, announcement):
    Effect.objects.create(name="locked", pid=1)
    job = tasks.wait_for_row_lock.dispatch(announcement.path).job
    with transaction.atomic():
        Effect.objects.update(pid=2)
        start_worker()
        announcement.wait()
        with in_thread(
            lambda: wait_for_stack(job, "select_for_update()", "in execute")
        ):
            pass


@pytest.mark.slow
def test_child_that_holds_the_gil(start_worker, announcement):
    start_worker()
    job = tasks.hold_gil.dispatch(announcement.path).job
    announcement.wait()
    eventually(lambda: "holds the GIL" in run_stack_command(job, timeout=4)[1])


@pytest.mark.slow
def test_frozen_child_and_dead_worker(start_worker, announcement):
    worker = start_worker("--processes=1")
    job = tasks.download.dispatch(announcement.path).job
    pid = int(announcement.wait())
    eventually(Worker.objects.exists)
    freeze(pid)
    code, output = run_stack_command(job)
    assert (code, "stopped by a signal" in output) == (1, True)
    os.kill(pid, signal.SIGCONT)
    wait_for_stack(job, "reader.recv(1)")
    worker.kill()
    code, output = run_stack_command(job, timeout=0.2)
    assert (code, "may be dead" in output) == (1, True)
