"""Tests for force_release(), which takes a running job away from its worker."""

import datetime as dt

import pytest
from asgiref.sync import async_to_sync

from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.leases import lease
from django_leasequeue.jobs.rows import batching
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.states import Status
from tests.support.factories import JobFactory
from tests.support.job_rows import claim, ids, renew, row, table

pytestmark = pytest.mark.server


def force_release(*jobs):
    result = Job.objects.filter(pk__in=ids(jobs)).force_release()
    return {kind: job_ids for kind, job_ids in result._asdict().items() if job_ids}


def test_running_job_returns_to_pending():
    """The job is due immediately, with no attempt, recovery or error recorded."""
    JobFactory(keyed=True, attempts=1, recoveries=1, max_attempts=3)
    [claimed] = claim()
    before = row(claimed)
    assert force_release(claimed) == {"released": {claimed.id}}
    after = row(claimed)
    assert after["status"] == Status.PENDING
    assert {name for name in after if after[name] != before[name]} == {
        *("status", "processing_token", "processing_until", "events", "redelivered")
    }
    [again] = claim()
    assert (again.id, again.claims) == (claimed.id, 2)


def test_former_worker_can_no_longer_write():
    """The old worker's renewals and outcomes are rejected, even if the job isn't reclaimed."""
    for is_taken in (False, True):
        Job.objects.all().remove()
        job = JobFactory()
        [claimed] = claim()
        force_release(job)
        if is_taken:
            claim()
        before = row(job)
        renewal = renew(claimed.token)
        assert claimed.id not in renewal.renewed | renewal.busy
        [settled] = Job.objects.settle([(claimed, Succeeded("3"))])
        assert settled.write_status.value == "lost"
        assert not Job.objects.progress(claimed, '{"done":1}')
        assert row(job) == before


def test_cancel_and_rerun_requests_are_applied():
    """A cancel request ends the job. A rerun starts a new round with its new arguments."""
    stopped = JobFactory(leased=True, cancel_requested_at=DatabaseNow(), group="g")
    rerun = JobFactory(
        leased=True, rerun=True, next_args=[3, 4], cancel_requested_at=DatabaseNow()
    )
    fields = force_release(stopped, rerun)
    assert fields == {"cancelled": {stopped.pk}, "released": {rerun.pk}}
    assert row(stopped)["status"] == Status.CANCELLED
    after = row(rerun)
    assert (after["args"], after["round"], after["status"]) == ([3, 4], 2, "pending")


def test_expired_lease_is_released():
    """Releasing a job that no worker has recovered doesn't count as a recovery."""
    job = JobFactory(expired=True)
    assert force_release(job) == {"released": {job.pk}}
    assert row(job)["recoveries"] == 0


def test_non_running_jobs_are_reported_and_unchanged(monkeypatch):
    """The result is complete across several batches."""
    monkeypatch.setattr(batching, "BATCH_SIZE", 2)
    running = JobFactory.create_batch(3, leased=True)
    waiting, failed, other = (
        JobFactory(),
        JobFactory(failed=True),
        JobFactory(leased=True),
    )
    gone = JobFactory()
    gone_id = gone.pk
    chosen = [*ids(running), waiting.pk, failed.pk, gone_id]
    selection = Job.objects.filter(pk__in=chosen)._select_jobs()
    gone.delete()
    before = table()
    result = lease.force_release(selection)
    assert (result.released, result.gone) == (set(ids(running)), {gone_id})
    assert (result.not_running, result.busy) == ({waiting.pk, failed.pk}, set())
    after = table()
    for one in (waiting, failed, other):
        assert after[one.pk] == before[one.pk]
    assert not hasattr(Job.objects, "force_release")


def test_claims_argument_selects_specific_run():
    """A listed job is released only if its claim count matches. Others are always released."""
    meant, claimed_since, any_run = JobFactory.create_batch(3, expired=True)
    claims = {meant.pk: meant.claims + 1, claimed_since.pk: claimed_since.claims}
    claim()
    before = row(claimed_since)
    chosen = Job.objects.filter(pk__in=ids([meant, claimed_since, any_run]))
    result = chosen.force_release(claims)
    assert result.released == {meant.pk, any_run.pk}
    assert (result.claimed_since, result.busy) == ({claimed_since.pk}, set())
    assert row(claimed_since) == before


def test_force_release_frees_concurrency_slot():
    """The slot goes to either the waiting job or the released job itself."""
    for number in range(2):
        Job.objects.dispatch("tests.tasks.add", [1, number], concurrency="k")
    [claimed] = claim()
    assert claim() == []
    assert force_release(claimed) == {"released": {claimed.id}}
    [again] = claim()
    assert again.claims + (again.id != claimed.id) == 2


def test_delayed_job_stays_delayed():
    """A job that was claimed manually before its run_at keeps that run_at."""
    later = DatabaseNow(dt.timedelta(days=1))
    job = JobFactory(leased=True, run_at=later)
    assert async_to_sync(Job.objects.filter(pk=job.pk).aforce_release)().released
    assert claim() == []
