"""Tests for settle() racing with recoveries, releases, other settles and row locks.

Each test checks which call won, that the loser was informed, and the resulting row.
"""

import threading
import uuid

import pytest
from django.db import connection, transaction

from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.leases.settle import SettleResult, SettleStatus
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Failed, Succeeded
from django_leasequeue.states import Status
from tests.support.factories import JobFactory
from tests.support.helpers import in_thread, run_together, together
from tests.support.job_rows import (
    claim,
    expire_lease_during,
    ids,
    locked,
    row,
    settle_with_retry,
)
from tests.tasks import add

pytestmark = pytest.mark.core

requires_row_locks = pytest.mark.skipif(
    "not connection.features.has_select_for_update",
    reason="SQLite has no row locks",
)
ROUNDS = 15


def settle(job, outcome=None):
    [settled] = Job.objects.settle([(job, outcome or Succeeded())])
    return settled


def create_claimed_job(**options):
    """Create a job and claim it."""
    JobFactory(**options)
    [job] = claim()
    return job


def end_lease(job, seconds=-1):
    Job.objects.filter(pk=job.id).update(processing_until=DatabaseNow(seconds))


def test_recovery_before_settle():
    """The late worker learns who holds the job now, and the new run's outcome is kept."""
    late = create_claimed_job()
    end_lease(late)
    with in_thread(claim) as other:
        [again] = other.result()
    settled = settle(late, Failed({"message": "late"}))
    assert (settled.write_status, settled.current_worker) == (
        SettleStatus.LOST,
        again.worker,
    )
    assert settle(again) == SettleResult(SettleStatus.WRITTEN)
    after = row(late)
    assert (after["status"], after["attempts"]) == (Status.SUCCEEDED, 1)
    assert "late" not in str(after["errors"])


def test_settle_before_recovery():
    """Once the outcome is stored, the next claim finds nothing to recover."""
    job = create_claimed_job()
    assert settle(job) == SettleResult(SettleStatus.WRITTEN)
    end = row(job)["finished_at"]
    with in_thread(claim) as other:
        assert other.result() == []
    assert row(job)["finished_at"] == end


@requires_row_locks
def test_lease_expires_during_settle(settings):
    """If the lease expires between the lock and the UPDATE, the outcome is refused.

    The job is then recovered. Fails if the UPDATE doesn't check the lease again.
    """
    settings.LEASEQUEUE = {"LEASE": 300, "SAFETY_BUFFER": 0}
    late = Failed({"message": "late"})
    job, settled = expire_lease_during(
        create_claimed_job, lambda job: settle(job, late)
    )
    assert settled.write_status is SettleStatus.LOST
    assert "lease expired" in settled.lease_loss_reason
    [again] = claim()
    assert (again.id, again.recoveries) == (job.id, 1)


def test_settle_races_with_recovery_at_lease_expiry(settings):
    """At the moment the lease expires, either the settle or the recovery succeeds."""
    settings.LEASEQUEUE = {"LEASE": 300, "SAFETY_BUFFER": 0}
    seen = set()
    for turn in range(ROUNDS):
        job = create_claimed_job()
        end_lease(job, 0.001 * turn)
        settled, again = run_together([lambda job=job: settle_with_retry(job), claim])
        after = row(job)
        if settled.write_status is SettleStatus.WRITTEN:
            assert again == []
            assert (after["status"], after["claims"]) == (Status.SUCCEEDED, 1)
        else:
            assert settled.write_status is SettleStatus.LOST
            again = again or claim()
            assert ids(again) == [job.id]
            after = row(job)
            assert after["status"] == Status.RUNNING
            assert (after["attempts"], after["result"]) == (0, None)
        seen.add(settled.write_status)
        Job.objects.all().delete()
    assert seen  # Which call wins depends on timing.


def test_concurrent_settle_and_release():
    """If the supervisor releases a job while it is being settled, only one takes effect."""
    for _ in range(ROUNDS):
        job = create_claimed_job()
        settled, released = run_together(
            [
                lambda job=job: settle_with_retry(job),
                lambda job=job: Job.objects.release(job.token, death="killed"),
            ]
        )
        after = row(job)
        if settled.write_status is SettleStatus.WRITTEN:
            assert not released
            assert (after["status"], after["recoveries"]) == (Status.SUCCEEDED, 0)
        else:
            assert released == {job.id}
            assert (after["status"], after["recoveries"]) == (Status.PENDING, 1)
            assert after["attempts"] == 0
        Job.objects.all().delete()


def test_concurrent_duplicate_settles_write_once():
    """Concurrent retries of the same settle all succeed, and the outcome is written once.

    Fails without last_token, by which a retry recognizes its own earlier write.
    """
    job = create_claimed_job()

    assert (
        together(4, lambda number: settle_with_retry(job))
        == [SettleResult(SettleStatus.WRITTEN)] * 4
    )
    after = row(job)
    assert (after["status"], after["attempts"]) == (Status.SUCCEEDED, 1)


def test_concurrent_settles_of_stale_and_current_run():
    """Of two runs of one job, only the run that still has the lease records its outcome."""
    late = create_claimed_job()
    end_lease(late)
    [again] = claim()
    verdicts = run_together(
        [
            lambda: settle_with_retry(late, Failed({"message": "late"})),
            lambda: settle_with_retry(again, Succeeded("1")),
        ]
    )
    assert [settled.write_status for settled in verdicts] == [
        SettleStatus.LOST,
        SettleStatus.WRITTEN,
    ]
    after = row(late)
    assert (after["status"], after["result"], after["attempts"]) == ("succeeded", 1, 1)


@requires_row_locks
def test_locked_row_is_busy_not_lost():
    """A locked row is reported as busy and doesn't block the other outcomes.

    Times out without SKIP LOCKED.
    """
    JobFactory.create_batch(3)
    first, busy, last = claim()
    with locked([busy]) as unlock:
        results = Job.objects.settle(
            [(job, Succeeded()) for job in (first, busy, last)]
        )
        assert [settled.write_status for settled in results] == [
            *(SettleStatus.WRITTEN, SettleStatus.BUSY, SettleStatus.WRITTEN),
        ]
        assert row(busy)["status"] == Status.RUNNING
        unlock()
        assert settle(busy) == SettleResult(SettleStatus.WRITTEN)
    assert set(Job.objects.values_list("status", flat=True)) == {Status.SUCCEEDED}


@requires_row_locks
def test_locked_expired_lease_is_lost():
    """An expired lease is reported as lost immediately, as waiting for the lock is futile."""
    job = create_claimed_job()
    end_lease(job)
    with locked([job]):
        assert settle(job).write_status is SettleStatus.LOST


@requires_row_locks
def test_slow_caller_does_not_block_settle():
    """An open transaction that dispatched a duplicate doesn't delay the job's outcome.

    Fails with BUSY if a skipped dispatch locks the running holder.
    """
    holder = Job.objects.dispatch(add, [1, 2], dedup="k").job
    [job] = claim()
    with transaction.atomic():
        result = Job.objects.dispatch(add, [1, 2], dedup="k")
        assert result.job.id == holder.id
        with in_thread(lambda: settle(job)) as worker:
            assert worker.result() == SettleResult(SettleStatus.WRITTEN)
    assert row(holder)["status"] == Status.SUCCEEDED


@requires_row_locks
def test_uncommitted_dedup_inserts_do_not_block_settle():
    """Uncommitted dispatches of the same or adjacent dedup ids don't block a settle.

    settle() writes to no index that a duplicate check could have locked.
    """
    for dedup_id in ("a", "c", "e"):
        Job.objects.dispatch(add, [1, 2], dedup=dedup_id)
    jobs = claim()
    with transaction.atomic():
        for dedup_id in ("b", "d", "f", "a", "e"):
            Job.objects.dispatch(add, [1, 2], dedup=dedup_id)
        with in_thread(
            lambda: Job.objects.settle([(job, Succeeded()) for job in jobs])
        ) as worker:
            assert worker.result() == [SettleResult(SettleStatus.WRITTEN)] * 3


def test_each_job_runs_once_despite_contention_on_settle():
    """With two workers whose settles contend for locks, each job still runs once."""
    runs = []
    guard = threading.Lock()

    def work(number):
        while Job.objects.pending().exists():
            for job in claim(2):
                with guard:
                    runs.append(job.id)
                settle_with_retry(job)

    Job.objects.dispatch_many(add.spec(number, 0) for number in range(30))
    together(2, work)
    assert sorted(runs) == sorted(Job.objects.values_list("id", flat=True))
    assert set(Job.objects.values_list("status", "attempts")) == {("succeeded", 1)}


def test_settle_with_wrong_token_writes_nothing():
    """A token that doesn't belong to the job's claim can't write an outcome.

    Fails if the UPDATE filters only on the id.
    """
    job = create_claimed_job()
    stranger = create_claimed_job()
    before = row(job)
    stranger.id, stranger.token = job.id, uuid.uuid4()
    assert settle(stranger).write_status is SettleStatus.LOST
    assert row(job) == before
    assert connection.in_atomic_block is False
