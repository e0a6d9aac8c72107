"""Tests for cancel() racing with workers and row locks."""

import pytest
from django.conf import settings

from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.actions import cancel as cancel_module
from django_leasequeue.jobs.actions.cancel import _cancel_batch
from django_leasequeue.models import Job
from tests.support.callers import caller
from tests.support.factories import JobFactory
from tests.support.helpers import DEADLINE, in_thread, paused
from tests.support.job_rows import claim, locked, row

requires_row_locks = pytest.mark.skipif(
    settings.DATABASE == "sqlite", reason="SQLite has no row locks"
)


def cancel(*jobs):
    result = Job.objects.filter(pk__in=[job.pk for job in jobs]).cancel()
    return {kind: ids for kind, ids in result._asdict().items() if ids}


@requires_row_locks
def test_locked_row_does_not_block_other_rows():
    """Of 500 selected jobs, one is locked, one is deleted and one finishes meanwhile."""
    Job.objects.bulk_create(
        Job(task="t", queue="q", run_at=DatabaseNow(), created_at=DatabaseNow())
        for _ in range(497)
    )
    held, gone, ended = JobFactory(), JobFactory(), JobFactory()
    original = _cancel_batch

    def changed_meanwhile(*arguments):
        Job.objects.filter(pk=gone.pk).delete()
        end = {"status": "succeeded", "finished_at": DatabaseNow()}
        Job.objects.filter(pk=ended.pk).update(**end)
        return original(*arguments)

    with locked([held]), pytest.MonkeyPatch.context() as patch:
        patch.setattr(cancel_module, "_cancel_batch", changed_meanwhile)
        result = cancel(*Job.objects.all())
    assert len(result.pop("cancelled")) == 497
    assert result == {"busy": {held.pk}, "gone": {gone.pk}, "unchanged": {ended.pk}}
    assert row(held)["status"] == "pending"


def test_job_claimed_after_selection_gets_cancel_request():
    """A job that was pending when selected but is running now is asked to stop."""
    job = JobFactory()
    with (
        paused(cancel_module, "_cancel_batch") as pause,
        in_thread(lambda: cancel(job)) as thread,
    ):
        pause.wait()
        claim()
        pause.resume()
        assert thread.result() == {"requested": {job.pk}}
    assert row(job)["cancel_requested_at"] is not None


@requires_row_locks
def test_cancel_request_waits_for_uncommitted_claim():
    """If the job is released and claimed again, the request waits for that claim's commit."""
    job = JobFactory()
    (held,) = claim()
    with caller() as canceller, caller() as worker:
        canceller.begin()
        assert canceller.do(cancel, job) == {"requested": {job.pk}}
        assert Job.objects.release(held.token) == {job.pk}
        worker.begin()
        assert len(worker.do(claim)) == 1
        commit_future = canceller.start_commit()
        canceller.wait_until_blocked()
        worker.commit()
        commit_future.result(DEADLINE)
    after = row(job)
    assert after["status"] == "running"
    assert after["cancel_requested_at"] is not None
