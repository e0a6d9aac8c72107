"""A retry keeps the job's round, so other guards must tell its runs and states apart."""

from datetime import timedelta

import pytest
from django.db import connection, transaction

from django_leasequeue.exceptions import JobRunAborted
from django_leasequeue.jobs.actions import retry
from django_leasequeue.jobs.errors.error_filter import ErrorFilter
from django_leasequeue.jobs.leases.settle import SettleStatus
from django_leasequeue.jobs.steps import records
from django_leasequeue.jobs.steps.open_steps import advance_wait
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Failed, Succeeded
from tests.support.callers import caller
from tests.support.factories import JobFactory
from tests.support.helpers import in_thread, paused, run_together
from tests.support.job_rows import (
    claim,
    isolation,
    row,
    settle_with_retry,
    temporary_task,
)
from tests.support.long_work import job_of, outcomes


def fail_next_job(message, **details):
    error = {"exception_class": "builtins.OSError", "message": message, **details}
    settle_with_retry(*claim(), Failed(error))


@pytest.mark.parametrize("is_claimed_again", [False, True])
def test_run_from_before_the_retry_can_write_nothing(is_claimed_again):
    job, rows = JobFactory(), Job.objects.all()
    [old] = claim()
    job.cancel(terminate=True)
    rows.force_release()
    job.retry()
    if is_claimed_again:
        [new] = claim()
        assert (new.round, new.idempotency_key) == (old.round, old.idempotency_key)
        assert new.fence > old.fence
    before = row(job)
    assert not records.store_progress(rows, old, "7")
    with pytest.raises(JobRunAborted):
        records.record_step(rows, old, "charge", "1", 0, first=True)
    with pytest.raises(JobRunAborted):
        advance_wait(rows, old, "signal:approval", timedelta(days=1))
    assert rows.settle([(old, Succeeded())])[0].write_status is SettleStatus.LOST
    assert row(job) == before and not job.steps.exists()


@pytest.mark.parametrize("is_failed_at_first", [False, True])
def test_job_that_succeeds_after_the_selection_is_not_repeated(is_failed_at_first):
    job = JobFactory(failed=is_failed_at_first)
    with paused(retry, "retry") as pause, in_thread(Job.objects.all().retry) as call:
        pause.wait()
        Job.objects.all().retry()
        settle_with_retry(*claim())
        pause.resume()
        assert not call.result().retried
    assert row(job)["status"] == "succeeded"


def test_error_filter_skips_job_that_was_retried_and_failed_differently():
    job = JobFactory()
    fail_next_job("outage")
    matching = ErrorFilter(message="outage").filter_batch(Job.objects.all(), [job.pk])
    with paused(retry, "retry") as pause, in_thread(matching.retry) as call:
        pause.wait()
        job.retry()
        fail_next_job("declined")
        pause.resume()
        assert not call.result().retried
    assert row(job)["status"] == "failed"


@pytest.mark.skipif(
    connection.vendor != "mysql", reason="Only InnoDB writes past a snapshot"
)
def test_retry_keeps_errors_that_are_newer_than_its_snapshot():
    job = JobFactory()
    fail_next_job("first", times=1, round=1)
    with isolation("repeatable read", read_past_snapshot=True), transaction.atomic():
        assert row(job)["status"] == "failed"
        with in_thread(lambda: (job.retry(), fail_next_job("second"))) as call:
            call.result()
        assert Job.objects.all().retry().retried == {job.pk}
    assert [error["message"] for error in row(job)["errors"]] == ["first", "second"]


@pytest.mark.skipif(
    connection.vendor == "sqlite", reason="SQLite has one writer at a time"
)
def test_signal_that_waits_for_an_uncommitted_retry_reaches_the_new_wait():
    with job_of(lambda context: context.wait_for("approval", timeout=0)) as job:
        assert outcomes(raises=False) == ["failed"]
        with caller() as operator, caller() as sender:
            operator.begin()
            operator.do(job.retry)
            signal = sender.start(job.signal, "approval", "yes")
            sender.wait_until_blocked()
            operator.commit()
            assert signal.result()
        assert (outcomes(), job.wait(0)) == (["succeeded"], "yes")


def test_overlapping_bulk_retries_repeat_no_step():
    charges, is_down = [], True

    def pay(context):
        context.step("charge", charges.append, context.job_id)
        if is_down:
            raise OSError

    def retry_in_transaction():
        with transaction.atomic():
            return Job.objects.all().retry()

    with temporary_task(pay, takes_context=True) as task:
        ids = [job.pk for job, _ in Job.objects.dispatch_many([task.spec()] * 200)]
        assert outcomes(raises=False) == ["failed"] * 200
        is_down = False
        results = run_together([Job.objects.all().retry, retry_in_transaction])
        assert sorted(pk for result in results for pk in result.retried) == ids
        assert outcomes() == ["succeeded"] * 200
    assert sorted(charges) == ids
