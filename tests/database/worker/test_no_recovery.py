"""Tests that no interruption repeats a job with max_recoveries=0, and that a clean stop is none."""

import asyncio
from contextlib import contextmanager
from unittest import mock

import pytest
from django.db import DataError

from django_leasequeue import Snooze
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs, simulate_crash, simulate_shutdown
from django_leasequeue.worker.steps import loops, parallel
from tests.support.job_rows import temporary_task
from tests.support.long_work import Record
from tests.support.run_endings import ENDS_BEFORE_THE_TASK, INTERRUPTIONS, claim_next

pytestmark = pytest.mark.django_db


@contextmanager
def dispatched(function, max_recoveries=0, **options):
    options |= {"name": "tests.once", "max_recoveries": max_recoveries}
    with temporary_task(function, takes_context=True, **options) as task:
        yield task.dispatch().job


def assert_refused(job):
    job.refresh_from_db()
    assert (job.status, job.attempts) == ("failed", 0)
    assert job.errors[-1]["exception_class"].endswith("WorkersLost")
    assert "was interrupted" in job.errors[-1]["message"]


@pytest.mark.parametrize("name", INTERRUPTIONS)
def test_interrupted_job_fails_until_it_is_retried_manually(name):
    calls, failures = [], []
    options = {"max_attempts": 3, "on_failure": lambda run: failures.append(run)}
    with dispatched(lambda context: calls.append(1), **options) as job:
        INTERRUPTIONS[name](claim_next())
        run_jobs(raises=False)
        assert_refused(job)
        assert (calls, len(failures)) == ([], 1)
        assert type(failures[0].exception).__name__ == "WorkersLost"
        job.retry()
        run_jobs()
    assert calls == [1]


def test_setting_applies_to_task_without_the_option(settings):
    settings.LEASEQUEUE = {"MAX_RECOVERIES": 0}
    with dispatched(lambda context: None, max_recoveries=None) as job:
        INTERRUPTIONS["shutdown"](claim_next())
        run_jobs(raises=False)
    assert_refused(job)
    assert "MAX_RECOVERIES" in job.errors[-1]["message"]


@pytest.mark.parametrize("name", ENDS_BEFORE_THE_TASK)
def test_job_runs_after_claim_that_did_not_call_the_task(name):
    with dispatched(lambda context: None):
        ENDS_BEFORE_THE_TASK[name](claim_next())
        assert [run.word for run in run_jobs()] == ["succeeded"]


def test_job_continues_after_sleep_and_snooze():
    snoozes = [Snooze(0)]

    def work(context):
        context.sleep("pause", 10)
        if snoozes:
            raise snoozes.pop()

    with dispatched(work):
        words = [run.word for run in run_jobs(through=60)]
    assert words == ["snoozed", "snoozed", "succeeded"]


def make_loop_task(is_async, done):
    def work(context):
        context.each("labels", [1, 2, 3], done.append)

    async def awork(context):
        await context.aeach("labels", [1, 2, 3], done.append)

    return awork if is_async else work


@pytest.mark.parametrize("is_async", [False, True])
def test_loop_continues_after_stops_between_items(is_async):
    done = Record()
    with (
        dispatched(make_loop_task(is_async, done)),
        simulate_shutdown(after="labels", times=2),
    ):
        words = [run.word for run in run_jobs()]
    assert words == ["given back", "given back", "succeeded"]
    assert done == [1, 2, 3]


def test_loop_fails_after_crash_that_follows_a_clean_stop():
    done = Record()
    with (
        dispatched(make_loop_task(False, done)) as job,
        simulate_shutdown(after="labels"),
        simulate_crash(after="labels"),
    ):
        run_jobs(raises=False)
    assert_refused(job)
    assert done == [1, 2]


@pytest.mark.parametrize("is_async", [False, True])
def test_loop_fails_if_its_position_was_not_stored(is_async):
    done, advance_loop = Record(), loops.advance_loop

    def reject_after_first_item(*args):
        if done == [1]:
            raise DataError
        return advance_loop(*args)

    with (
        dispatched(make_loop_task(is_async, done)) as job,
        simulate_shutdown(after="labels"),
        mock.patch.object(loops, "advance_loop", reject_after_first_item),
    ):
        run_jobs(raises=False)
    assert_refused(job)
    assert done == [1]


def test_job_fails_if_the_stop_has_cancelled_a_parallel_step(monkeypatch):
    monkeypatch.setattr(parallel, "MAX_SUSPENSION_DELAY_SECONDS", 0)
    calls = []

    async def work(context):
        has_begun = asyncio.Event()

        async def buy():
            calls.append("buy")
            has_begun.set()
            if len(calls) == 1:
                await asyncio.Event().wait()

        async with asyncio.TaskGroup() as group:
            group.create_task(context.astep("buy", buy))
            await has_begun.wait()
            await context.aeach("labels", [1, 2], lambda item: None)

    with dispatched(work) as job, simulate_shutdown(after="labels"):
        run_jobs(raises=False)
    assert_refused(job)
    assert calls == ["buy"]


def test_loop_in_a_coroutine_of_a_step_stops_cleanly():
    done = Record()

    async def work(context):
        async def buy_all():
            await asyncio.gather(context.aeach("labels", [1, 2], done.append))

        await context.astep("all", buy_all)

    with dispatched(work), simulate_shutdown(after="labels"):
        assert [run.word for run in run_jobs()] == ["given back", "succeeded"]
    assert done == [1, 2]
    assert Job.objects.get().errors == []
