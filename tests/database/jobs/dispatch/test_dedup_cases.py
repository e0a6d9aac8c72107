"""Tests that deduplication avoids known bugs of other job queues."""

from datetime import timedelta

import pytest

from django_leasequeue import Dedup
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Failed, RetryLater, Succeeded
from tests.support.factories import JobFactory
from tests.support.job_rows import claim, row
from tests.tasks import add

pytestmark = pytest.mark.server

ERROR = {"exception_class": "builtins.ValueError", "message": "as asked"}


def dispatch(*args, dedup="k", **options):
    return Job.objects.dispatch(add, args or (1, 2), dedup=dedup, **options)


def settle(job, outcome):
    return Job.objects.settle([(job, outcome)])[0].write_status.value


def expire_window(job):
    Job.objects.filter(pk=job.pk).update(dedup_until=DatabaseNow(-1))


# --- Running jobs hold their dedup id too


def test_running_job_keeps_dedup_id():
    """A second dispatch is skipped, and a second worker finds nothing to run."""
    first = dispatch().job
    (running,) = claim()
    assert dispatch().outcome == "skipped"
    assert claim() == []
    assert [job.pk for job in Job.objects.running()] == [first.pk] == [running.id]


# --- Every job state either holds or frees the dedup id

STATES = {
    "delayed": ({"scheduled": True}, "skipped"),
    "ready": ({}, "skipped"),
    "blocked": ({"blocked": True}, "skipped"),
    "running": ({"leased": True}, "skipped"),
    "cancel asked for": (
        {"leased": True, "cancel_requested_at": DatabaseNow()},
        "rerun",
    ),
    "waiting for retry": ({"scheduled": True, "attempts": 1, "claims": 1}, "skipped"),
    "lease run out": ({"expired": True}, "skipped"),
    "done": ({"succeeded": True}, "added"),
    "failed": ({"failed": True}, "added"),
    "cancelled": ({"cancelled": True}, "added"),
}


@pytest.mark.parametrize("state", STATES)
def test_dedup_outcome_for_each_job_state(state):
    """A dispatch is a duplicate if the holder is unfinished, and added if it has finished."""
    traits, expected = STATES[state]
    JobFactory(queue="default", dedup_id="k", dedup_hold="finished", **traits)
    assert dispatch().outcome == expected
    assert Job.objects.filter(dedup_id="k").count() == 1


# --- Replacing a running job


@pytest.mark.parametrize("rerun", [False, True])
def test_replace_during_run_creates_no_duplicates(rerun):
    """Five replaces cause one rerun afterwards, with or without rerun=True."""
    dispatch("a", "b")
    (running,) = claim()
    for number in range(5):
        requested = Dedup("k", replace=True, rerun=rerun)
        result = dispatch(number, number, dedup=requested)
        assert (result.job.pk, result.outcome) == (running.id, "rerun")
        assert claim() == []
    assert settle(running, Succeeded("3")) == "written"
    followers = claim()
    assert [job.args for job in followers] == ["[4,4]"]
    assert Job.objects.count() == 1


def test_replace_keeps_arguments_of_running_job():
    """The row keeps the arguments that are really in use, until the run ends."""
    dispatch("payload", "A")
    (running,) = claim()
    assert dispatch("payload", "B", dedup=Dedup("k", replace=True)).outcome == "rerun"
    during = row(running)
    assert during["args"] == ["payload", "A"]
    assert during["next_args"] == ["payload", "B"]
    settle(running, Failed(ERROR))
    assert row(running)["args"] == ["payload", "B"]


# --- Expiry of the dedup window


def test_old_job_still_runs_after_window_expires():
    """A second job is added alongside the first, and both run."""
    old = dispatch(dedup=Dedup("k", ttl=2), delay=10).job
    expire_window(old)
    before = row(old)
    new = dispatch(3, 4, dedup=Dedup("k", ttl=2))
    assert new.added
    assert row(old) == {**before, "dedup_id": None, "released_dedup_id": "k"}
    Job.objects.filter(pk=old.pk).update(run_at=DatabaseNow(-1))
    assert {job.id for job in claim()} == {old.pk, new.job.pk}


def test_replace_changes_only_arguments_and_passed_options():
    """replace=True doesn't change the priority, the queue or (without postpone) run_at."""
    first = dispatch(delay=10).job
    before = row(first)
    result = dispatch(3, 4, dedup=Dedup("k", replace=True), priority=50, delay=99)
    assert (result.job.pk, result.outcome) == (first.pk, "replaced")
    after = row(first)
    changed = {name for name in after if after[name] != before[name]}
    assert changed == {"args", "priority", "suppressed", "last_suppressed_at"}
    assert dispatch(dedup=Dedup("k", replace=True), queue="other").added


def test_replace_does_not_change_finished_jobs():
    """A finished job keeps its arguments, whether or not its window has expired."""
    dispatch(dedup=Dedup("k", ttl=600))
    (running,) = claim()
    settle(running, Succeeded("3"))
    requested = Dedup("k", replace=True)
    assert dispatch(3, 4, dedup=requested).outcome == "skipped"
    assert row(running)["args"] == [1, 2]
    Job.objects.filter(pk=running.id).update(dedup_until=DatabaseNow(-1))
    assert dispatch(3, 4, dedup=requested).added
    assert row(running)["args"] == [1, 2]


# --- An old job returns to pending after a newer job has taken its dedup id


@pytest.mark.parametrize("end", ["retry", "lease ends", "worker dies", "released"])
def test_old_job_is_requeued_after_newer_job_took_its_id(end):
    """The old job runs without its dedup id, and no other job is affected."""
    old = dispatch(dedup=Dedup("k", ttl=600), max_attempts=3).job
    (running,) = claim()
    expire_window(old)
    new = dispatch(dedup=Dedup("k", ttl=600)).job
    others = JobFactory.create_batch(3, queue="default")
    twin = row(new)
    if end == "retry":
        assert settle(running, RetryLater(timedelta(0), ERROR)) == "written"
    elif end == "lease ends":
        Job.objects.filter(pk=old.pk).update(processing_until=DatabaseNow(-1))
    else:
        death = "killed by SIGKILL" if end == "worker dies" else None
        assert Job.objects.release(running.token, death=death) == {old.pk}
    assert row(new) == twin
    taken = claim()
    assert {job.id for job in taken} == {old.pk, new.pk, *(job.pk for job in others)}
    after = row(old)
    assert (after["dedup_id"], after["released_dedup_id"]) == (None, "k")
    assert {settle(job, Succeeded("3")) for job in taken} == {"written"}
    assert Job.objects.get(dedup_id="k").pk == new.pk


# --- Bulk dispatch


@pytest.mark.django_db(transaction=True)
def test_dispatch_many_deduplicates():
    """Each spec gets a result, and is deduplicated against the table and the batch."""
    waiting = dispatch().job
    result = Job.objects.dispatch_many(
        add.using(dedup=key).spec(1, 2) for key in ["k", "k", "j"]
    )
    assert [item.outcome for item in result] == ["skipped", "skipped", "added"]
    assert [item.job.pk for item in result[:2]] == [waiting.pk] * 2
    assert row(waiting)["suppressed"] == 2
    result = Job.objects.dispatch_many(add.using(dedup="m").spec(n, 2) for n in (1, 2))
    assert [item.outcome for item in result] == ["added", "skipped"]
    assert result[0].job.pk == result[1].job.pk
    stored = row(result[0].job)
    assert (stored["args"], stored["suppressed"]) == ([1, 2], 1)
    assert Job.objects.count() == 3


# --- Edge cases of ttl


@pytest.mark.parametrize(
    "ttl", [0.001, timedelta(milliseconds=1), 2.5, timedelta(days=36_525), 86_400]
)
def test_valid_ttl_is_stored_exactly(ttl):
    """Windows from a millisecond to a century are stored without rounding."""
    stored = row(dispatch(dedup=Dedup("k", ttl=ttl)).job)
    length = ttl if isinstance(ttl, timedelta) else timedelta(seconds=ttl)
    assert stored["dedup_ttl"] == length
    assert stored["dedup_until"] - stored["created_at"] == length


def test_extend_keeps_original_ttl():
    """The first dispatch's ttl applies, whatever ttl the second one passes."""
    first = dispatch(dedup=Dedup("k", ttl=600)).job
    result = dispatch(dedup=Dedup("k", ttl=5, extend=True))
    stored = row(first)
    assert result.outcome == "extended"
    assert stored["dedup_ttl"] == timedelta(seconds=600)
    moved = stored["dedup_until"] - stored["last_suppressed_at"]
    assert moved == timedelta(seconds=600)


def test_extend_without_window_changes_nothing():
    """The outcome is "skipped" rather than "extended"."""
    first = dispatch().job
    assert dispatch(dedup=Dedup("k", ttl=600, extend=True)).outcome == "skipped"
    assert row(first)["dedup_until"] is None


def test_extend_during_run(django_capture_on_commit_callbacks):
    """The window is extended without affecting the run."""
    first = dispatch(dedup=Dedup("k", ttl=600)).job
    (running,) = claim()
    Job.objects.filter(pk=first.pk).update(dedup_until=DatabaseNow(60))
    before = row(first)
    with django_capture_on_commit_callbacks(execute=True):
        assert dispatch(dedup=Dedup("k", ttl=1, extend=True)).outcome == "extended"
    after = row(first)
    assert after["dedup_until"] > before["dedup_until"] + timedelta(seconds=500)
    changed = {name for name in after if after[name] != before[name]}
    assert changed == {"dedup_until", "suppressed", "last_suppressed_at"}
    assert settle(running, Succeeded("3")) == "written"
    # The window keeps the dedup id held after the run has ended.
    assert dispatch().outcome == "skipped"
