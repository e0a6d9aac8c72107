"""Tests for atomic steps, and for results of steps that aren't JSON."""

import contextlib
from io import StringIO
from unittest.mock import Mock

import pytest
from django.core.management import call_command
from django.db import DatabaseError, transaction

from django_leasequeue.exceptions import JobFailed
from django_leasequeue.models import Job, Step
from django_leasequeue.testing import simulate_crash
from django_leasequeue.worker.steps import atomic
from tests.models import Effect
from tests.support.long_work import finish, job_of, outcomes
from tests.support.tasks import long_tasks as tasks
from tests.support.token_guard import require_lease_token
from tests.support.workers import expire_leases

pytestmark = [pytest.mark.server, pytest.mark.django_db]


@pytest.fixture(autouse=True)
def register_tasks(settings):
    settings.LEASEQUEUE = tasks.SETTINGS


def create_effect():
    return Effect.objects.create().pk


@pytest.mark.parametrize("method", ["step", "atomic_step"])
def test_dispatch_works_as_a_step(method, admin_client):
    def fan_out(context):
        step = getattr(context, method)
        one = step("one", tasks.sleep.dispatch, 0)
        many = step("many", Job.objects.dispatch_many, [tasks.sleep.spec(0)] * 2)
        context.sleep("pause", 60)
        step("follower", tasks.sleep.using(after=[one, *many]).dispatch, 0)
        return [one.added, many[1].job.wait()]

    assert finish(fan_out) == [True, "awake"]
    assert Job.objects.filter(status="succeeded").count() == Job.objects.count() == 5
    pk = Job.objects.earliest("pk").pk
    Job.objects.update(
        task=tasks.sleep.options.name
    )  # An unknown task shows no values.
    call_command("jobs", "show", str(pk), stdout=(out := StringIO()))
    assert "<dispatched>" in out.getvalue()
    assert (
        "&lt;dispatched" in admin_client.get(f"/admin/leasequeue/job/{pk}/change/").text
    )


def test_coroutine_can_read_the_dispatched_job_in_a_later_run():
    async def fulfil(context):
        job, _ = await context.astep("receipt", tasks.sleep.adispatch, 0)
        await context.asleep("pause", 60)
        return job.args

    assert finish(fulfil) == [0]


def test_dispatch_is_not_repeated_after_its_job_was_removed():
    def fulfil(context):
        job, _ = context.step("receipt", tasks.sleep.dispatch, 0)
        context.step("remove", lambda: bool(Job.objects.filter(pk=job.pk).delete()))
        context.sleep("pause", 60)
        return job.pk

    assert finish(fulfil) > Job.objects.get().pk


@pytest.mark.parametrize("uses_value", [False, True])
def test_unstorable_result_fails_the_job_and_is_never_repeated(uses_value):
    def create(context):
        with contextlib.suppress(Exception):
            effect = context.step("create", Effect.objects.create)
            return effect.name if uses_value else None

    with job_of(create, max_attempts=5) as job:
        assert outcomes(raises=False) == ["failed"]
        job.resume(keep_steps=True)
        assert outcomes(raises=False) == ["failed" if uses_value else "succeeded"]
    assert Effect.objects.count() == 1


def test_calling_the_function_instead_of_passing_it_is_named():
    def mistaken(context):
        context.step("create", create_effect())

    with pytest.raises(JobFailed, match="Don't call the function"):
        finish(mistaken)


def credit(context):
    return context.atomic_step("credit", create_effect)


async def acredit(context):
    return await context.aatomic_step("credit", create_effect)


@pytest.mark.parametrize("task", [credit, acredit])
def test_atomic_step_is_recorded(task):
    with simulate_crash(after="credit"), require_lease_token():
        assert finish(task) == Effect.objects.get().pk


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    ("then", "message"),
    [
        (lambda context: 1 / 0, "ZeroDivisionError"),
        (lambda context: object(), "were rolled back"),
        (lambda context: context.step("inner", int), "a transaction is open"),
        (lambda context: transaction.set_rollback(True), "TransactionManagementError"),
    ],
)
def test_failed_atomic_step_leaves_nothing(then, message):
    def write(context):
        create_effect()
        tasks.sleep.dispatch()
        return then(context)

    def failing(context):
        context.atomic_step("write", write, context)

    with pytest.raises(JobFailed, match=message):
        finish(failing)
    assert [model.objects.count() for model in (Effect, Step, Job)] == [0, 0, 1]


def test_atomic_step_without_a_lease_is_rolled_back():
    def late(context):
        if not context.recoveries:
            expire_leases(Job.objects.all())
        return [credit(context), context.recoveries]

    assert finish(late) == [Effect.objects.get().pk, 1]


@pytest.mark.django_db(transaction=True)
def test_error_after_the_commit_does_not_fail_an_atomic_step(caplog):
    def write():
        transaction.on_commit(lambda: 1 / 0)
        return create_effect()

    def notify(context):
        return context.atomic_step("write", write)

    assert finish(notify) == Effect.objects.get().pk
    assert "on_commit() callback of its step 'write'" in caplog.text


@pytest.mark.parametrize("is_transient", [True, False])
def test_task_cannot_mistake_a_failed_record_for_an_error_of_its_step(
    is_transient, monkeypatch
):
    failure = Mock(side_effect=[DatabaseError, None])
    monkeypatch.setattr(atomic, "renew_lease_if_due", failure)
    monkeypatch.setattr(atomic, "is_retryable", lambda *args: is_transient)

    def careless(context):
        with contextlib.suppress(Exception):
            return [credit(context), context.attempt]

    assert finish(careless, max_attempts=2) == [
        Effect.objects.get().pk,
        1 if is_transient else 2,
    ]
