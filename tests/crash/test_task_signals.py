"""Tests for signals that reach the processes of tasks."""

import os
import signal

import pytest

from django_leasequeue.models import Job, Step
from tests.support.helpers import DEADLINE, eventually
from tests.support.job_rows import row
from tests.support.tasks import signal_tasks as tasks

IN_PROCESS = pytest.param(["--in-process"], marks=pytest.mark.slow)


@pytest.fixture
def worker(worker_process, settings):
    settings.LEASEQUEUE = tasks.SETTINGS
    return lambda *arguments, **extra: worker_process(
        *arguments,
        settings=tasks.SETTINGS | extra,
        env={"LEASEQUEUE_TEST_SLOW_SIGTERM": "1"},
    )


def run(task):
    """Wait for a new job of the task, and return its errors."""
    job = task.dispatch().job
    eventually(lambda: row(job)["status"] in ("succeeded", "failed"))
    return row(job)["errors"]


@pytest.mark.parametrize("arguments", [[], IN_PROCESS])
def test_forked_processes_behave_as_in_a_script(worker, arguments):
    worker(*arguments)
    assert not run(tasks.terminate_forks)
    assert not run(tasks.fork_while_a_thread_logs)
    assert not run(tasks.fail_many_steps)
    assert "MAIN_THREAD" in run(tasks.fork_with_own_handler)[0]["traceback"]


def test_child_hears_only_its_own_sigterm_even_in_a_c_call(worker, announcement):
    process = worker("--threads=1", "--shutdown-timeout=0", MAIN_THREAD=True)
    assert not run(tasks.terminate_forks)
    children = process.children()
    assert not run(tasks.fork_with_own_handler)
    job = tasks.wait_in_c.dispatch(announcement.path).job
    assert [int(announcement.wait())] == children
    os.kill(children[0], signal.SIGTERM)
    eventually(lambda: row(job)["redelivered"])


@pytest.mark.parametrize("arguments", [[], IN_PROCESS])
def test_sigterm_to_every_process_releases_jobs_with_programs(
    worker, announcement, arguments
):
    """The programs end before the worker gets its signal."""
    path = announcement.path
    released = [
        tasks.convert.dispatch(path, "kill $$"),
        tasks.convert.dispatch(path, "exit 143"),
        tasks.aconvert.dispatch(path, "kill $$"),
        tasks.convert_in_step.dispatch(path, "kill $$"),
        tasks.aconvert_in_step.dispatch(path, "kill $$"),
        tasks.break_pool.dispatch(path),
        tasks.fail_at_stop.dispatch(path, has_program=True),
        tasks.convert_in_parallel_steps.dispatch(path),
    ]
    failed = [
        tasks.convert_once.dispatch(path, "kill $$"),
        tasks.fail_at_stop.dispatch(path, has_program=False),
        tasks.fail_at_stop.dispatch(path, has_program=True, discards=True),
    ]
    for jobs, claims in ((released, 2), (failed, 3)):
        jobs.append(tasks.convert.dispatch(path, "kill $$"))
        Job.objects.filter(pk=jobs[-1].job.pk).update(claims=claims, redelivered=True)
    process = worker("--threads=12", f"--shutdown-timeout={DEADLINE}", *arguments)
    for _ in released + failed:
        announcement.wait()
    os.killpg(process.pid, signal.SIGTERM)
    assert process.wait() == 0
    for job, _ in released:
        job.refresh_from_db()
        assert (job.status, job.attempts, job.redelivered) == ("pending", 0, True), job
        assert not job.errors
        assert not Step.objects.filter(job_id=job.pk).exists()
    assert {row(job)["status"] for job, _ in failed} == {"failed"}
    assert process.output.count("probably ended its program") >= len(released)


@pytest.mark.slow
def test_failure_during_an_ordinary_stop_stays_a_failure(worker, announcement):
    job = tasks.fail_at_stop.dispatch(announcement.path, has_program=True).job
    process = worker()
    announcement.wait()
    process.send(signal.SIGTERM)
    assert process.wait() == 0
    assert row(job)["status"] == "failed"
