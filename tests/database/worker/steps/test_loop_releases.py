"""Tests for the traces that a loop leaves when it releases its job again and again."""

from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.rows import events
from django_leasequeue.models import Job
from django_leasequeue.monitoring import current
from django_leasequeue.outcomes import Released
from tests.support.job_rows import claim, row, settle_with_retry
from tests.tasks import add

DAY = 86400


def test_timeline_shows_first_release_for_each_reason():
    job = add.dispatch(1, 2).job
    reasons = list(events.LOOP_RELEASE_REASONS)
    for why in reasons * 2:
        settle_with_retry(*claim(), Released(why=why))
    job.refresh_from_db()
    releases = [event for event in job.timeline() if event.kind == "released"]
    assert [event.data["why"] for event in releases] == reasons


def test_released_loop_keeps_its_place_without_seeming_overdue():
    job = add.dispatch(1, 2).job
    Job.objects.update(run_at=DatabaseNow(-DAY))
    due_at = row(job)["run_at"]
    settle_with_retry(*claim(), Released(why=events.TIMEOUT_NEAR))
    assert row(job)["run_at"] == due_at
    assert current.figures("default").oldest_ready["default"] < DAY
