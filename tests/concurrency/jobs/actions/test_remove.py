"""Tests for remove() racing with claims and row locks."""

import pytest
from django.conf import settings

from django_leasequeue.db.queries import deletes
from django_leasequeue.jobs.actions import remove as remove_module
from django_leasequeue.models import Job
from tests.support.factories import JobFactory
from tests.support.helpers import in_thread, paused, together
from tests.support.job_rows import (
    claim,
    ids,
    locked,
    pause_during_claim,
    renew,
    row,
    table,
)

requires_row_locks = pytest.mark.skipif(
    settings.DATABASE == "sqlite", reason="SQLite has no row locks"
)


def remove(*jobs):
    result = Job.objects.filter(pk__in=ids(jobs)).remove()
    return {kind: job_ids for kind, job_ids in result._asdict().items() if job_ids}


@requires_row_locks
def test_locked_row_does_not_block_other_rows():
    """remove() reports a locked row as busy instead of waiting for it."""
    held, *others = JobFactory.create_batch(3, failed=True)
    with locked([held]):
        result = remove(held, *others)
    assert result == {"busy": {held.pk}, "removed": set(ids(others))}
    assert set(table()) == {held.pk}


def test_job_claimed_after_selection_is_kept():
    """A job claimed before the removal, e.g. during confirmation, keeps running."""
    job = JobFactory()
    with (
        paused(remove_module, "_remove_batch") as pause,
        in_thread(lambda: remove(job)) as thread,
    ):
        pause.wait()
        [held] = claim()
        before = row(job)
        pause.resume()
        assert thread.result() == {"running": {job.pk}}
    assert row(job) == before
    assert renew(held.token).renewed == {job.pk}


@requires_row_locks
def test_job_being_claimed_is_kept():
    """The claim locked the row first, so the job isn't removed."""
    job = JobFactory(priority=1)
    with pause_during_claim() as pause, in_thread(claim) as claiming:
        pause.wait()
        assert remove(job) == {"busy": {job.pk}}
        pause.resume()
        assert job.pk in ids(claiming.result())
    assert row(job)["status"] == "running"


@requires_row_locks
def test_claim_skips_job_being_removed():
    """The removal locked the row first, so the claim skips it."""
    job, other = JobFactory(priority=1), JobFactory()
    with (
        paused(deletes, "delete_related_rows", after=True) as pause,
        in_thread(lambda: remove(job)) as thread,
    ):
        pause.wait()
        assert ids(claim()) == [other.pk]
        pause.resume()
        assert thread.result() == {"removed": {job.pk}}
    assert set(table()) == {other.pk}


def test_job_is_claimed_or_removed_never_both():
    """With four claimers and two removers, each job goes to at most one of them."""
    jobs = JobFactory.create_batch(60)
    all_ids = set(ids(jobs))

    def work(number):
        if number < 4:
            return set().union(*(ids(claim(3)) for _ in range(6)))
        result = remove(*(jobs if number == 4 else jobs[::-1]))
        return result.get("removed", set())

    results = together(6, work)
    claimed, removed = set().union(*results[:4]), set().union(*results[4:])
    assert sum(map(len, results)) == len(claimed | removed)
    assert set(table()) == all_ids - removed
    assert set(Job.objects.running().values_list("pk", flat=True)) == claimed
