"""Tests for remove(), which deletes pending and finished jobs but not running ones."""

import datetime as dt

import pytest
from asgiref.sync import async_to_sync

from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.actions import remove as remove_module
from django_leasequeue.jobs.actions.selection import JobSelection
from django_leasequeue.jobs.rows import batching
from django_leasequeue.models import GroupWait, Job, Step
from tests.admin.pages import create_step
from tests.support.factories import JobFactory
from tests.support.job_rows import claim, ids, row, table
from tests.tasks import add

pytestmark = pytest.mark.server

LATER = DatabaseNow(dt.timedelta(minutes=5))
BEFORE = DatabaseNow(-dt.timedelta(minutes=5))


def remove(*jobs):
    result = Job.objects.filter(pk__in=ids(jobs)).remove()
    return {kind: job_ids for kind, job_ids in result._asdict().items() if job_ids}


def test_remove_deletes_pending_and_finished_jobs():
    """Steps are deleted too. Running jobs are kept and reported, even with an expired lease."""
    kinds = ("scheduled", "succeeded", "failed", "cancelled")
    removable = [JobFactory(), *(JobFactory(**{kind: True}) for kind in kinds)]
    running = [JobFactory(leased=True), JobFactory(expired=True)]
    for job in (*removable, *running):
        create_step(job, name="a")
    other = JobFactory()
    before = {job.pk: row(job) for job in (*running, other)}
    assert remove(*removable, *running) == {
        "removed": set(ids(removable)),
        "running": set(ids(running)),
    }
    assert table() == before
    assert set(Step.objects.values_list("job_id", flat=True)) == set(ids(running))
    assert not hasattr(Job.objects, "remove")


def test_remove_keeps_and_reports_job_in_dedup_window():
    """Removing the job would free its dedup id early. An id without a window is freed."""
    values = {"dedup_id": "a", "dedup_ttl": dt.timedelta(minutes=5)}
    held = JobFactory(succeeded=True, **values, dedup_until=LATER)
    over = JobFactory(succeeded=True, **{**values, "dedup_id": "b"}, dedup_until=BEFORE)
    lost = JobFactory(failed=True, **{**values, "dedup_id": None}, dedup_until=LATER)
    forever = JobFactory(succeeded=True, dedup_id="c", dedup_hold="removed")
    waiting = JobFactory(dedup_id="d", dedup_hold="finished")
    assert remove(held, over, lost, forever, waiting) == {
        "in_window": {held.pk},
        "removed": {over.pk, lost.pk, forever.pk, waiting.pk},
    }
    assert Job.objects.dispatch(add, [1, 2], dedup="c").added
    assert not Job.objects.dispatch(add, [1, 2], dedup="a").added


def test_remove_works_in_batches_and_reports_missing_jobs(monkeypatch):
    monkeypatch.setattr(batching, "BATCH_SIZE", 2)
    jobs = JobFactory.create_batch(5, failed=True)
    gone_id = jobs[0].pk
    selection = JobSelection(
        Job.objects.all()._get_unfiltered_queryset(), Job.objects.all()
    )
    jobs[0].delete()
    result = remove_module.remove(selection)
    assert result == (set(ids(jobs[1:])), set(), set(), set(), {gone_id})
    assert table() == {}


def test_removing_last_group_member_unblocks_waiting_job(
    django_capture_on_commit_callbacks,
):
    """Removing a job that waits for a group also deletes its GroupWait row."""
    first, _ = Job.objects.dispatch(add, [1, 2], group="g")
    follower, _ = Job.objects.dispatch(add, [1, 2], after_group="g")
    other, _ = Job.objects.dispatch(add, [1, 2], after_group="g")
    with django_capture_on_commit_callbacks(execute=True):
        assert remove(other) == {"removed": {other.pk}}
        assert async_to_sync(Job.objects.filter(pk=first.pk).aremove)().removed
    assert ids(claim()) == [follower.pk]
    assert not GroupWait.objects.exists()


def test_remove_wakes_next_job_waiting_for_concurrency_key(
    django_capture_on_commit_callbacks,
):
    """When the next job for a key is removed, another waiting job takes its place."""
    jobs = [
        Job.objects.dispatch(add, [1, number], concurrency="k").job
        for number in range(3)
    ]
    [held] = claim()
    assert claim() == []
    waiting = [job for job in jobs if job.pk != held.id]
    with django_capture_on_commit_callbacks(execute=True):
        Job.objects.filter(pk=held.id).force_release()
    with django_capture_on_commit_callbacks(execute=True):
        assert remove(waiting[0]) == {"removed": {waiting[0].pk}}
    assert len(claim()) == 1
