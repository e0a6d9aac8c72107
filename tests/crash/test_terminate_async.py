"""cancel(terminate=True) of `async def` jobs, with real workers."""

import json

import pytest
from django.db import connection

from django_leasequeue.models import Job, Step
from django_leasequeue.states import Status, StepKind
from tests.crash.test_terminate import get_release_reasons, wait_for_status
from tests.models import Effect
from tests.settings import USES_PSYCOPG2
from tests.support.job_rows import row
from tests.support.processes import is_alive
from tests.support.tasks import terminated_async_tasks as tasks


@pytest.fixture(autouse=True)
def worker(worker_process, settings):
    settings.LEASEQUEUE = tasks.SETTINGS
    return lambda *arguments: worker_process(
        "--shutdown-timeout=3600", *arguments, settings=tasks.SETTINGS
    )


def terminate(jobs):
    Job.objects.filter(pk__in=[job.pk for job in jobs]).cancel(terminate=True)


def assert_ends_after_one_run(job, status):
    wait_for_status(job, status)
    values = row(job)
    assert (values["claims"], values["errors"]) == (1, [])
    if status == Status.CANCELLED:
        assert (values["attempts"], get_release_reasons(job)) == (0, ["terminated"])


def test_shielded_asyncio_task_is_not_cancelled(worker, announcement):
    job, other = (tasks.await_shared_task.dispatch(announcement.path).job for _ in "ab")
    worker()
    for _ in range(3):  # Both jobs and their shared task have started.
        announcement.wait()

    terminate([job])
    assert announcement.wait() == "cancelled"
    announcement.release()
    assert_ends_after_one_run(job, Status.CANCELLED)
    assert_ends_after_one_run(other, Status.SUCCEEDED)


def test_jobs_that_share_a_rejected_query_run_again(worker, announcement):
    job = tasks.await_shared_queries.dispatch(announcement.path).job
    worker()
    for _ in range(2):  # The job and its shared task have started.
        announcement.wait()
    others = [
        tasks.await_shared_queries.dispatch(announcement.path, in_group).job
        for in_group in (False, True)
    ]
    for _ in others:
        announcement.wait()

    terminate([job])
    assert_ends_after_one_run(job, Status.CANCELLED)
    for other in others:
        assert row(other)["errors"] == []
        wait_for_status(other, Status.SUCCEEDED)
        assert get_release_reasons(other) == ["neighbour_terminated"]


@pytest.mark.server
def test_jobs_that_stop_when_cancelled_keep_their_process(worker, announcement):
    functions = [
        tasks.clean_up,
        tasks.catch_and_return,
        tasks.catch_and_fail,
        tasks.gather,
        tasks.task_group,
        tasks.async_generator,
        tasks.short_call,
        tasks.short_call_in_executor,
        tasks.idle_pool,
    ]
    jobs = [tasks.call.dispatch(f.__name__, announcement.path).job for f in functions]
    neighbour = tasks.wait.dispatch(announcement.path).job
    process = worker()
    for _ in (*jobs, neighbour):
        announcement.wait()

    neighbour.cancel()  # A plain cancel doesn't reach a task that never checks.
    terminate(jobs)
    for job in jobs:
        assert_ends_after_one_run(job, Status.CANCELLED)
        assert Effect.objects.filter(name=job.pk).exists()
    assert not Step.objects.filter(kind=StepKind.ERROR).exists()
    assert "is restarting" not in process.output
    tasks.open_gate.dispatch()
    assert_ends_after_one_run(neighbour, Status.SUCCEEDED)


@pytest.mark.server
@pytest.mark.skipif(
    connection.vendor != "postgresql" or USES_PSYCOPG2,
    reason="Requires PostgreSQL's connection pool",
)
def test_job_that_opened_the_pool_keeps_its_process(worker_process, announcement):
    job = tasks.call.dispatch("query_and_clean_up", announcement.path).job
    env = {"LEASEQUEUE_TEST_OPTIONS": json.dumps({"pool": True})}
    process = worker_process(settings=tasks.SETTINGS, env=env)
    announcement.wait()
    terminate([job])
    assert_ends_after_one_run(job, Status.CANCELLED)
    assert "is restarting" not in process.output


def test_jobs_whose_work_goes_on_end_with_their_process(worker, announcement):
    functions = [
        tasks.swallow,
        tasks.leave_call,
        tasks.leave_call_in_executor,
        tasks.leave_call_in_own_pool,
        tasks.leave_queued_call,
        tasks.leave_step,
        tasks.leave_thread,
        tasks.leave_coroutine,
        tasks.leave_program,
    ]
    jobs = [tasks.call.dispatch(f.__name__, announcement.path).job for f in functions]
    process = worker()
    pids = {int(announcement.wait()) for _ in jobs}

    terminate(jobs)
    for job in jobs:
        assert_ends_after_one_run(job, Status.CANCELLED)
    assert not any(map(is_alive, pids))
    # None of the jobs has ended before the process.
    ids = ", ".join(str(job.pk) for job in jobs)
    process.wait_for(f"is restarting: terminating jobs {ids}.")


@pytest.mark.slow
def test_job_that_blocks_the_loop_ends_with_its_process(worker, announcement):
    job = tasks.call.dispatch("block_loop", announcement.path).job
    worker()
    pid = int(announcement.wait())
    terminate([job])
    assert_ends_after_one_run(job, Status.CANCELLED)
    assert not is_alive(pid)


@pytest.mark.server
@pytest.mark.slow
def test_terminations_in_a_crowd_harm_no_other_job(worker, announcement):
    jobs = [
        tasks.converse.dispatch(announcement.path, number % len(tasks.ITEMS)).job
        for number in range(200)
    ]
    process = worker("--async-tasks=201")
    assert len({announcement.wait() for _ in jobs}) == 1

    terminate(terminated := jobs[::7])
    for job in terminated:
        assert_ends_after_one_run(job, Status.CANCELLED)
    assert "is restarting" not in process.output

    tasks.open_gate.dispatch()
    others = [job for job in jobs if job not in terminated]
    called_back = sorted(int(announcement.wait()) for _ in others)
    assert called_back == [job.pk for job in others]
    for job in others:
        assert_ends_after_one_run(job, Status.SUCCEEDED)
    assert announcement.is_silent() and "Traceback" not in process.output
