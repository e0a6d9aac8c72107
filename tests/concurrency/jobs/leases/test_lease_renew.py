"""Tests for lease renewal racing with recoveries, settles and row locks."""

import threading

import pytest
from django.db import connection  # noqa: F401 - for the skips

from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.leases.lease import RenewalResult
from django_leasequeue.jobs.leases.settle import SettleStatus
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.states import Status
from tests.support.factories import JobFactory
from tests.support.helpers import run_together
from tests.support.job_rows import claim, expire_lease_during, ids, locked, renew, row

pytestmark = pytest.mark.core

requires_row_locks = pytest.mark.skipif(
    "not connection.features.has_select_for_update",
    reason="SQLite has no row locks",
)
ROUNDS = 15
NO_IDS = set()


def create_claimed_jobs(count=1):
    """Create `count` jobs and claim them with a single token."""
    JobFactory.create_batch(count)
    return claim()


def end_lease(job, seconds=-1):
    Job.objects.filter(pk=job.id).update(processing_until=DatabaseNow(seconds))


def test_recovery_before_renewal():
    """After another worker recovers the job, only the new token can renew it."""
    [late] = create_claimed_jobs()
    end_lease(late)
    [again] = claim()
    assert renew(late.token) == RenewalResult(NO_IDS, NO_IDS, NO_IDS)
    assert renew(again.token).renewed == {late.id}


def test_renewal_before_recovery():
    """A lease that was renewed in time can't be recovered by another worker."""
    [job] = create_claimed_jobs()
    end_lease(job, 60)
    assert renew(job.token).renewed == {job.id}
    assert claim() == []


def test_renewal_races_with_recovery_at_lease_expiry(settings):
    """At the moment the lease expires, either the renewal or the recovery succeeds.

    Fails if the renewal doesn't check the lease's expiry time.
    """
    settings.LEASEQUEUE = {"LEASE": 300, "SAFETY_BUFFER": 0}
    for turn in range(ROUNDS):
        [job] = create_claimed_jobs()
        end_lease(job, 0.001 * turn)
        renewal, again = run_together([lambda job=job: renew(job.token), claim])
        after = row(job)
        if renewal.renewed:
            assert again == []
            assert (after["processing_token"], after["recoveries"]) == (job.token, 0)
        else:
            again = again or claim()
            assert ids(again) == [job.id]
            assert row(job)["processing_token"] == again[0].token
        assert not renewal.busy
        Job.objects.all().delete()


@requires_row_locks
def test_lease_expires_during_renewal(settings):
    """If the lease expires between the lock and the UPDATE, the job is lost and recovered."""
    settings.LEASEQUEUE = {"LEASE": 300, "SAFETY_BUFFER": 0}
    job, renewal = expire_lease_during(
        lambda: create_claimed_jobs()[0], lambda job: renew(job.token)
    )
    assert renewal == RenewalResult(NO_IDS, {job.id}, NO_IDS)
    assert ids(claim()) == [job.id]


@requires_row_locks
def test_locked_row_does_not_block_other_renewals():
    """A job with a locked row is reported as busy, and the other jobs are renewed.

    Times out without SKIP LOCKED.
    """
    first, busy, last = create_claimed_jobs(3)
    for job in (first, busy, last):
        end_lease(job, 100)
    before = row(busy)
    with locked([busy]):
        renewal = renew(busy.token)
        assert renewal == RenewalResult({first.id, last.id}, NO_IDS, {busy.id})
        assert row(busy) == before
    assert renew(busy.token).renewed == {first.id, busy.id, last.id}


@requires_row_locks
def test_locked_expired_lease_is_lost():
    """An expired lease is reported as lost even if its row is locked."""
    [job] = create_claimed_jobs()
    end_lease(job)
    with locked([job]):
        assert renew(job.token) == RenewalResult(NO_IDS, {job.id}, NO_IDS)


def test_renewal_concurrent_with_settles():
    """Continuous renewal while jobs are settled loses no lease and blocks no outcome."""
    jobs = create_claimed_jobs(30)
    token = jobs[0].token
    stop = threading.Event()

    def keep():
        lost = set()
        while not stop.is_set():
            lost |= renew(token).lost
        return lost

    def settle():
        try:
            for job in jobs:
                while True:
                    [settled] = Job.objects.settle([(job, Succeeded())])
                    if settled.write_status is not SettleStatus.BUSY:
                        break
                assert settled.write_status is SettleStatus.WRITTEN
        finally:
            stop.set()

    lost, _ = run_together([keep, settle])
    assert lost == set()
    assert set(Job.objects.values_list("status", flat=True)) == {Status.SUCCEEDED}
