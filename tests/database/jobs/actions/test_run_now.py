"""Tests for run_now(), which makes delayed jobs due immediately."""

import datetime as dt

import pytest
from asgiref.sync import async_to_sync

from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.actions import retry
from django_leasequeue.jobs.actions.selection import JobSelection
from django_leasequeue.jobs.rows import batching
from django_leasequeue.models import Job
from tests.support.factories import JobFactory
from tests.support.job_rows import claim, ids, row, table

pytestmark = pytest.mark.server


def test_run_now_makes_delayed_job_due():
    """The job keeps its attempts, dedup id and errors, and the next claim returns it."""
    job = JobFactory(
        scheduled=True,
        keyed=True,
        attempts=1,
        max_attempts=3,
        errors=[{"message": "a"}],
    )
    before = row(job)
    result = Job.objects.filter(pk=job.pk).run_now()
    assert result._asdict() == {
        "made_due": {job.pk},
        "unchanged": set(),
        "not_waiting": set(),
        "busy": set(),
        "gone": set(),
    }
    after = row(job)
    assert after.pop("run_at") < before.pop("run_at")
    assert (after.pop("events") is None, before.pop("events")) == (False, None)
    assert after == before
    assert [claimed.id for claimed in claim()] == [job.pk]


def test_run_now_reports_and_skips_jobs_that_are_not_delayed(monkeypatch):
    """The result is also correct when the jobs span several batches."""
    monkeypatch.setattr(batching, "BATCH_SIZE", 2)
    due = JobFactory()
    delayed = JobFactory.create_batch(3, scheduled=True)
    other = JobFactory(scheduled=True)
    # Running and finished jobs can have a future run_at, because `runjobs --job` ignores it.
    later = {"run_at": DatabaseNow(dt.timedelta(days=1))}
    kinds = ("leased", "failed", "succeeded")
    not_pending = [JobFactory(**{kind: True}, **later) for kind in kinds]
    gone = JobFactory()
    gone_id = gone.pk
    selected = Job.objects.filter(pk__in=ids([due, *delayed, *not_pending, gone]))
    selection = JobSelection(selected._get_unfiltered_queryset(), selected)
    gone.delete()
    before = table()
    result = retry.run_now(selection)
    assert result == (
        set(ids(delayed)),
        {due.pk},
        set(ids(not_pending)),
        set(),
        {gone_id},
    )
    after = table()
    for job in (due, other, *not_pending):
        assert after[job.pk] == before[job.pk]


def test_run_now_does_not_unblock_job():
    """The job still waits for its concurrency slot, and remains marked as suspect."""
    job = JobFactory(
        run_at=DatabaseNow(dt.timedelta(days=1)),
        blocked=1,
        concurrency_key="a",
        suspect=1,
    )
    before = row(job)
    async_to_sync(Job.objects.filter(pk=job.pk).arun_now)()
    assert {key for key, value in row(job).items() if value != before[key]} == {
        "run_at",
        "events",
    }
    assert not hasattr(Job.objects, "run_now")
