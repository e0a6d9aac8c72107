"""Tests for storing the state of steps while the database is busy at the end of a run."""

import threading
from contextlib import contextmanager
from math import inf

import pytest
from asgiref.sync import sync_to_async
from django.db import connection, connections, transaction
from django.db.models import F

from django_leasequeue import Retry
from django_leasequeue.backoff import Fixed
from django_leasequeue.models import Job
from django_leasequeue.worker.steps import runner
from django_leasequeue.worker.steps.store import StepStore
from django_leasequeue.worker.stopping import StopLevel
from tests.support.executor import ExecutorHarness
from tests.support.helpers import DEADLINE, eventually, paused
from tests.support.job_rows import temporary_task
from tests.support.long_work import Service

WARNING = "get the old errors of failed steps instead of calling them again"


class Billing:
    """A job that fails to charge two of three sellers, and pauses before it raises."""

    def __init__(self):
        self.charge = Service(b=[OSError()], c=[OSError()])
        self.working = ExecutorHarness()
        self.is_failing, self.may_fail = threading.Event(), threading.Event()

    def bill(self, context):
        failed = []
        for seller in "bca":
            try:
                context.step(seller, self.charge, seller)
            except OSError as error:
                failed.append(error)
        self.fail_if(failed, context)

    async def abill(self, context):
        failed = []
        for seller in "bca":
            try:
                await context.astep(seller, self.charge, seller)
            except OSError as error:
                failed.append(error)
        self.fail_if(failed, context)

    def fail_if(self, failed, context):
        if failed:
            self.context = context
            self.is_failing.set()
            assert self.may_fail.wait(DEADLINE)
            raise Retry from ExceptionGroup("failed", failed)

    def start(self):
        """Start the first attempt, and wait until it is about to fail."""
        [self.job] = self.working.start_all()
        assert self.is_failing.wait(DEADLINE)

    def fail_and_wait_too_long(self):
        """Let the attempt fail, and return once its run has outlasted the short wait."""
        with paused(runner.StepRunner, "_can_wait_longer", after=True) as pause:
            self.may_fail.set()
            pause.wait()

    def retry(self):
        """Wait for the first attempt to end, run the second, and return its outcome."""
        assert self.working.wait_for_outcome(self.job) == "to be retried"
        self.working.outcomes.clear()
        return self.working.wait_for_outcome(*eventually(self.working.start_all))


@pytest.fixture(params=["bill", "abill"])
def billing(request, monkeypatch):
    monkeypatch.setattr(runner, "_FINAL_SAVE_SECONDS", 0.05)
    billing = Billing()

    def bill(context):
        billing.bill(context)

    async def abill(context):
        await billing.abill(context)

    with temporary_task(
        {"bill": bill, "abill": abill}[request.param],
        takes_context=True,
        max_attempts=2,
        backoff=Fixed(0),
        timeout=3600,
    ) as task:
        task.dispatch()
        billing.start()
        yield billing
        billing.may_fail.set()
        billing.working.executor.close(DEADLINE, 0)


@contextmanager
def locked_job():
    with transaction.atomic():
        Job.objects.update(priority=F("priority"))
        yield


def test_retry_calls_failed_steps_after_a_long_lock(billing, caplog):
    with locked_job():
        billing.fail_and_wait_too_long()
    assert billing.retry() == "succeeded"
    assert billing.charge.calls == list("bcabc")
    assert WARNING not in caplog.text


def test_retry_calls_failed_steps_after_lost_connections(billing, monkeypatch):
    if connection.vendor == "sqlite":
        pytest.skip("SQLite has no server")
    is_back, submit = threading.Event(), StepStore._submit_query

    def end_connection_and_submit(store, call):
        def end_connection_and_call():
            if not is_back.is_set():
                with connections["default"].cursor() as cursor:
                    cursor.execute(
                        "SELECT pg_terminate_backend(pg_backend_pid())"
                        if cursor.db.vendor == "postgresql"
                        else "KILL CONNECTION_ID()"
                    )
            return call()

        return submit(store, end_connection_and_call)

    monkeypatch.setattr(StepStore, "_submit_query", end_connection_and_submit)
    billing.fail_and_wait_too_long()
    is_back.set()
    assert billing.retry() == "succeeded"
    assert billing.charge.calls == list("bcabc")


@pytest.mark.parametrize("is_waiting", [False, True])
def test_shutdown_ends_the_wait(billing, caplog, is_waiting):
    with locked_job():
        if is_waiting:
            billing.fail_and_wait_too_long()
        billing.working.stop.request(StopLevel.GRACEFUL, "SIGTERM")
        billing.may_fail.set()
        eventually(lambda: WARNING in caplog.text)
    assert billing.working.wait_for_outcome(billing.job) == "to be retried"


def test_wait_ends_before_the_time_limit(billing, caplog, monkeypatch):
    with locked_job():
        billing.fail_and_wait_too_long()
        monkeypatch.setattr(runner, "_FINAL_SAVE_SECONDS", 3600)
        eventually(lambda: WARNING in caplog.text)
    assert billing.working.wait_for_outcome(billing.job) == "to be retried"
    assert "Retry" in Job.objects.get().errors[-1]["exception_class"]


def test_lost_lease_ends_the_wait(billing, caplog):
    with locked_job():
        billing.fail_and_wait_too_long()
        billing.context.lose("it could not be renewed in time")
        eventually(lambda: billing.job.thread_id is None)
    assert WARNING not in caplog.text


def test_lease_that_was_not_renewed_ends_the_wait(billing):
    """On SQLite, such a lease doesn't count as lost while the database is locked."""
    with locked_job():
        billing.fail_and_wait_too_long()
        billing.job.renewed_at = -inf
        eventually(lambda: billing.job.thread_id is None)


@pytest.mark.parametrize("is_async", [False, True])
def test_run_does_not_wait_for_its_own_transaction(monkeypatch, caplog, is_async):
    def lock_job_and_fail(item):
        if item:
            transaction.set_autocommit(False)
            Job.objects.update(priority=F("priority"))
            raise ValueError

    def visit(context):
        def handle_item(item):
            lock_job_and_fail(item)

        context.each("items", range(2), handle_item)

    async def avisit(context):
        async def handle_item(item):
            await sync_to_async(lock_job_and_fail)(item)

        await context.aeach("items", range(2), handle_item)

    monkeypatch.setattr(runner, "_FINAL_SAVE_SECONDS", 0.05)
    working = ExecutorHarness()
    with temporary_task(avisit if is_async else visit, takes_context=True) as task:
        task.dispatch()
        assert working.wait_for_outcome(*working.start_all()) == "failed"
        working.executor.close(DEADLINE, 0)
    assert WARNING in caplog.text
