"""Tests for run_now() racing with claims and row locks."""

import pytest
from django.conf import settings

from django_leasequeue.jobs.actions import retry
from django_leasequeue.models import Job
from tests.support.factories import JobFactory
from tests.support.helpers import in_thread, paused
from tests.support.job_rows import claim, locked, row


def run_now(*jobs):
    result = Job.objects.filter(pk__in=[job.pk for job in jobs]).run_now()
    return {kind: ids for kind, ids in result._asdict().items() if ids}


@pytest.mark.skipif(settings.DATABASE == "sqlite", reason="SQLite has no row locks")
def test_locked_row_does_not_block_other_rows():
    """run_now() reports a locked row as busy instead of waiting for it."""
    held, *others = JobFactory.create_batch(3, scheduled=True)
    with locked([held]):
        result = run_now(held, *others)
    assert result == {"busy": {held.pk}, "made_due": {job.pk for job in others}}
    assert row(held)["run_at"] == held.run_at


def test_job_claimed_after_selection_is_unchanged():
    """A job that another caller made due and a worker claimed meanwhile isn't changed."""
    job = JobFactory(scheduled=True)
    with (
        paused(retry, "_make_batch_due_now") as pause,
        in_thread(lambda: run_now(job)) as thread,
    ):
        pause.wait()
        run_now(job)
        assert len(claim()) == 1
        before = row(job)
        pause.resume()
        assert thread.result() == {"not_waiting": {job.pk}}
    assert row(job) == before
