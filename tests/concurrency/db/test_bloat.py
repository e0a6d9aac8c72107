"""Tests for the cost of claims while an old snapshot retains dead tuples (PostgreSQL)."""

import contextlib

import pytest
from django.db import connection

from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from tests.support.factories import JobFactory
from tests.support.helpers import eventually, new_connection
from tests.support.job_rows import claim, renew
from tests.support.many_jobs import insert_copies

BATCH, BATCHES, RENEWALS = 250, 8, 2


@pytest.fixture(autouse=True)
def require_postgresql():
    if connection.vendor != "postgresql":
        pytest.skip("Only PostgreSQL keeps dead rows in the table")


@contextlib.contextmanager
def old_snapshot():
    """Hold a transaction open so that the row versions it can see aren't cleaned up."""
    with new_connection() as other, other.cursor() as cursor:
        cursor.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        cursor.execute("SELECT COUNT(*) FROM leasequeue_job")
        yield
        cursor.execute("ROLLBACK")


def run_batch():
    """Create a batch of jobs with sizeable arguments, then claim, renew and settle them."""
    insert_copies(JobFactory(args=["x" * 500]), BATCH - 1, using="default")
    jobs = claim(BATCH)
    assert len(jobs) == BATCH
    for _ in range(RENEWALS):
        assert len(renew(jobs[0].token).renewed) == BATCH
    Job.objects.settle([(job, Succeeded("null")) for job in jobs])


def pages_read():
    """Return how many pages of the job table and its indexes have been read so far."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_stat_force_next_flush()")
        cursor.execute(
            "SELECT heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read "
            "FROM pg_statio_user_tables WHERE relname = 'leasequeue_job'"
        )
        [(pages,)] = cursor.fetchall()
    return pages


def pages_read_by_claim():
    """Return how many pages are read to claim one job."""
    job = JobFactory()
    before = pages_read()
    claimed = claim(1, expired=False)
    pages = pages_read() - before
    assert [claimed_job.id for claimed_job in claimed] == [job.id]
    Job.objects.settle([(claimed_job, Succeeded("null")) for claimed_job in claimed])
    return pages


def test_dead_tuples_slow_claims_linearly_and_only_while_retained():
    """A claim skips dead tuples at less than a page each, and recovers afterwards."""
    run_batch()
    baseline_pages = pages_read_by_claim()
    with old_snapshot():
        for _ in range(BATCHES):
            run_batch()
        bloated_pages = pages_read_by_claim()
        dead = BATCH * BATCHES
        # Each dead tuple is visited once per index scan of the queue, not once per job or renewal.
        assert bloated_pages - baseline_pages < dead, (baseline_pages, bloated_pages)
    # The first reader marks the tuples as dead for later readers, once no other
    # snapshot (such as that of an automatic ANALYZE) retains them.
    eventually(lambda: pages_read_by_claim() <= 2 * baseline_pages + 20)
