"""Tests that claims on InnoDB read their jobs before locking them once locking has become slow."""

import pytest
from django.db import connection

from django_leasequeue import clock
from django_leasequeue.db.snapshots import slow_locks
from django_leasequeue.db.snapshots.slow_locks import SlowLockDetector
from tests.support.factories import JobFactory
from tests.support.helpers import new_connection
from tests.support.old_snapshot import LONG_AGO, TrackingWorker, execute

pytestmark = pytest.mark.server

on_innodb = pytest.mark.skipif(connection.vendor != "mysql", reason="InnoDB only")


def test_only_consecutive_slow_reads_count_and_one_more_renews_them(monkeypatch):
    detector = SlowLockDetector()
    for seconds, job_count in [(1, 0), (1, 0), (0.1, 2000), (1, 0), (1, 0)]:
        detector.record_read(seconds, job_count)
        assert not detector.should_read_first
    detector.record_read(1, 0)
    assert detector.should_read_first
    later = clock.now() + slow_locks.RETRY_SECONDS
    monkeypatch.setattr(clock, "now", lambda: later)
    assert not detector.should_read_first
    detector.record_read(1, 0)
    assert detector.should_read_first


@pytest.fixture
def worker(monkeypatch):
    """Return a worker whose own claims have been slow."""
    monkeypatch.setattr(slow_locks, "SLOW_SECONDS", -1)
    worker = TrackingWorker()
    for _ in range(slow_locks.MAX_CONSECUTIVE_SLOW_READS):
        job = JobFactory()
        assert worker.claim() == [job.pk]
    assert worker.memory.slow_locks.should_read_first
    return worker


@on_innodb
@pytest.mark.django_db(transaction=True)
def test_locking_read_covers_only_the_jobs_that_are_due(worker):
    later, _ = JobFactory(), JobFactory(scheduled=True)
    first, second = JobFactory(run_at=LONG_AGO), JobFactory(run_at=LONG_AGO)
    locking_reads = []

    def record(execute, sql, params, many, context):
        if "FOR UPDATE" in sql:
            locking_reads.append((params["start_id"], params["limit"]))
        return execute(sql, params, many, context)

    with connection.execute_wrapper(record):
        assert worker.claim(100) == [first.pk, second.pk, later.pk]
    assert locking_reads == [(first.pk, 3)]


@on_innodb
@pytest.mark.django_db(transaction=True)
def test_claim_goes_past_jobs_that_are_locked(worker):
    locked, free = JobFactory(), JobFactory()
    with new_connection() as other:
        other.set_autocommit(False)
        execute(
            "SELECT id FROM leasequeue_job WHERE id = %s FOR UPDATE", [locked.pk], other
        )
        assert worker.claim(1) == [free.pk]
        other.rollback()
    assert worker.claim(1) == [locked.pk]
