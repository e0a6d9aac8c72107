"""Tests that debounce=True runs the newest dispatch when it is due, and keeps a backoff."""

from datetime import timedelta

import pytest
from django.db import transaction

from django_leasequeue import Dedup, JobSpec
from django_leasequeue.db import DatabaseNow, database_now
from django_leasequeue.models import Job, Step
from tests.database.jobs.dispatch.test_dedup_rerun import (
    claim_now,
    end_with_failure,
    end_with_retry,
    end_with_snooze,
    end_with_success,
    for_each_pause,
    for_each_run_ending,
    record_step,
)
from tests.support.job_rows import claim, row
from tests.tasks import add

DEBOUNCE = Dedup("k", debounce=True)
THREE_FLAGS = Dedup("k", replace=True, postpone=True, rerun=True)
DAY = timedelta(days=1)
BOUNDED = Dedup("k", debounce=True, max_delay=DAY)


def dispatch(dedup=DEBOUNCE, **options):
    return Job.objects.dispatch(add, [3, 4], dedup=dedup, **options)


def from_now(delay):
    return database_now("default") + delay


@pytest.fixture
def running():
    Job.objects.dispatch(add, [1, 2], dedup=DEBOUNCE, max_attempts=3)
    (job,) = claim()
    return job


def test_debounce_implies_the_three_flags():
    assert (DEBOUNCE.replace, DEBOUNCE.postpone, DEBOUNCE.rerun) == (True, True, True)
    assert not THREE_FLAGS.debounce


@pytest.mark.parametrize("days", [1, 3])
def test_holder_that_has_not_failed_gets_the_duplicates_due_time(days):
    job, _ = dispatch(delay=2 * DAY)
    due_at = from_now(days * DAY)
    assert dispatch(run_at=due_at) == (job, "replaced")
    assert row(job)["run_at"] == due_at


@pytest.mark.parametrize("options", [{}, {"delay": 10}, {"priority": 5}])
def test_duplicates_keep_the_backoff(running, options):
    end_with_retry(running)
    retry_at = row(running)["run_at"]
    for _ in range(3):
        with transaction.atomic():
            job, outcome = dispatch(**options)
        assert (outcome, job.run_at) == ("replaced", retry_at)
    assert (job.args, job.attempts) == ([3, 4], 1)
    assert claim() == []


def test_duplicates_in_a_batch_keep_the_backoff(running):
    end_with_retry(running)
    retry_at = row(running)["run_at"]
    Job.objects.dispatch_many([JobSpec(add, [n, n], dedup=DEBOUNCE) for n in (5, 6)])
    assert (row(running)["args"], row(running)["run_at"]) == ([6, 6], retry_at)


def test_duplicate_postpones_a_retry(running):
    end_with_retry(running)
    due_at = from_now(DAY)
    assert dispatch(run_at=due_at).job.run_at == due_at


def test_three_flags_still_bring_a_retry_forward(running):
    end_with_retry(running)
    dispatch(THREE_FLAGS)
    assert [job.attempts for job in claim()] == [1]


def test_job_that_starts_over_keeps_its_backoff(running):
    record_step(running)
    end_with_retry(running)
    retry_at = row(running)["run_at"]
    job, _ = dispatch()
    assert (job.round, job.attempts, job.run_at) == (2, 0, retry_at)


def test_discarded_sleep_is_no_backoff(running):
    end_with_retry(running)
    second_attempt = claim_now()
    record_step(second_attempt)
    Step.objects.update(name="sleep:a", wake_at=DatabaseNow(DAY))
    end_with_snooze(second_attempt)
    dispatch()
    assert [job.round for job in claim()] == [2]


@for_each_run_ending
def test_rerun_is_due_at_the_newest_duplicates_time(running, end):
    due_at = from_now(DAY)
    dispatch(delay=2 * DAY)
    with transaction.atomic():
        assert dispatch(run_at=due_at).outcome == "rerun"
    end(running)
    assert claim() == []
    after = row(running)
    assert (after["status"], after["run_at"]) == ("pending", due_at)
    assert (after["args"], after["round"], after["next_run_at"]) == ([3, 4], 2, None)


def test_overdue_rerun_does_not_overtake_waiting_jobs(running):
    dispatch(run_at=from_now(-DAY))
    waiting, _ = Job.objects.dispatch(add, [5, 6])
    end_with_success(running)
    assert row(running)["run_at"] >= waiting.run_at


@pytest.mark.parametrize("dedup", [THREE_FLAGS, Dedup("k", rerun=True)])
def test_rerun_without_debounce_is_due_at_once(running, dedup):
    dispatch(delay=DAY)
    dispatch(dedup, delay=DAY)
    end_with_success(running)
    assert [job.round for job in claim()] == [2]


@for_each_pause
def test_job_with_steps_continues_before_its_delayed_rerun(running, pause):
    record_step(running)
    due_at = from_now(DAY)
    dispatch(run_at=due_at)
    pause(running)
    assert row(running)["run_at"] < due_at
    end_with_success(claim_now())
    assert (row(running)["round"], row(running)["run_at"]) == (2, due_at)


def test_due_time_that_an_earlier_release_left_delays_no_manual_retry(running):
    end_with_failure(running)
    Job.objects.update(next_run_at=DatabaseNow(DAY))
    Job.objects.all().retry()
    assert [job.id for job in claim()] == [running.id]


@pytest.mark.parametrize(
    "delay, words", [(DAY, "but not before"), (None, "when this one ends")]
)
def test_timeline_says_when_the_rerun_begins(running, delay, words):
    job, _ = dispatch(delay=delay)
    (event,) = [event for event in job.timeline() if event.kind == "rerun_asked"]
    assert words in event.words


# --- max_delay


@pytest.mark.server
@pytest.mark.parametrize(
    "rules", [{"debounce": True}, {"replace": True, "postpone": True}]
)
@pytest.mark.parametrize("max_delay", [2 * DAY, 2 * DAY.total_seconds()])
def test_max_delay_counts_from_the_creation(rules, max_delay):
    dedup = Dedup("k", max_delay=max_delay, **rules)
    job, _ = dispatch(dedup)
    within_limit = from_now(DAY)
    assert dispatch(dedup, run_at=within_limit).job.run_at == within_limit
    for options in ({"delay": 3 * DAY}, {"run_at": from_now(3 * DAY)}):
        with transaction.atomic():
            holder, outcome = dispatch(dedup, **options)
        assert (outcome, holder.run_at) == ("replaced", job.created_at + 2 * DAY)


def test_max_delay_applies_within_a_batch():
    specs = [JobSpec(add, [n, n], dedup=BOUNDED, delay=n * DAY) for n in (0, 5, 6)]
    Job.objects.dispatch_many(specs)
    job = Job.objects.get()
    assert (job.args, job.run_at) == ([6, 6], job.created_at + DAY)


@pytest.mark.server
def test_max_delay_of_a_rerun_counts_from_the_last_start(running):
    Job.objects.update(created_at=DatabaseNow(-7 * DAY))
    latest = row(running)["last_attempted_at"] + DAY
    assert dispatch(BOUNDED, delay=2 * DAY).outcome == "rerun"
    end_with_success(running)
    assert row(running)["run_at"] == latest
    assert dispatch(BOUNDED, delay=2 * DAY).job.run_at == latest


@pytest.mark.server
@pytest.mark.parametrize("due_in", [-DAY, DAY])
def test_job_beyond_its_max_delay_keeps_its_due_time(due_in):
    """An overdue job neither overtakes others nor loses its place in a backlog."""
    due_at = from_now(due_in)
    dispatch(BOUNDED, run_at=due_at)
    Job.objects.update(created_at=DatabaseNow(-7 * DAY))
    assert dispatch(BOUNDED, delay=2 * DAY).job.run_at == due_at


def test_job_beyond_its_max_delay_can_be_brought_forward():
    dispatch(BOUNDED, delay=5 * DAY)
    due_at = from_now(3 * DAY)
    assert dispatch(BOUNDED, run_at=due_at).job.run_at == due_at


def test_max_delay_keeps_the_backoff(running):
    end_with_retry(running)
    retry_at = row(running)["run_at"]
    dedup = Dedup("k", debounce=True, max_delay=0.001)
    assert [dispatch(dedup, delay=n * DAY).job.run_at for n in (0, 1)] == [retry_at] * 2


def test_sleeping_job_starts_over_after_the_duplicates_delay(running):
    record_step(running)
    Step.objects.update(name="sleep:a", wake_at=DatabaseNow(5 * DAY))
    end_with_snooze(running)
    week_ago = DatabaseNow(-7 * DAY)
    Job.objects.update(run_at=DatabaseNow(5 * DAY), last_attempted_at=week_ago)
    due_at = from_now(2 * DAY)
    job, _ = dispatch(BOUNDED, run_at=due_at)
    assert (job.round, job.run_at) == (2, due_at)


@pytest.mark.parametrize(
    "options, error, message",
    [
        ({"max_delay": 5}, ValueError, "needs debounce=True"),
        ({"max_delay": 5, "rerun": True}, ValueError, "needs debounce=True"),
        ({"max_delay": 0, "debounce": True}, ValueError, "more than 0"),
        ({"max_delay": -DAY, "debounce": True}, ValueError, "at least 0"),
        ({"max_delay": "5m", "debounce": True}, TypeError, "must be seconds"),
        ({"max_delay": True, "debounce": True}, TypeError, "must be seconds"),
    ],
)
def test_invalid_max_delay(options, error, message):
    with pytest.raises(error, match=f"max_delay.*{message}"):
        Dedup("k", **options)
