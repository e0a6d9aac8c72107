"""Tests for eager mode, in which a task has run when its dispatch returns."""

import contextlib

import pytest
from django.db import IntegrityError, connection, transaction
from django.test import TestCase, override_settings

from django_leasequeue import Dedup, Group, Rate, Snooze, chain
from django_leasequeue.exceptions import WorkersLost
from django_leasequeue.models import Job, Queue
from django_leasequeue.testing import (
    assert_dispatched,
    assert_idempotent,
    capture_jobs,
    eager,
    run_jobs,
    simulate_crash,
    simulate_lost_lease,
)
from tests.models import Effect
from tests.support.job_rows import temporary_task
from tests.support.tasks import testing_tasks as tasks
from tests.support.tasks.testing_tasks import CALLS

pytestmark = [pytest.mark.server, pytest.mark.django_db]
EAGER = {**tasks.SETTINGS, "IMMEDIATE": "eager"}


@pytest.fixture(autouse=True)
def eager_mode(request, settings):
    if request.cls is None:
        settings.LEASEQUEUE = EAGER
    CALLS.clear()


def statuses(jobs=Job.objects):
    return list(jobs.order_by("pk").values_list("status", flat=True))


@override_settings(LEASEQUEUE=EAGER)
class TestInTestCase(TestCase):
    @classmethod
    def setUpTestData(cls):
        tasks.create_effect_once.dispatch("shared")

    def test_job_sees_and_writes_the_test_data(self):
        job, _ = tasks.create_effect_once.dispatch("shared")
        assert (job.status, Effect.objects.get().name) == ("succeeded", "shared")

    async def test_async_test(self):
        for task in (tasks.two_steps, tasks.two_steps_async):
            job, _ = await task.adispatch("a")
            assert job.result[:2] == ["a-1", "a-2"]
        assert await Effect.objects.acount() == 5
        with pytest.raises(ValueError, match="async"):
            await tasks.fail.adispatch("async")


def test_returned_job_has_its_result():
    job, outcome = tasks.note.dispatch("a")
    assert (outcome, job.status, job.attempts) == ("added", "succeeded", 1)
    assert job.result == job.wait() == ["a", "x"]
    assert tasks.note_async.dispatch("b").job.result == "b"


def test_batch_runs_in_order():
    same = Job.objects.dispatch_many(tasks.note.spec(label) for label in "ab")
    mixed = Job.objects.dispatch_many(
        [tasks.note_async.spec("c"), tasks.note.spec("d")]
    )
    assert CALLS == ["a", "b", "c", "d"]
    assert {job.status for job, _ in same + mixed} == {"succeeded"}


def test_job_deleted_on_completion_reports_status(settings):
    settings.LEASEQUEUE = {**EAGER, "RETENTION": 0}
    assert tasks.note.dispatch("a").job.status == "succeeded"
    with pytest.raises(ValueError, match="b"):
        tasks.fail.dispatch("b")
    assert statuses() == []


@pytest.mark.django_db(databases=["default", "other"])
def test_job_in_another_database():
    def forward():
        tasks.note.using(database="other").dispatch("nested")

    assert tasks.note.using(database="other").dispatch("a").job.status == "succeeded"
    with temporary_task(forward, name="forward") as task:
        task.dispatch()
    assert statuses(Job.objects.using("other")) == ["succeeded"] * 2


# --- Failures


def test_first_exception_is_raised_after_the_other_jobs_have_run():
    specs = [tasks.fail.spec("first"), tasks.fail.spec("second"), tasks.note.spec("a")]
    with pytest.raises(ValueError, match="first") as caught:
        Job.objects.dispatch_many(specs)
    assert caught.traceback[-1].name == "fail"
    assert caught.value.leasequeue_job_id == Job.objects.earliest("pk").pk
    assert statuses() == ["failed", "failed", "succeeded"]


def test_exception_is_not_raised_if_propagation_is_off(settings):
    settings.LEASEQUEUE = {**EAGER, "EAGER_PROPAGATES": False}
    job, _ = tasks.fail.dispatch("a")
    assert (job.status, job.errors[0]["message"]) == ("failed", "a")


def test_failure_outside_the_task_is_raised_too():
    with (
        temporary_task(lambda: None, name="fragile", max_recoveries=0) as task,
        simulate_crash(),
        pytest.raises(WorkersLost),
    ):
        task.dispatch()
    assert statuses() == ["failed"]


@pytest.mark.parametrize(
    "task", [tasks.break_transaction, tasks.break_atomic_transaction]
)
@pytest.mark.parametrize("block", [contextlib.nullcontext, transaction.atomic])
def test_database_error_leaves_the_transaction_usable(task, block):
    with block():
        Effect.objects.create(name="before")
        with pytest.raises(IntegrityError):
            task.dispatch("broken")
    kept = {"before"} if task.options.atomic else {"before", "broken"}
    assert {effect.name for effect in Effect.objects.all()} == kept
    assert statuses() == ["failed"]


# --- Nothing waits


def test_delays_retries_and_snoozes_are_skipped():
    assert tasks.note.using(delay=3600).dispatch("later").job.status == "succeeded"
    job, _ = tasks.succeed_on_third_attempt.dispatch("retried")
    assert (job.status, job.attempts) == ("succeeded", 3)
    assert tasks.snooze_once.dispatch("snoozed").job.status == "succeeded"
    with pytest.raises(ConnectionError):
        tasks.succeed_on_third_attempt.using(max_attempts=2).dispatch("failed")
    assert CALLS.count("failed") == 2


def test_rate_limits_and_paused_queues_are_ignored():
    Queue.objects.pause("default")
    limited = tasks.note.using(rate=Rate("mail", 1, per=3600))
    assert [limited.dispatch(n).job.status for n in range(3)] == ["succeeded"] * 3


def test_task_that_always_dispatches_itself_fails_the_test(monkeypatch):
    monkeypatch.setattr(eager, "MAX_DEPTH", 3)
    tasks.dispatch_more.dispatch(2)
    # The limit doesn't apply to the size of a batch or the length of a chain.
    Job.objects.dispatch_many(chain(*(tasks.note.spec(n) for n in range(5))))
    assert statuses() == ["succeeded"] * 8
    with pytest.raises(AssertionError, match=r"3 runs in a row.*dispatch_more"):
        tasks.dispatch_more.dispatch(3)


def test_job_that_always_asks_for_its_own_rerun_fails_the_test(monkeypatch):
    def poll():
        CALLS.append("poll")
        task.dispatch()

    monkeypatch.setattr(eager, "MAX_DEPTH", 3)
    with (
        temporary_task(poll, name="poll", dedup=Dedup("poll", rerun=True)) as task,
        pytest.raises(AssertionError, match="3 runs in a row"),
    ):
        task.dispatch()
    assert CALLS == ["poll"] * 3


# --- Jobs that lead to other jobs


def test_job_that_a_task_dispatches_runs_after_that_task():
    """It can therefore share the task's concurrency key, and its failure is its own."""

    def outer():
        tasks.note.using(concurrency="key").dispatch("inner")
        tasks.fail.dispatch("inner failure")
        CALLS.append("outer")

    with (
        temporary_task(outer, name="outer", concurrency="key") as task,
        pytest.raises(ValueError, match="inner failure"),
    ):
        task.dispatch()
    assert CALLS == ["outer", "inner"]
    assert statuses() == ["succeeded", "succeeded", "failed"]


def test_jobs_from_async_tasks_callbacks_and_commit_hooks_run():
    async def outer():
        await tasks.dispatch_at_commit.adispatch("at commit")

    def on_success(run):
        tasks.note.dispatch("callback")

    with temporary_task(outer, name="outer", on_success=on_success) as task:
        task.dispatch()
    assert CALLS == ["callback", "at commit"]


def test_job_that_a_failed_atomic_task_dispatched_does_not_run():
    def outer():
        tasks.note.dispatch("never")
        raise OSError

    with (
        temporary_task(outer, name="outer", atomic=True, timeout=60) as task,
        pytest.raises(OSError),
    ):
        task.dispatch()
    assert (CALLS, statuses()) == ([], ["failed"])


@pytest.mark.parametrize("option", [{"after": Group("g")}, {"after_group": "g"}])
def test_follower_of_a_group_runs_last(option):
    member = tasks.succeed_on_third_attempt.using(group="g")
    follower = tasks.note.using(**option)
    Job.objects.dispatch_many([member.spec("a"), follower.spec("batch")])
    assert follower.dispatch("single").job.status == "succeeded"
    assert CALLS == ["a", "a", "a", "batch", "single"]


def test_followers_of_a_failed_job(settings):
    settings.LEASEQUEUE = {**EAGER, "EAGER_PROPAGATES": False}
    failed, follower = Job.objects.dispatch_many(
        chain(tasks.fail.spec("a"), tasks.note.spec("never"))
    )
    assert follower.job.status == "cancelled"
    tasks.note.using(after=failed.job, even_if_failed=True).dispatch("cleanup")
    assert CALLS == ["cleanup"]


def test_polling_task_waits_for_a_later_dispatch(monkeypatch):
    def poll():
        if "awaited" not in CALLS:
            raise Snooze(1)

    monkeypatch.setattr(eager, "polling_task_names", {"poll"})
    with temporary_task(poll, name="poll") as task:
        task.dispatch()
        tasks.note.dispatch("other")
        assert statuses() == ["pending", "succeeded"]
        tasks.note.dispatch("awaited")
    assert statuses() == ["succeeded"] * 3


def test_finished_job_releases_its_dedup_id_as_usual():
    once = tasks.note.using(dedup=Dedup("once", until="removed"))
    assert [once.dispatch("once").outcome for _ in range(2)] == ["added", "skipped"]
    for _ in range(2):
        tasks.note.using(dedup="released").dispatch("twice")
    assert CALLS == ["once", "twice", "twice"]


def test_pending_job_runs_only_if_a_dispatch_returns_it(settings):
    settings.LEASEQUEUE = tasks.SETTINGS
    tasks.note.dispatch("unrelated")
    holder, _ = tasks.note.using(dedup="id").dispatch("holder")
    tasks.note.using(after=holder).dispatch("follower")
    settings.LEASEQUEUE = EAGER
    job, outcome = tasks.note.using(dedup="id").dispatch("duplicate")
    assert (outcome, job.status) == ("skipped", "succeeded")
    assert CALLS == ["holder", "follower"]


# --- The caller's transaction and connection


@pytest.mark.parametrize(
    "_",
    [
        "TestCase",
        pytest.param(
            "TransactionTestCase", marks=pytest.mark.django_db(transaction=True)
        ),
    ],
)
def test_job_runs_inside_the_callers_block_and_rolls_back_with_it(_):
    def durable():
        with transaction.atomic(durable=True):
            tasks.make_effect("durable")

    with pytest.raises(OSError), transaction.atomic():
        tasks.two_steps.dispatch("step")
        tasks.create_effect_atomically.dispatch("atomic")
        with temporary_task(durable, name="durable") as task:
            task.dispatch()
        assert (Effect.objects.count(), statuses()) == (4, ["succeeded"] * 3)
        raise OSError
    assert (Effect.objects.count(), statuses()) == (0, [])


def test_commit_hooks_of_the_caller_are_left_alone():
    with TestCase.captureOnCommitCallbacks(execute=True):
        transaction.on_commit(lambda: tasks.note.dispatch("at commit"))
        tasks.note.dispatch("at once")
        assert CALLS == ["at once"]
    assert CALLS == ["at once", "at commit"]


@pytest.mark.django_db(transaction=True)
def test_callers_connection_stays_open_outside_a_transaction():
    Effect.objects.bulk_create(Effect(name=name) for name in "abc")
    driver = connection.connection
    for effect in Effect.objects.order_by("name").iterator(chunk_size=1):
        tasks.create_effect_once.dispatch(effect.name)
    assert connection.connection is driver
    assert statuses() == ["succeeded"] * 3


# --- The rest of the test kit, and django.tasks


def test_simulated_faults_repeat_the_run():
    with capture_jobs() as jobs, simulate_crash(after="first"):
        job, _ = tasks.two_steps.dispatch("a")
    assert job.result == ["a-1", "a-2", 1]
    assert assert_dispatched(tasks.two_steps, ["a"], jobs=jobs) == job
    with simulate_lost_lease():
        tasks.create_effect_after_check.dispatch("b")
    assert CALLS == [("b", True), ("b", False)]


def test_assert_idempotent_runs_the_job_itself():
    assert_idempotent(tasks.create_effect_once, ["a"])
    with pytest.raises(AssertionError, match="A second run"):
        assert_idempotent(tasks.create_effect_on_every_run, ["b"])


def test_run_jobs_reports_the_jobs_that_its_tasks_dispatch():
    job, _ = tasks.dispatch_more.dispatch(1)
    job.retry(keep_steps=False)
    assert [run.job.args for run in run_jobs()] == [[1], [0]]


def test_django_task_result_is_successful(settings):
    from tests.support.tasks.django_tasks import SETTINGS, answer

    settings.LEASEQUEUE = {**SETTINGS, "IMMEDIATE": "eager"}
    result = answer.enqueue()
    assert (result.status, result.return_value) == ("SUCCESSFUL", answer.call())
