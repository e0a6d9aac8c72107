"""Tests for context.sleep() and context.wait_for()."""

import asyncio
import contextlib
import time
from datetime import UTC, datetime, timedelta

import pytest
from django.db import transaction

from django_leasequeue import Dedup, Rate
from django_leasequeue.exceptions import JobFailed, JobRunAborted, SignalTimeout
from django_leasequeue.jobs.steps.open_steps import advance_sleep
from django_leasequeue.models import Job, Step
from django_leasequeue.testing import (
    assert_idempotent,
    moving_clock,
    run_jobs,
    simulate_crash,
)
from django_leasequeue.worker.steps import parallel
from tests.models import Effect
from tests.support.job_rows import claim, row
from tests.support.long_work import job_of, outcomes, run_until_failure
from tests.support.tasks import long_tasks as tasks
from tests.support.tasks.long_tasks import DAY
from tests.support.token_guard import require_lease_token
from tests.support.workers import expire_leases

pytestmark = [pytest.mark.server, pytest.mark.django_db]
sleep_tasks = pytest.mark.parametrize(
    "task", [tasks.sleep, tasks.asleep], ids=["sync", "async"]
)
wait_tasks = pytest.mark.parametrize(
    "task", [tasks.wait, tasks.await_], ids=["sync", "async"]
)


@pytest.fixture(autouse=True)
def register_tasks(settings):
    settings.LEASEQUEUE = tasks.SETTINGS


@sleep_tasks
def test_sleep_uses_no_attempt_and_repeats_no_step(task):
    job = task.dispatch().job
    with moving_clock(), require_lease_token():
        assert outcomes(through=DAY - 600) == ["snoozed"]
        job.refresh_from_db()
        step = job.steps.get(kind="sleep", name="sleep:trial", ended_at=None)
        assert (job.status, job.attempts, job.errors) == ("pending", 0, [])
        assert job.run_at == step.wake_at == step.recorded_at + timedelta(days=1)
        assert outcomes(through=601) == ["succeeded"]
    assert (job.wait(), job.attempts, Effect.objects.count()) == ("awake", 1, 1)


def test_early_run_neither_ends_nor_prolongs_a_sleep():
    job = tasks.sleep.dispatch().job
    with moving_clock():
        run_jobs(through=3600)
        wake_at = row(job)["run_at"]
        Job.objects.all().run_now()
        assert outcomes() == ["snoozed"]
    assert row(job)["run_at"] == wake_at


def test_computed_duration_may_be_negative_when_the_job_wakes_up():
    durations = [timedelta(hours=1), timedelta(seconds=-1)]

    def remind(context):
        context.sleep("until due", durations.pop(0))

    with job_of(remind):
        assert outcomes(through=DAY) == ["snoozed", "succeeded"]


def test_sleep_until_a_datetime():
    future = datetime(2099, 1, 1, 0, 0, 0, 123456, tzinfo=UTC)
    job = tasks.sleep.dispatch(future).job
    tasks.sleep.dispatch(datetime(2001, 1, 1, tzinfo=UTC))
    assert outcomes() == ["snoozed", "succeeded"]
    assert row(job)["run_at"] == future


@sleep_tasks
def test_crash_after_a_sleep_does_not_repeat_it(task):
    task.dispatch()
    with simulate_crash(after="trial"):
        assert outcomes(through=DAY + 1) == ["snoozed", "crashed", "succeeded"]


def test_except_exception_does_not_see_a_sleep(caplog):
    def careful(context):
        with contextlib.suppress(Exception):
            context.sleep("trial", DAY)
        Effect.objects.create()

    with job_of(careful):
        assert outcomes() == ["snoozed"]
    assert not Effect.objects.exists() and "JobSuspended" not in caplog.text


@pytest.mark.parametrize("then", ["returned", "raised KeyError", "step", "sleep"])
def test_bare_except_can_neither_skip_nor_fail_a_sleep(then, caplog):
    def careless(context):
        with contextlib.suppress(BaseException):
            context.sleep("trial", DAY)
        if then == "raised KeyError":
            raise KeyError
        if then == "step":
            context.step("after", Effect.objects.create)
        if then == "sleep":
            context.sleep("short", 1)

    with job_of(careless):
        assert outcomes(through=3600) == ["snoozed"]
    assert Step.objects.get().name == "sleep:trial" and not Effect.objects.exists()
    assert (f"{then} after JobSuspended" in caplog.text) == (
        then not in ("step", "sleep")
    )


def catch_the_wait_in_a_step(context):
    def ask():
        with contextlib.suppress(BaseException):
            return context.wait_for("approval", DAY)

    return context.step("ask", ask)


async def gather_the_wait_in_a_step(context):
    async def ask():
        wait = context.await_for("approval", DAY)
        [answer] = await asyncio.gather(wait, return_exceptions=True)
        return str(answer)

    return await context.astep("ask", ask)


@pytest.mark.parametrize("task", [catch_the_wait_in_a_step, gather_the_wait_in_a_step])
def test_step_that_catches_the_suspension_is_not_recorded(task):
    with job_of(task) as job:
        assert outcomes() == ["snoozed"]
        job.signal("approval", "yes")
        assert outcomes() == ["succeeded"] and job.wait() == "yes"


def test_step_that_ends_beside_a_sleep_is_recorded(monkeypatch):
    monkeypatch.setattr(parallel, "MAX_SUSPENSION_DELAY_SECONDS", 0)

    async def both(context):
        started, suspended = asyncio.Event(), asyncio.Event()

        async def work():
            started.set()
            await suspended.wait()

        step = asyncio.create_task(context.astep("work", work))
        await started.wait()
        try:
            await context.asleep("trial", DAY)
        finally:
            suspended.set()
            await step

    with job_of(both):
        assert outcomes() == ["snoozed"]
    assert Step.objects.get(kind=None).name == "work"


@pytest.mark.parametrize(
    ("end", "zone", "outcome"),
    [
        (datetime.max.replace(tzinfo=UTC), "Asia/Tokyo", "snoozed"),
        (datetime.min.replace(tzinfo=UTC), "America/Lima", "failed"),
    ],
)
def test_timeout_at_the_limits_of_datetime(end, zone, outcome, settings):
    settings.TIME_ZONE = zone
    job = tasks.wait.dispatch(end).job
    assert outcomes(raises=False) == [outcome]
    assert job.why() and "wait_began" in [event.kind for event in job.timeline()]


def test_waits_in_a_task_group():
    async def both(context):
        async with asyncio.TaskGroup() as group:
            waits = [group.create_task(context.await_for(name, DAY)) for name in "ab"]
        return [wait.result() for wait in waits]

    with job_of(both) as job:
        for name in "ba":
            assert set(outcomes()) <= {"snoozed"}
            job.signal(name, name.upper())
        run_jobs()
        assert job.wait() == ["A", "B"]


@wait_tasks
def test_uncaught_timeout_fails_the_job_at_once(task):
    job = task.dispatch().job
    with pytest.raises(JobFailed, match="timed out waiting for the signal 'approval'"):
        run_jobs(through=2 * DAY)
    assert row(job)["attempts"] == 1


def test_replay_gets_the_timeout_again():
    def remind(context):
        try:
            context.wait_for("approval", timeout=60)
        except SignalTimeout as error:
            context.sleep("grace", 60)
            return error.name

    with job_of(remind) as job:
        assert outcomes(through=200) == ["snoozed", "snoozed", "succeeded"]
        assert job.wait() == "approval"


def test_sleeping_job_frees_its_slot_and_keeps_its_dedup_id_and_followers():
    keyed = tasks.sleep.using(concurrency="one", rate=Rate("api", 10, per=1))
    job = keyed.using(dedup="trial", expires=600).dispatch().job
    keyed.dispatch(0)
    follower = tasks.sleep.using(after=job).dispatch(0).job
    assert outcomes() == ["snoozed", "succeeded"]
    assert not keyed.using(dedup="trial").dispatch().added
    assert [run.job_id for run in run_jobs(through=DAY + 1)] == [job.pk, follower.pk]


@pytest.mark.parametrize("verb", ["change", "replace", "retry"])
def test_job_that_starts_over_is_due_and_sleeps_anew(verb):
    job = tasks.sleep.using(dedup="trial").dispatch().job
    run_jobs()
    if verb == "change":
        Job.objects.all().change(args=[600], keep_steps=False)
    elif verb == "replace":
        tasks.sleep.using(dedup=Dedup("trial", replace=True)).dispatch(600)
    else:
        job.cancel()
        job.retry(keep_steps=False)
    assert outcomes() == ["snoozed"]
    assert [step.round for step in job.steps.all()] == [2, 2]


def test_run_without_its_lease_records_no_wait():
    tasks.sleep.dispatch()
    [job] = claim()
    expire_leases(Job.objects.all())
    with pytest.raises(JobRunAborted, match="lease expired"):
        advance_sleep(Job.objects.all(), job, "sleep:a", timedelta(1))
    assert not Step.objects.exists()


def test_replayed_sleep_does_not_reset_the_count_of_crashes():
    tasks.sleep.dispatch(0)
    with simulate_crash(times=4), pytest.raises(JobFailed, match="WorkersLost"):
        run_jobs()


@pytest.mark.parametrize(
    ("misuse", "message"),
    [
        (lambda c: c.sleep(60, "trial"), "name of a sleep must be a str"),
        (lambda c: c.sleep("x" * 201, 1), "1 to 200 characters"),
        (lambda c: c.sleep("a", "1h"), "duration of sleep() must be a datetime"),
        (lambda c: c.sleep("a", time.time()), "Unix timestamp"),
        (lambda c: c.sleep("a", datetime.fromisoformat("2099-01-01")), "no time zone"),
        (lambda c: c.wait_for("a", None), "timeout of wait_for() must be a datetime"),
        (lambda c: [c.sleep("a", 0) for _ in "ab"], "already used"),
        (transaction.atomic(lambda c: c.sleep("a", 1)), "a transaction is open"),
    ],
)
def test_misuse(misuse, message):
    def misusing(context):
        misuse(context)

    with job_of(misusing):
        assert message in run_until_failure()


def test_atomic_task_cannot_sleep():
    def atomic(context):
        context.sleep("a", 1)

    with (
        job_of(atomic, atomic=True, timeout=20),
        pytest.raises(JobFailed, match="is atomic"),
    ):
        run_jobs()


@pytest.mark.parametrize("method", ["sleep", "wait_for"])
def test_async_task_is_pointed_to_the_async_form(method):
    async def blocking(context):
        getattr(context, method)("a", 1)

    with job_of(blocking), pytest.raises(JobFailed, match=f"await context.a{method}"):
        run_jobs()


@sleep_tasks
def test_eager_mode_skips_a_sleep_but_checks_its_duration(task, settings):
    settings.LEASEQUEUE = {**tasks.SETTINGS, "IMMEDIATE": "eager"}
    assert task.dispatch().job.result == "awake"
    with pytest.raises(TypeError, match="duration"):
        task.dispatch("soon")


@wait_tasks
def test_eager_mode_continues_a_job_at_its_signal(task, settings):
    settings.LEASEQUEUE = {**tasks.SETTINGS, "IMMEDIATE": "eager"}
    job = task.dispatch().job
    assert (job.status, job.claims) == ("pending", 1)
    job.signal("approval", 7)
    assert job.result == 7


def test_eager_mode_stops_a_task_that_keeps_sleeping(settings, monkeypatch):
    settings.LEASEQUEUE = {"IMMEDIATE": "eager"}
    monkeypatch.setattr("django_leasequeue.testing.context.MAX_SKIPPED_SLEEPS", 2)

    def poll(context):
        for name in "abc":
            context.sleep(name, 60)

    with pytest.raises(AssertionError, match="after 2 skipped sleeps"), job_of(poll):
        pass


def test_assert_idempotent_skips_sleeps_and_sends_signals():
    assert assert_idempotent(tasks.sleep).result == "awake"
    assert assert_idempotent(tasks.wait, signals={"approval": 7}).result == 7
    with pytest.raises(AssertionError, match=r"Pass signals={'approval': value}"):
        assert_idempotent(tasks.wait)


async def gather_exceptions(*coroutines):
    await asyncio.gather(*coroutines, return_exceptions=True)


async def wait_for_tasks(*coroutines):
    await asyncio.wait(map(asyncio.create_task, coroutines))


async def use_task_group(*coroutines):
    async with asyncio.TaskGroup() as group:
        for coroutine in coroutines:
            group.create_task(coroutine)


@pytest.mark.parametrize(
    "combine", [gather_exceptions, wait_for_tasks, use_task_group, asyncio.gather]
)
def test_wait_in_another_coroutine_stops_the_task_once_its_steps_have_ended(
    combine, caplog
):
    events = []

    async def refund(context):
        async def work():
            events.append("work")
            while context.suspension is None and events == ["work"]:
                await asyncio.sleep(0.001)
            for _ in range(20):
                await asyncio.sleep(0)

        try:
            await combine(
                context.astep("work", work), context.await_for("approval", DAY)
            )
            events.append("paid")
        finally:
            await asyncio.sleep(0)
            events.append("cleanup")

    with job_of(refund) as job:
        assert outcomes() == ["snoozed"]
        job.signal("approval")
        assert outcomes() == ["succeeded"]
    assert events == ["work", "cleanup", "paid", "cleanup"]
    assert "after JobSuspended" not in caplog.text


def test_caught_mistake_does_not_skip_a_sleep():
    def careless(context):
        with contextlib.suppress(Exception):
            context.sleep("trial", "1 day")
        context.step("after", Effect.objects.create)

    with job_of(careless):
        assert "duration of sleep()" in run_until_failure()
    assert not Effect.objects.exists()
