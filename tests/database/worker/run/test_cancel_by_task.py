"""Tests for tasks that cancel their own job with `raise Cancel(reason)`."""

import json
import logging

import pytest

from django_leasequeue import Cancel, Dedup, run_job
from django_leasequeue.exceptions import JobWasCancelled
from django_leasequeue.history import Kind
from django_leasequeue.jobs.rows import events
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Cancelled
from django_leasequeue.signals import job_settled
from django_leasequeue.states import Status
from django_leasequeue.tasks.values.redaction import REDACTED_PLACEHOLDER
from tests.support.job_rows import capture_statements, claim, row, temporary_task

pytestmark = pytest.mark.django_db(transaction=True)
REASON = "The order was withdrawn."


def withdraw(reason):
    raise Cancel(reason)


def withdraw_in_a_step(context, reason):
    context.step("look", withdraw, reason)


async def withdraw_soon(context, reason):
    await context.astep("look", withdraw, reason)


def run_self_cancelling_job(function=withdraw, reason=REASON, **options):
    """Return a job that cancelled itself on the first of ten allowed attempts."""
    with temporary_task(function, max_attempts=10, **options) as task:
        job = task.dispatch(reason).job
        assert run_job(job.pk) == "cancelled"
    job.refresh_from_db()
    return job


def last_event_and_cause(job):
    """Return the job's last timeline event and the single cause from job.why()."""
    [cause] = job.why()
    return job.timeline()[-1], cause


@pytest.mark.parametrize(
    ("function", "options"),
    [
        (withdraw, {}),
        (withdraw, {"atomic": True, "timeout": 60}),
        (withdraw_in_a_step, {"takes_context": True}),
        (withdraw_soon, {"takes_context": True}),
    ],
    ids=["task", "atomic", "step", "astep"],
)
def test_cancel_ends_job_without_retry(function, options):
    job = run_self_cancelling_job(function, **options)
    assert (job.status, job.attempts, job.errors) == (Status.CANCELLED, 0, [])
    assert job.finished_at is not None and job.cancel_requested_at is None
    assert claim() == []
    event, cause = last_event_and_cause(job)
    assert event.kind is Kind.CANCELLED
    assert event.words == f"Cancelled by its own task: {REASON}"
    assert event.data == {"worker": job.worker, "reason": REASON}
    assert cause.sentence.endswith(f": {REASON}")
    assert cause.data["reason"] == REASON


@pytest.mark.parametrize("reason", ["", "\n"])
def test_cancel_without_reason(reason):
    event, cause = last_event_and_cause(run_self_cancelling_job(reason=reason))
    assert event.words == "Cancelled by its own task."
    assert cause.sentence.startswith("Its own task cancelled it at ")


@pytest.mark.parametrize("part", ["\U0001f600", "\0", "é\n"])
def test_long_reason_is_truncated(part):
    def withdraw(reason):
        raise Cancel(part * 5000)

    job = run_self_cancelling_job(withdraw)
    event, cause = last_event_and_cause(job)
    assert len(row(job)["events"]) < events.MAX_EVENTS_LENGTH / 2
    assert len(event.words) < 300 and len(cause.sentence) < 300
    assert event.data["reason"] in event.words + event.detail


def test_multiline_reason():
    event, cause = last_event_and_cause(run_self_cancelling_job(reason="One.\nTwo."))
    assert event.words.endswith(": One.…") and event.detail == "One.\nTwo."
    assert cause.sentence.endswith(": One.…")


def test_manual_retry_discards_reason():
    job = run_self_cancelling_job()
    job.retry()
    job.cancel()
    event, cause = last_event_and_cause(job)
    assert (event.words, cause.data.get("reason")) == ("Cancelled.", None)


def test_requested_rerun_still_happens_after_cancel():
    """The rerun starts a new round, and the timeline keeps the cancel and its reason."""

    def withdraw(reason):
        again = task.using(dedup=Dedup("k", rerun=True)).dispatch("again")
        assert again.outcome == "rerun"
        raise Cancel(reason)

    with temporary_task(withdraw) as task:
        job = task.using(dedup="k").dispatch(REASON).job
        run_job(job.pk)
    job.refresh_from_db()
    assert (job.status, job.round) == (Status.PENDING, 2)
    [event] = [entry for entry in job.timeline() if entry.kind is Kind.CANCELLED]
    assert event.data["reason"] == REASON


def test_wait_raises_with_reason():
    with pytest.raises(JobWasCancelled, match=REASON) as caught:
        run_self_cancelling_job().wait(5)
    assert caught.value.reason == REASON


def test_jobs_with_same_reason_are_settled_in_one_update():
    with temporary_task(withdraw) as task:
        for number in range(4):
            task.dispatch(number)
    jobs = claim()
    outcomes = [Cancelled("one"), Cancelled("two"), Cancelled("one"), Cancelled()]
    with capture_statements() as sent:
        Job.objects.settle(list(zip(jobs, outcomes, strict=True)))
    assert sum(sql.startswith("UPDATE") and "last_token" in sql for sql in sent) == 3
    reasons = [events.get_self_cancel_reason(row(job)["events"]) for job in jobs]
    assert reasons == ["one", "two", "one", None]


def test_cancel_sends_job_settled_but_calls_no_callbacks():
    calls = []

    def receive(outcome, **kwargs):
        calls.append(outcome)

    options = dict.fromkeys(("on_success", "on_failure", "on_retry"), calls.append)
    job_settled.connect(receive)
    try:
        run_self_cancelling_job(**options)
    finally:
        job_settled.disconnect(receive)
    assert calls == [Cancelled(REASON)]


def test_redacted_argument_is_hidden_in_reason(caplog):
    with caplog.at_level(logging.INFO, "django_leasequeue.worker"):
        job = run_self_cancelling_job(reason="4111-1111 is lost", redact=["reason"])
        other = run_self_cancelling_job(reason="4111-2222 is lost")
    assert "4111-1111" not in row(job)["events"] + caplog.text
    assert "by its own task: 4111-2222 is lost" in caplog.text
    assert last_event_and_cause(other)[0].data["reason"] == "4111-2222 is lost"


def test_truncated_event_line_does_not_leak_reason():
    line = json.dumps({"kind": "cancelled", "reason": "secret"})
    hidden = events.redact_events(
        f'secret"}}\n{line}\n', lambda *args: REDACTED_PLACEHOLDER
    )
    assert events.parse_events(hidden) == [
        {"kind": "cancelled", "reason": REDACTED_PLACEHOLDER}
    ]
    assert "secret" not in hidden
    assert events.redact_events(None, lambda *args: "") is None
