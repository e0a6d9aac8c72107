"""Tests for context.interrupt() in tasks that use the database."""

import threading

import pytest
from django.db import connections

from django_leasequeue.states import Status
from django_leasequeue.testing import run_jobs
from django_leasequeue.worker import run_job
from django_leasequeue.worker.connections.job_connections import enable_connection_reuse
from django_leasequeue.worker.connections.sessions import get_driver_connection
from tests.models import Effect
from tests.support import task_runs
from tests.support.factories import JobFactory
from tests.support.helpers import eventually, in_thread
from tests.support.task_runs import TASK_NAME, registered_task
from tests.support.time_limits import SlowStatement

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]


class SoftLimit(Exception):
    pass


RUNNERS = {"run_job": lambda job: run_job(job.pk), "run_jobs": lambda job: run_jobs()}


def run(task, runner, **options):
    with registered_task(task, takes_context=True, **options):
        job = JobFactory(task=TASK_NAME, args=[], kwargs={})
        RUNNERS[runner](job)
    job.refresh_from_db()
    assert job.status == Status.SUCCEEDED, job.errors
    return job.result


@pytest.mark.parametrize(
    ("runner", "options"),
    [("run_job", {}), ("run_job", {"timeout": 3600}), ("run_jobs", {})],
)
def test_statement_is_cancelled(runner, options):
    def interrupt(context):
        statement.wait_until_running()
        context.interrupt(SoftLimit)

    def task(context):
        with in_thread(lambda: interrupt(context)), context.interruptible():
            with pytest.raises(SoftLimit):
                statement.run()
            return Effect.objects.filter(name="unchanged").count()

    with SlowStatement() as statement:
        assert run(task, runner, **options) == 1
        assert not statement.is_running()


def await_interrupt(context):
    with pytest.raises(SoftLimit), context.interruptible():
        threading.Thread(target=context.interrupt, args=[SoftLimit]).start()
        eventually(lambda: False)


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_connection_is_only_reused_without_an_interrupt(is_interrupted):
    used = []

    def task(context):
        with context.interruptible():
            Effect.objects.count()
        used.append(get_driver_connection(connections["default"]))
        if is_interrupted:
            await_interrupt(context)

    def run_twice():
        enable_connection_reuse()
        for _ in range(2):
            task_runs.run(task, options={"takes_context": True})

    with in_thread(run_twice) as thread:
        thread.result()
    assert (used[0] is not used[1]) == is_interrupted


def test_atomic_task_can_catch_the_exception_and_commit(caplog):
    def task(context):
        Effect.objects.create(name="before")
        await_interrupt(context)
        Effect.objects.create(name="after")

    run(task, "run_job", atomic=True)
    assert Effect.objects.count() == 2
    assert "was interrupted by context.interrupt()" in caplog.text
