"""Tests for concurrent claims, and for claims while other sessions hold row locks.

Each test was verified to fail when the safeguard it covers is removed.
"""

import logging
import queue
import threading

import pytest
from django.db import connection, transaction

from django_leasequeue import db
from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.leases import recovery
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.states import Status
from tests.models import Effect
from tests.support.factories import JobFactory
from tests.support.helpers import (
    DEADLINE,
    eventually,
    in_thread,
    paused,
    run_together,
    together,
)
from tests.support.job_rows import (
    claim,
    ids,
    isolation,
    locked,
    pause_during_claim,
    renew,
    row,
)
from tests.tasks import add

pytestmark = pytest.mark.core

requires_no_row_locks = pytest.mark.skipif(
    "connection.features.has_select_for_update",
    reason="Requires SQLite's database-wide write lock",
)
requires_row_locks = pytest.mark.skipif(
    "not connection.features.has_select_for_update",
    reason="SQLite has no row locks",
)


def create_jobs(count, **options):
    """Create `count` pending jobs in bulk."""
    Job.objects.dispatch_many(add.spec(number, 0) for number in range(count))
    if options:
        Job.objects.update(**options)


class ObservedClaim:
    """A claim to run in a thread, which lets the test wait for a given SQL statement."""

    def __init__(self, keyword, skip_locked=True):
        self.keyword, self.skip_locked = keyword, skip_locked
        self.sent = queue.Queue()

    def __call__(self):
        connection.features.has_select_for_update_skip_locked &= self.skip_locked
        with connection.execute_wrapper(self.watch):
            return ids(claim(expired=False))

    def watch(self, execute, sql, params, many, context):
        if self.keyword in sql:
            self.sent.put(sql)
        return execute(sql, params, many, context)

    def wait(self):
        """Wait until a statement with the keyword is about to run, and return its SQL."""
        return self.sent.get(timeout=DEADLINE)


def set_recovery_batch_size(count, monkeypatch):
    """Set how many expired leases one claim may recover."""
    monkeypatch.setattr(recovery, "_MAX_RECOVERED_JOBS", count)


def pause_with_rows_locked(trait):
    """Pause the first claim or recovery that gets rows while it holds their locks."""
    if trait == "expired":
        return paused(db, "lock_available_rows", after=True)
    return pause_during_claim()


def claim_all(number, limit=3):
    """Claim until no jobs are left and return their ids in claim order."""
    taken = []
    while Job.objects.pending().exists() or Job.objects.expired().exists():
        taken += ids(claim(limit))
    return taken


def test_no_job_is_claimed_twice():
    """Eight workers share the queue, and each job is claimed exactly once.

    Fails if the claim takes no lock and its UPDATE doesn't check the status.
    """
    create_jobs(120)
    gate = threading.Barrier(8)

    def work(number):
        # Each worker waits until all of them have claimed some jobs.
        first = eventually(lambda: ids(claim(3)))
        gate.wait(DEADLINE)
        return first + claim_all(number)

    shares = together(8, work)
    taken = [job for share in shares for job in share]
    assert sorted(taken) == sorted(Job.objects.values_list("id", flat=True))
    assert set(Job.objects.values_list("claims", "status")) == {(1, Status.RUNNING)}


def test_no_expired_lease_is_recovered_twice():
    """Each expired lease is recovered once, however many workers poll.

    Fails if the claim takes no lock and its UPDATE doesn't check the previous token.
    """
    jobs = JobFactory.create_batch(40, expired=True)
    shares = together(6, claim_all)
    assert sorted(job for share in shares for job in share) == sorted(ids(jobs))
    assert set(Job.objects.values_list("claims", "recoveries")) == {(2, 1)}


def test_claim_order_with_concurrent_dispatches():
    """One worker claims jobs in order while another thread dispatches more."""
    stop = threading.Event()

    def dispatch():
        try:
            for number in range(40):
                Job.objects.dispatch(add, [number, 0])
        finally:
            stop.set()

    def work():
        taken = []
        while not stop.is_set() or Job.objects.pending().exists():
            taken += ids(claim(2))
        return taken

    _, taken = run_together([dispatch, work])
    assert taken == list(Job.objects.order_by("id").values_list("id", flat=True))


@requires_row_locks
@pytest.mark.parametrize("limit", [2, 10, 30])
@pytest.mark.parametrize("trait", ["pending", "expired"])
def test_claim_locks_only_rows_it_takes(limit, trait, monkeypatch):
    """During one claim, another claim gets all remaining jobs, even in a small table.

    Without FORCE INDEX this fails on MySQL, which sorts and locks every candidate.
    """
    create_jobs(80)
    if trait == "expired":
        claim()
        Job.objects.update(processing_until=DatabaseNow(-1))
    with connection.cursor() as cursor:  # Update the planner statistics.
        table = "TABLE " if connection.vendor == "mysql" else ""
        cursor.execute(f"ANALYZE {table}leasequeue_job")
    recover_expired = trait == "expired"
    set_recovery_batch_size(limit, monkeypatch)
    with (
        pause_with_rows_locked(trait) as pause,
        in_thread(lambda: ids(claim(limit, expired=recover_expired))) as first,
    ):
        pause.wait()
        set_recovery_batch_size(80, monkeypatch)
        others = ids(claim(expired=recover_expired))
        pause.resume()
        assert len(first.result()) == limit
    assert len(others) == Job.objects.count() - limit


@requires_row_locks
def test_locked_rows_are_skipped():
    """While 50 rows are locked, three workers claim the others without waiting.

    Times out without SKIP LOCKED.
    """
    create_jobs(80)
    jobs = list(Job.objects.order_by("id"))
    kept, free = jobs[:50], jobs[50:]
    with locked(kept):
        shares = together(3, lambda number: ids(claim(10)))
        assert sorted(job for share in shares for job in share) == ids(free)
        assert claim() == []
    assert sorted(ids(claim())) == ids(kept)


@requires_row_locks
def test_locked_expired_rows_are_skipped():
    kept, free = JobFactory.create_batch(2, expired=True)
    with locked([kept]):
        assert ids(claim()) == [free.pk]
    assert ids(claim()) == [kept.pk]


@requires_no_row_locks
def test_claim_waits_for_locked_sqlite_file():
    """Without row locks, a claim waits for the database lock and then gets its jobs."""
    create_jobs(3)
    with locked([]) as unlock, in_thread(claiming := ObservedClaim("UPDATE")) as worker:
        claiming.wait()
        assert worker.is_running
        unlock()
        assert len(worker.result()) == 3


@pytest.mark.parametrize("trait", ["pending", "expired"])
def test_claim_returns_nothing_if_another_worker_was_faster(trait, caplog):
    """Worker B claims all of worker A's candidates; A gets no jobs and no error.

    Fails if the candidates are claimed without checking their state again.
    """
    expired = trait == "expired"
    JobFactory.create_batch(3, **({trait: True} if expired else {}))
    step = (db, "update_in_bulk_or_one_by_one" if expired else "get_unwritable_job_ids")
    with paused(*step) as pause, in_thread(claim) as first:
        pause.wait()
        second = claim()
        assert len(second) == 3
        pause.resume()
        assert first.result() == []
    assert set(Job.objects.values_list("processing_token", flat=True)) == {
        second[0].token
    }
    assert not [
        record for record in caplog.records if record.levelno >= logging.WARNING
    ]


@requires_row_locks
@pytest.mark.parametrize("trait", ["pending", "expired"])
def test_claim_paused_between_lock_and_update_keeps_its_rows(trait, monkeypatch):
    """While worker A has its candidates locked, worker B gets only the other jobs.

    Fails if the claim takes no lock.
    """
    JobFactory.create_batch(3, **({trait: True} if trait == "expired" else {}))
    set_recovery_batch_size(2, monkeypatch)
    with (
        pause_with_rows_locked(trait) as pause,
        in_thread(lambda: ids(claim(2, expired=trait == "expired"))) as first,
    ):
        pause.wait()
        second = ids(claim())
        assert len(second) == Job.objects.count() - 2
        pause.resume()
        assert len(first.result()) == 2
    assert set(first.result()).isdisjoint(second)
    assert set(Job.objects.values_list("status", flat=True)) == {Status.RUNNING}


ISOLATION_LEVELS = ["read committed", "repeatable read", "serializable"]


@requires_row_locks
@pytest.mark.parametrize("level", ISOLATION_LEVELS)
def test_every_job_finishes_once_at_any_isolation_level(level, caplog):
    """With concurrent claims, renewals, settles and recoveries, each job finishes once.

    Serialization failures are retried without logging a warning.
    """
    create_jobs(90)
    JobFactory.create_batch(30, expired=True)

    def work(number):
        done = []
        with isolation(level):
            while Job.objects.pending().exists() or Job.objects.expired().exists():
                held = claim(4)
                for job in held[:1]:
                    renewed, lost, busy = renew(job.token)
                    assert renewed | busy == set(ids(held))
                    assert not lost
                unsettled = [(job, Succeeded("1")) for job in held]
                while unsettled:
                    settled = Job.objects.settle(unsettled)
                    verdicts = [result.write_status.value for result in settled]
                    assert set(verdicts) <= {"written", "busy"}
                    unsettled = [
                        pair
                        for pair, verdict in zip(unsettled, verdicts, strict=True)
                        if verdict == "busy"
                    ]
                done += ids(held)
        return done

    shares = together(4, work)
    done = [job for share in shares for job in share]
    assert sorted(done) == sorted(Job.objects.values_list("id", flat=True))
    assert set(Job.objects.values_list("status", "attempts")) == {("succeeded", 1)}
    assert sum(Job.objects.values_list("recoveries", flat=True)) == 30
    assert not [
        record for record in caplog.records if record.levelno >= logging.WARNING
    ]


@pytest.mark.parametrize("level", ISOLATION_LEVELS[:2])
def test_polling_does_not_block_or_deadlock_producers(level):
    """Producers insert in transactions while workers poll an almost empty table.

    No producer deadlocks or waits for a worker, because a claim locks only the rows it
    takes and no gaps. Fails on InnoDB if claims run at REPEATABLE READ.
    """
    stop = threading.Event()
    count = 4

    def produce(number):
        for turn in range(15):
            with isolation(level), transaction.atomic():
                Effect.objects.create(name=f"{number} {turn}")
                Job.objects.dispatch(add, [number, turn])

    def producers():
        try:
            together(count, produce)
        finally:
            stop.set()

    def poll():
        taken = []
        with isolation(level):
            while not stop.is_set() or Job.objects.pending().exists():
                taken += ids(claim(2))
        return taken

    shares = run_together([producers, *[poll] * 3])[1:]
    taken = [job for share in shares for job in share]
    assert len(taken) == len(set(taken)) == Effect.objects.count() == count * 15


@requires_row_locks
@pytest.mark.parametrize("level", ISOLATION_LEVELS[:2])
def test_claim_takes_no_gap_locks(level):
    """During a claim, inserts before, between and after its rows don't block.

    Fails on InnoDB if claims run at REPEATABLE READ.
    """
    Job.objects.dispatch_many(
        add.using(priority=priority, delay=delay).spec(1, 2)
        for priority in (0, 5)
        for delay in (0, 60)
    )

    def work():
        with isolation(level):
            return claim(1, expired=False)

    with pause_during_claim() as pause, in_thread(work) as worker:
        pause.wait()
        with in_thread(
            lambda: Job.objects.dispatch_many(
                add.using(priority=priority, delay=delay).spec(1, 2)
                for priority in (-1, 0, 3, 5, 9)
                for delay in (0, 30, 90)
            )
        ) as producer:
            assert len(producer.result()) == 15
        pause.resume()
        assert len(worker.result()) == 1


@requires_row_locks
def test_claim_waits_for_lock_without_skip_locked():
    """Without SKIP LOCKED, a claim waits for the lock instead of returning no jobs."""
    create_jobs(4)
    first = Job.objects.order_by("id").first()
    claiming = ObservedClaim("FOR UPDATE", skip_locked=False)
    with locked([first]) as unlock, in_thread(claiming) as worker:
        assert "SKIP LOCKED" not in claiming.wait()
        assert worker.is_running
        unlock()
        assert len(worker.result()) == 4


def test_no_job_is_claimed_twice_without_skip_locked():
    create_jobs(40)

    def work(number):
        connection.features.has_select_for_update_skip_locked = False
        return claim_all(number)

    shares = together(4, work)
    taken = [job for share in shares for job in share]
    assert sorted(taken) == sorted(Job.objects.values_list("id", flat=True))
    assert set(Job.objects.values_list("claims", flat=True)) == {1}


def test_lease_renewed_after_poll_is_not_recovered():
    """Expiry is checked again under the lock, so a just-renewed lease isn't taken.

    Fails if recovery relies on its earlier, unlocked read.
    """
    job = JobFactory(expired=True)
    with (
        paused(db, "update_in_bulk_or_one_by_one") as pause,
        in_thread(claim) as worker,
    ):
        pause.wait()
        Job.objects.filter(pk=job.pk).update(processing_until=DatabaseNow(300))
        pause.resume()
        assert worker.result() == []
    assert row(job)["processing_token"] == job.processing_token
