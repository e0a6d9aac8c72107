"""Tests for the events a job's row records for manual actions and interruptions."""

from datetime import UTC, datetime, timedelta

import pytest
from django.db import transaction

from django_leasequeue import Concurrency, dispatched_by
from django_leasequeue.db import expressions
from django_leasequeue.jobs.actions import cancel
from django_leasequeue.jobs.actions.selection import JobSelection
from django_leasequeue.jobs.rows import events
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Released, Succeeded
from tests.support.factories import JobFactory
from tests.support.job_rows import claim, row, temporary_task

pytestmark = pytest.mark.django_db(transaction=True)
NOON = datetime(2026, 7, 1, 12, tzinfo=UTC)


def get_events(job):
    """Return the job's events without their timestamps, after checking that those are recent."""
    found = events.parse_events(row(job)["events"])
    for event in found:
        at = datetime.fromisoformat(event.pop("at"))
        assert timedelta(-1) < at - row(job)["created_at"] < timedelta(1)
    return found


def queryset_for(*jobs):
    return Job.objects.filter(pk__in=[job.pk for job in jobs])


def test_ordinary_run_records_no_events():
    """Neither claiming nor settling a job writes an event."""
    job = JobFactory()
    [claimed] = claim()
    Job.objects.settle([(claimed, Succeeded("1"))])
    assert row(job)["events"] is None


def test_cancel_records_event():
    """Cancelling a pending or running job records an event, with the actor if known."""
    waiting, running = JobFactory(), JobFactory(leased=True)
    with dispatched_by("admin: ann"):
        queryset_for(waiting, running).cancel()
    assert get_events(waiting) == [{"kind": "cancelled", "by": "admin: ann"}]
    assert get_events(running) == [{"kind": "cancel_requested", "by": "admin: ann"}]
    unknown = JobFactory()
    unknown.cancel()
    assert get_events(unknown) == [{"kind": "cancelled"}]


def test_cancel_request_for_requeued_job_records_cancelled():
    """The job was running when cancel() read it, but is pending again."""
    job = JobFactory()
    with transaction.atomic():
        cancel._request_cancel(
            JobSelection(Job.objects.all(), Job.objects.all()), False, set(), {job.pk}
        )
    assert get_events(job) == [{"kind": "cancelled"}]


def test_manual_retry_records_event():
    """Events accumulate oldest first, also for a job that must retake its dedup id."""
    jobs = [JobFactory(failed=True), JobFactory(failed=True, released_dedup_id="k")]
    with dispatched_by("ann"):
        queryset_for(*jobs).retry(outdated=True)
    queryset_for(*jobs).cancel()
    queryset_for(*jobs).retry(keep_steps=False)
    assert get_events(jobs[0]) == [
        {"kind": "retried", "by": "ann", "kept_steps": True},
        {"kind": "cancelled"},
        {"kind": "retried"},
    ]
    assert get_events(jobs[1]) == get_events(jobs[0])


def test_run_now_records_event():
    job = JobFactory(scheduled=True)
    with dispatched_by("ann"):
        queryset_for(job).run_now()
    assert get_events(job) == [{"kind": "made_due", "by": "ann"}]


def test_superseded_job_records_event():
    """The event refers to the newest job with the same concurrency key."""
    concurrency = Concurrency("doc:{number}", supersedes=True)
    with temporary_task(
        lambda number: number, name="newest", concurrency=concurrency
    ) as task:
        first, _ = task.dispatch(1)
        last, _ = task.dispatch(1)
        several = Job.objects.dispatch_many([task.spec(n) for n in (2, 2, 3, 3)])
    assert get_events(first) == [{"kind": "superseded", "job": last.pk}]
    assert get_events(last) == []
    for older, newer in (several[:2], several[2:]):
        assert get_events(older.job) == [{"kind": "superseded", "job": newer.job.pk}]


def test_release_records_event():
    """Each released job records the reason, the worker and when the run started."""
    jobs = JobFactory.create_batch(2)
    claimed = claim()
    Job.objects.release(claimed[0].token, why=events.WORKER_SHUTDOWN)
    since = row(jobs[0])["last_attempted_at"].isoformat()
    expected = {"worker": claimed[0].worker, "started_at": since, "why": "worker_stops"}
    assert [get_events(job) for job in jobs] == [[{"kind": "released", **expected}]] * 2


def test_release_records_start_time_per_priority():
    """Each event has its own job's claim time.

    A claim is split by priority, and a different time would look like a separate claim.
    """
    jobs = [JobFactory(priority=priority) for priority in (0, 1)]
    Job.objects.release(claim()[0].token, why=events.WORKER_SHUTDOWN)
    for job in jobs:
        [event] = get_events(job)
        assert event["started_at"] == row(job)["last_attempted_at"].isoformat()


def test_force_release_records_event():
    jobs = JobFactory(leased=True), JobFactory(leased=True, rerun=True)
    with dispatched_by("ann"):
        queryset_for(*jobs).force_release()
    expected = {"kind": "released", "by": "ann", "why": "by_hand"}
    assert [get_events(job) for job in jobs] == [[expected], [expected]]


def test_releasing_unstarted_job_records_no_event():
    job = JobFactory()
    Job.objects.release(claim()[0].token)
    assert row(job)["events"] is None


def test_worker_death_is_recorded_only_in_errors():
    """The error entry includes the time at which the run started."""
    job = JobFactory()
    Job.objects.release(claim()[0].token, death="killed by SIGKILL", why="x")
    assert row(job)["events"] is None
    [error] = row(job)["errors"]
    assert error["started_at"] == row(job)["last_attempted_at"].isoformat()


@pytest.mark.parametrize(
    ("outcome", "why"),
    [
        (Released(lost=True), "lease_lost"),
        (Released(why="worker_stops"), "worker_stops"),
    ],
)
def test_interrupted_run_records_released_event(outcome, why):
    job = JobFactory()
    [claimed] = claim()
    Job.objects.settle([(claimed, outcome)])
    expected = {"worker": claimed.worker, "why": why}
    assert get_events(job) == [{"kind": "released", **expected}]
    [claimed] = claim()
    Job.objects.settle([(claimed, Released())])
    assert len(get_events(job)) == 1


def test_only_newest_events_are_kept():
    """The events column has a maximum length, and a truncated oldest event is skipped."""
    job = JobFactory(scheduled=True)
    for number in range(60):
        event_fields = events.build_event_update(
            "made_due", NOON, by=f"é {number:02}" + "x" * 60
        )
        queryset_for(job).update(**event_fields)
    text = row(job)["events"]
    assert len(text) == events.MAX_EVENTS_LENGTH and not text.startswith("{")
    found = events.parse_events(text)
    assert 20 < len(found) < 60
    assert found[-1]["by"].startswith("é 59")


@pytest.mark.parametrize(
    "text", ["", "{", "null\n7\n[]\n{}", '{"kind": 7}', "[" * 9999]
)
def test_malformed_events_are_ignored(text):
    assert events.parse_events(text) == [] == events.parse_events(None)


def test_expression_count_is_independent_of_job_count():
    """Compiling an expression per job would dominate the time of short jobs that report
    progress.
    """
    few, many = (
        expressions.build_per_row_text_expression({pk: str(pk) for pk in range(n)})
        for n in (2, 200)
    )
    assert len(list(many.flatten())) == len(list(few.flatten()))
