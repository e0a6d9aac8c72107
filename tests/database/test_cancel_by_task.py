"""A job that cancels itself, by `raise Cancel(reason)`: what is stored, shown and called."""

import json
import logging

import pytest

from django_leasequeue import Cancel, Dedup, run_job
from django_leasequeue.exceptions import JobWasCancelled
from django_leasequeue.history import Kind
from django_leasequeue.jobs import events
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Cancelled
from django_leasequeue.signals import job_settled
from django_leasequeue.states import Status
from django_leasequeue.tasks.redaction import HIDDEN
from tests.support.job_rows import claim, row, statements, temporary_task

pytestmark = pytest.mark.django_db(transaction=True)
REASON = "The order was withdrawn."


def withdraw(reason):
    raise Cancel(reason)


def withdraw_in_a_step(context, reason):
    context.step("look", withdraw, reason)


async def withdraw_soon(context, reason):
    await context.astep("look", withdraw, reason)


def cancelled(function=withdraw, reason=REASON, **options):
    """Return a job that was run once and has cancelled itself, with nine attempts left."""
    with temporary_task(function, max_attempts=10, **options) as task:
        job = task.dispatch(reason).job
        assert run_job(job.pk) == "cancelled"
    job.refresh_from_db()
    return job


def told(job):
    """Return the last event of a job, and the only cause for which it does not run."""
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
def test_it_ends_without_a_retry(function, options):
    job = cancelled(function, **options)
    assert (job.status, job.attempts, job.errors) == (Status.CANCELLED, 0, [])
    assert job.finished_at is not None and job.cancel_requested_at is None
    assert claim() == []
    event, cause = told(job)
    assert event.kind is Kind.CANCELLED
    assert event.words == f"Cancelled by its own task: {REASON}"
    assert event.data == {"worker": job.worker, "reason": REASON}
    assert cause.sentence.endswith(f": {REASON}")
    assert cause.data["reason"] == REASON


@pytest.mark.parametrize("reason", ["", "\n"])
def test_without_a_reason(reason):
    event, cause = told(cancelled(reason=reason))
    assert event.words == "Cancelled by its own task."
    assert cause.sentence.startswith("Its own task cancelled it at ")


@pytest.mark.parametrize("part", ["\U0001f600", "\0", "é\n"])
def test_a_long_reason_leaves_room_for_other_events(part):
    def withdraw(reason):
        raise Cancel(part * 5000)

    job = cancelled(withdraw)
    event, cause = told(job)
    assert len(row(job)["events"]) < events.LONGEST / 2
    assert len(event.words) < 300 and len(cause.sentence) < 300
    assert event.data["reason"] in event.words + event.detail


def test_a_reason_of_several_lines():
    event, cause = told(cancelled(reason="One.\nTwo."))
    assert event.words.endswith(": One.…") and event.detail == "One.\nTwo."
    assert cause.sentence.endswith(": One.…")


def test_retried_by_hand_it_is_a_job_like_any_other():
    job = cancelled()
    job.retry()
    job.cancel()
    event, cause = told(job)
    assert (event.words, cause.data.get("reason")) == ("Cancelled.", None)


def test_a_run_that_was_asked_for_meanwhile_takes_place():
    """Its round is a new one; that the last was cancelled, and why, is kept."""

    def withdraw(reason):
        again = task.using(dedup=Dedup("k", rerun=True)).dispatch("again")
        assert again.outcome == "rerun"
        raise Cancel(reason)

    with temporary_task(withdraw) as task:
        job = task.using(dedup="k").dispatch(REASON).job
        run_job(job.pk)
    job.refresh_from_db()
    assert (job.status, job.round) == (Status.PENDING, 2)
    [event] = [one for one in job.timeline() if one.kind is Kind.CANCELLED]
    assert event.data["reason"] == REASON


def test_a_caller_that_waits_is_told_why():
    with pytest.raises(JobWasCancelled, match=REASON) as caught:
        cancelled().wait(5)
    assert caught.value.reason == REASON


def test_jobs_that_are_alike_go_in_one_update():
    with temporary_task(withdraw) as task:
        for number in range(4):
            task.dispatch(number)
    jobs = claim()
    outcomes = [Cancelled("one"), Cancelled("two"), Cancelled("one"), Cancelled()]
    with statements() as sent:
        Job.objects.settle(list(zip(jobs, outcomes, strict=True)))
    assert sum(sql.startswith("UPDATE") and "last_token" in sql for sql in sent) == 3
    reasons = [events.reason_of_task(row(job)["events"]) for job in jobs]
    assert reasons == ["one", "two", "one", None]


def test_what_is_called():
    """The signal, as for any cancel, and none of the callbacks."""
    heard = []

    def receive(outcome, **kwargs):
        heard.append(outcome)

    options = dict.fromkeys(("on_success", "on_failure", "on_retry"), heard.append)
    job_settled.connect(receive)
    try:
        cancelled(**options)
    finally:
        job_settled.disconnect(receive)
    assert heard == [Cancelled(REASON)]


def test_what_the_task_hides(caplog):
    with caplog.at_level(logging.INFO, "django_leasequeue.worker"):
        job = cancelled(reason="4111-1111 is lost", redact=["reason"])
        other = cancelled(reason="4111-2222 is lost")
    assert "4111-1111" not in row(job)["events"] + caplog.text
    assert "by its own task: 4111-2222 is lost" in caplog.text
    assert told(other)[0].data["reason"] == "4111-2222 is lost"


def test_a_cut_line_shows_no_rest_of_a_reason():
    line = json.dumps({"kind": "cancelled", "reason": "secret"})
    hidden = events.without_data(f'secret"}}\n{line}\n', HIDDEN)
    assert events.read(hidden) == [{"kind": "cancelled", "reason": HIDDEN}]
    assert "secret" not in hidden
    assert events.without_data(None, HIDDEN) is None
