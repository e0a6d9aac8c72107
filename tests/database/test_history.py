"""Tests for each type of event in job.timeline(), produced by the real operations."""

import sys
from datetime import datetime, timedelta

import pytest
from asgiref.sync import async_to_sync
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_leasequeue import Concurrency, Dedup, dispatched_by, every
from django_leasequeue.backoff import Fixed
from django_leasequeue.db import DatabaseNow
from django_leasequeue.exceptions import JobFailed
from django_leasequeue.history import Kind
from django_leasequeue.jobs.rows import events
from django_leasequeue.models import Job, Schedule
from django_leasequeue.outcomes import Released, RetryLater, Snoozed, Succeeded
from django_leasequeue.testing import run_jobs
from tests.admin.pages import create_step
from tests.support.factories import JobFactory
from tests.support.job_rows import WORKER, claim, renew, temporary_task
from tests.support.scheduling import (
    HALF_INTERVAL,
    INTERVAL,
    create_schedule,
    fire_schedule,
)
from tests.tasks import add

pytestmark = pytest.mark.django_db(transaction=True)


def event_kinds(job):
    """Return the kinds of the job's events, asserting that they are in time order."""
    events = job.timeline()
    times = [event.at for event in events if event.at is not None]
    assert times == sorted(times)
    return [event.kind.value for event in events]


def event_description(job, kind):
    """Return the description of the job's only event of this kind."""
    [event] = [event for event in job.timeline() if event.kind == kind]
    return event.words


def settle(claimed_job, outcome=None):
    Job.objects.settle([(claimed_job, outcome or Succeeded("1"))])


def test_timeline_of_successful_job():
    job = add.dispatch(1, 2).job
    assert event_kinds(job) == ["dispatched"]
    [claimed_job] = claim()
    assert event_kinds(job) == ["dispatched", "claimed", "lease_ends"]
    assert (
        event_description(job, Kind.CLAIMED) == f"Claimed by {WORKER}, for attempt 1."
    )
    settle(claimed_job)
    dispatched, claimed, succeeded = job.timeline()
    job.refresh_from_db()
    assert dispatched.at == job.created_at and str(dispatched) == "Dispatched."
    assert claimed.at == job.started_at
    assert claimed.data == {"worker": WORKER, "attempt": 1}
    assert succeeded.at == job.finished_at
    assert succeeded.words.startswith("Succeeded after ")
    assert async_to_sync(job.atimeline)() == [dispatched, claimed, succeeded]


def test_timeline_takes_one_query_before_claim_and_two_after():
    job = add.dispatch(1, 2).job
    for count in (1, 2):
        with CaptureQueriesContext(connection) as sent:
            job.timeline()
        assert len(sent) == count
        claim()


def test_timeline_of_deleted_job_is_empty():
    job = add.dispatch(1, 2).job
    Job.objects.all().delete()
    assert job.timeline() == []


# --- Dispatch events


def test_dispatched_by():
    with dispatched_by("job 41"):
        job = add.dispatch(1, 2).job
    [event] = job.timeline()
    assert event.words == "Dispatched by job 41."
    assert event.data == {"by": "job 41", "job": 41}


def test_dispatched_by_schedule():
    schedule = create_schedule(
        every(hours=1, args=[1, 2], overlap="allow"), ago=INTERVAL + HALF_INTERVAL
    )
    [job] = fire_schedule(schedule).jobs
    event, *_ = job.timeline()
    assert event.words.startswith("Dispatched by the schedule “s”, for its tick at 20")
    assert event.data == {"schedule": "s", "tick": job.tick}
    schedules = Schedule.objects.filter(name="s")
    [(plain, _)] = schedules.run_now()
    assert event_description(plain, Kind.DISPATCHED).endswith("“s” as an extra run.")
    [(job, _)] = schedules.run_now(by="ann")
    assert event_description(job, Kind.DISPATCHED).endswith(
        "“s” as an extra run, by ann."
    )


def test_due_events():
    job = add.using(delay=600).dispatch(1, 2).job
    assert event_kinds(job) == ["dispatched", "due"]
    assert event_description(job, Kind.DUE) == "Becomes due."
    with dispatched_by("ann"):
        Job.objects.filter(pk=job.pk).run_now()
    assert event_kinds(job) == ["dispatched", "made_due"]
    assert (
        event_description(job, Kind.MADE_DUE)
        == "Rescheduled to run immediately by ann."
    )
    delayed = JobFactory(created_at=DatabaseNow(-60))
    assert event_description(delayed, Kind.DUE) == "Became due."


@pytest.mark.server
@pytest.mark.parametrize("due_in", [600, -30])
def test_job_that_is_cancelled_early_never_becomes_due(due_in):
    times = {"created_at": DatabaseNow(-90), "finished_at": DatabaseNow(-60)}
    job = JobFactory(status="cancelled", run_at=DatabaseNow(due_in), **times)
    assert event_kinds(job) == ["dispatched", "cancelled"]


def test_suppressed_dispatch_events():
    job = add.using(dedup="k").dispatch(1, 2).job
    for _ in range(2):
        add.using(dedup="k").dispatch(1, 2)
    assert event_kinds(job) == ["dispatched", "suppressed"]
    assert "2 later dispatches" in event_description(job, Kind.SUPPRESSED)
    claim()
    add.using(dedup=Dedup("k", rerun=True)).dispatch(1, 2)
    assert "rerun_asked" in event_kinds(job)


# --- Run events


@pytest.mark.parametrize("concurrency", [None, "k"])
def test_retries(concurrency):
    """Each attempt has a start time and a traceback, with or without a concurrency key."""

    def fail():
        raise ConnectionError("no line")

    options = {"max_attempts": 3, "backoff": Fixed(1), "concurrency": concurrency}
    with temporary_task(fail, name="tests.fails", **options) as task:
        job = task.dispatch().job
        with pytest.raises(JobFailed):
            run_jobs(through=10)
    run = ["claimed", "attempt_failed"]
    assert event_kinds(job) == ["dispatched", *run * 3, "failed"]
    failed = [event for event in job.timeline() if event.kind == Kind.ATTEMPT_FAILED]
    assert failed[1].words == "Attempt 2 failed: ConnectionError: no line"
    assert failed[1].detail.startswith("Traceback (most recent call last)")
    assert failed[1].data["exception_class"] == "builtins.ConnectionError"
    claimed = [event for event in job.timeline() if event.kind == Kind.CLAIMED]
    assert [event.data["attempt"] for event in claimed] == [1, 2, 3]
    assert (
        event_description(job, Kind.FAILED)
        == "Failed permanently after 3 of 3 attempts."
    )


def test_job_awaiting_retry():
    """An error with an invalid timestamp is still shown."""
    job = add.dispatch(1, 2).job
    error = {"message": "m", "at": "no time", "attempt": 1}
    settle(*claim(), RetryLater(timedelta(600), error))
    assert event_kinds(job) == ["dispatched", "attempt_failed", "claimed", "due"]
    assert event_description(job, Kind.DUE) == "Next run is due."


@pytest.mark.parametrize(
    ("how", "more"),
    [
        ("killed by SIGKILL", ". The system may have run out of memory."),
        ("exited with code 3", "."),
    ],
)
def test_worker_lost_event(how, more):
    """The event includes the cause of death that the supervisor observed."""
    job = add.dispatch(1, 2).job
    Job.objects.release(claim()[0].token, death=how)
    assert event_kinds(job) == ["dispatched", "claimed", "worker_lost"]
    assert (
        event_description(job, Kind.WORKER_LOST)
        == f"Its worker {WORKER} was lost: {how}{more}"
    )


def test_expired_lease():
    job = add.dispatch(1, 2).job
    claim()
    Job.objects.update(processing_until=DatabaseNow(-1))
    assert "expired without a renewal" in event_description(job, Kind.LEASE_ENDS)
    claim()
    assert event_kinds(job)[:4] == ["dispatched", "claimed", "worker_lost", "claimed"]
    assert "its lease ended without a renewal" in event_description(
        job, Kind.WORKER_LOST
    )


def test_renewed_lease():
    job = add.dispatch(1, 2).job
    [claimed_job] = claim()
    assert event_description(job, Kind.LEASE_ENDS).endswith(
        "expires, unless it is renewed."
    )
    Job.objects.update(
        last_attempted_at=DatabaseNow(-timedelta(hours=1)),
        started_at=DatabaseNow(-timedelta(hours=1)),
        created_at=DatabaseNow(-timedelta(hours=1)),
    )
    renew(claimed_job.token)
    event = job.timeline()[-1]
    assert event.words.endswith("renewed again.")
    assert event.at == Job.objects.get().processing_until
    assert event.data["renewed"] is True


@pytest.mark.parametrize(
    ("why", "expected_text"),
    [
        (events.WORKER_SHUTDOWN, f"Released by {WORKER}, which was stopped."),
        (
            events.OTHER_JOB_TIMED_OUT,
            f"Released: {WORKER} was killed because another of",
        ),
        (events.TERMINATED, f"Terminated while running on {WORKER}."),
        (
            events.OTHER_JOB_TERMINATED,
            f"Released: {WORKER} was stopped to terminate another",
        ),
        (
            events.LEASE_LOST,
            f"Released by {WORKER}, which could not confirm",
        ),
        ("of a later release", "Released."),
    ],
)
def test_released_event(why, expected_text):
    job = add.dispatch(1, 2).job
    Job.objects.release(claim()[0].token, why=why)
    assert event_kinds(job) == ["dispatched", "claimed", "released"]
    assert event_description(job, Kind.RELEASED).startswith(expected_text)


def test_force_release_event():
    job = add.dispatch(1, 2).job
    for by in ("ann", ""):
        claim()
        with dispatched_by(by):
            Job.objects.filter(pk=job.pk).force_release()
    descriptions = [e.words for e in job.timeline() if e.kind == Kind.RELEASED]
    assert descriptions == [
        "Released from its worker by ann.",
        "Released from its worker manually.",
    ]


def test_unrecorded_claims_are_summarized():
    """For snoozed runs, only the claim count and the workers' names are stored."""
    job = add.dispatch(1, 2).job
    for _ in range(4):
        settle(*claim(), Snoozed(timedelta(0)))
    assert event_kinds(job) == ["dispatched", "claimed", "more_claims", "claimed"]
    event = job.timeline()[2]
    assert event.at is None
    assert event.data == {"count": 2, "unstarted": False, "workers": [WORKER]}
    assert event.words.startswith("Claimed 2 more times; no details were recorded.")
    assert "The task may have snoozed" in event.words


def test_claims_before_the_first_start_are_known_to_be_unstarted():
    job = add.dispatch(1, 2).job
    settle(*claim(), Released())  # As a child releases a prefetched job.
    Job.objects.release(claim()[0].token)  # As a supervisor does.
    settle(*claim())
    assert event_kinds(job) == ["dispatched", "more_claims", "claimed", "succeeded"]
    event = job.timeline()[1]
    assert event.words == "Claimed 2 times and released without starting its task."
    assert event.data["unstarted"] is True


def test_steps_and_progress():
    def work(context):
        context.step("charge", lambda: 7)
        context.progress(1, 4, "a quarter")

    with temporary_task(work, name="tests.works", takes_context=True) as task:
        job = task.dispatch().job
        run_jobs()
    events = {event.kind: event for event in job.timeline()}
    assert [*events][:3] == ["dispatched", "claimed", "step"]
    step = events[Kind.STEP]
    assert step.words.startswith("Step “charge” completed in ")
    assert (step.detail, step.data["attempt"], step.data["round"]) == ("7", 1, 1)
    job.retry(keep_steps=False)
    [step] = [event for event in job.timeline() if event.kind == Kind.STEP]
    assert step.words.startswith("Step “charge” of round 1 completed")


@pytest.mark.parametrize(
    ("message", "expected_text", "detail"),
    [
        ({"done": 1, "total": 4, "text": "a"}, "Progress: 1 of 4.", "a"),
        ({"done": 1, "total": None, "text": ""}, "Progress: 1.", ""),
        ({"done": None, "text": "PACKING", "data": 1}, "Progress:", "PACKING"),
        ("half", "Progress:", "half"),
    ],
)
def test_progress(message, expected_text, detail):
    job = JobFactory(leased=True, progress=message)
    event = job.timeline()[-2]
    assert (event.kind, event.words, event.detail) == (
        Kind.PROGRESS,
        expected_text,
        detail,
    )


# --- Manual actions


def test_cancelled():
    with dispatched_by("admin: ann"):
        waiting, running = add.dispatch(1, 2).job, JobFactory(leased=True)
        Job.objects.filter(pk=waiting.pk).cancel()
        running.cancel()
    assert event_kinds(waiting) == ["dispatched", "cancelled"]
    assert event_description(waiting, Kind.CANCELLED) == "Cancelled by admin: ann."
    description = event_description(running, Kind.CANCEL_REQUESTED)
    assert description == "Cancel requested by admin: ann."
    old = JobFactory(cancelled=True)  # by a version that stored no events
    assert event_kinds(old)[-2:] == ["cancel_requested", "cancelled"]


def test_manual_retry():
    job = JobFactory(succeeded=True, result=None)
    with dispatched_by("ann"):
        job.retry(keep_steps=False)
    assert (
        event_description(job, Kind.RETRIED)
        == "Manually retried by ann, for a new round of attempts."
    )


def test_superseded():
    concurrency = Concurrency("doc:{number}", supersedes=True)
    with temporary_task(
        lambda number: number, name="newest", concurrency=concurrency
    ) as task:
        job, last = task.dispatch(1).job, task.dispatch(1).job
    assert event_kinds(job) == ["dispatched", "superseded"]
    assert event_description(job, Kind.SUPERSEDED) == f"Superseded by job {last.pk}."


@pytest.mark.parametrize("times, runs", [(1, "A run"), (2, "2 runs in a row")])
def test_error_that_uses_no_attempt(times, runs):
    job = JobFactory(task="tests.renamed")
    for _ in range(times):
        Job.objects.all().run_now()
        run_jobs(raises=False)
    assert event_description(job, Kind.ATTEMPT_FAILED).startswith(
        f"{runs} failed without using an attempt: "
    )


@pytest.mark.parametrize("seconds, text", [(4e-5, "0"), (0.25, "0.25"), (3600, "3600")])
def test_step_duration_has_no_exponent(seconds, text):
    def work(context):
        context.step("charge", lambda: 7)

    with temporary_task(work, name="tests.works", takes_context=True) as task:
        job = task.dispatch().job
        run_jobs()
    job.steps.update(seconds=seconds)
    assert event_description(job, Kind.STEP).endswith(f" in {text} seconds.")


# --- Unusual row contents


@pytest.mark.parametrize(
    "errors", ["x", 7, {}, [None, 7, "x", []], [{"at": "2026-01-01", "times": 2}]]
)
def test_malformed_errors_column(errors):
    """Error entries that can't be parsed don't break the timeline."""
    job = JobFactory(succeeded=True, errors=errors, events='{"kind": "later"}\n{')
    assert event_kinds(job)[-1] == "succeeded"


def test_as_json():
    job = JobFactory(leased=True)
    for event in job.timeline():
        serialized = event.as_dict()
        assert (
            serialized["at"] is None
            or datetime.fromisoformat(serialized["at"]) == event.at
        )
        assert all(
            not isinstance(value, datetime) for value in serialized["data"].values()
        )


def test_only_newest_steps_are_listed(monkeypatch):
    monkeypatch.setattr(
        sys.modules["django_leasequeue.history"], "MAX_TIMELINE_STEPS", 2
    )
    job = JobFactory(succeeded=True)
    for name in ("eins", "zwei", "drei"):
        create_step(job, name=name, worker="w")
    events = [event for event in job.timeline() if "step" in event.kind.value]
    assert [event.kind for event in events] == [Kind.MORE_STEPS, Kind.STEP, Kind.STEP]
    assert [event.data["name"] for event in events[1:]] == ["zwei", "drei"]


def test_unstorable_result():
    with temporary_task(lambda: object(), name="tests.unstorable") as task:
        job, _ = task.dispatch()
        run_jobs(raises=False)
    events = {event.kind: event for event in job.timeline()}
    assert "object" in events[Kind.RESULT_NOT_STORED].detail
    assert Kind.SUCCEEDED in events
