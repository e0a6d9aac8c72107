"""Tests that rerun=True during a run causes exactly one more run, however the first ends."""

from datetime import timedelta
from uuid import uuid4

import pytest
from django.db import connection, transaction

from django_leasequeue import Dedup
from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.dispatch import duplicates
from django_leasequeue.models import Job, Step
from django_leasequeue.outcomes import (
    Cancelled,
    Failed,
    Released,
    RetryLater,
    Snoozed,
    Succeeded,
)
from tests.support.callers import caller
from tests.support.helpers import DEADLINE, paused
from tests.support.job_rows import claim, isolation, row
from tests.tasks import add

ERROR = {"exception_class": "builtins.ValueError", "message": "as asked"}


def dispatch(*args, **flags):
    return Job.objects.dispatch(add, args or (1, 2), dedup=Dedup("k", **flags))


def settle(job, outcome):
    return Job.objects.settle([(job, outcome)])[0].write_status.value


def expire_lease(job):
    Job.objects.filter(pk=job.id).update(processing_until=DatabaseNow(-1))


@pytest.fixture
def running():
    """Return a claimed job with the dedup id "k" and max_attempts=2."""
    Job.objects.dispatch(add, [1, 2], dedup="k", max_attempts=2)
    (job,) = claim()
    return job


# --- Ways in which a run can end


def end_with_success(job):
    assert settle(job, Succeeded("3")) == "written"


def end_with_failure(job):
    assert settle(job, Failed(ERROR)) == "written"


def end_with_retry(job):
    assert settle(job, RetryLater(timedelta(hours=1), ERROR)) == "written"


def end_with_snooze(job):
    assert settle(job, Snoozed(timedelta(hours=1))) == "written"


def end_with_released_outcome(job):
    assert settle(job, Released()) == "written"


def end_with_worker_shutdown(job):
    assert Job.objects.release(job.token) == {job.id}


def end_with_worker_death(job):
    assert Job.objects.release(job.token, death="killed by SIGKILL") == {job.id}


def end_with_expired_lease(job):
    """Expire the job's lease. The test's next claim recovers the job."""
    expire_lease(job)


RUN_ENDINGS = [
    end_with_success,
    end_with_failure,
    end_with_retry,
    end_with_snooze,
    end_with_released_outcome,
    end_with_worker_shutdown,
    end_with_worker_death,
    end_with_expired_lease,
]
for_each_run_ending = pytest.mark.parametrize(
    "end", RUN_ENDINGS, ids=lambda end: end.__name__
)


@for_each_run_ending
def test_ten_dispatches_during_run_cause_one_rerun(running, end):
    """The rerun is due immediately, as a new round with reset counters, and runs once."""
    outcomes = [dispatch(rerun=True).outcome for _ in range(10)]
    assert set(outcomes) == {"rerun"}
    end(running)
    (again,) = claim()
    assert again.id == running.id
    assert (again.round, again.attempts, again.recoveries) == (2, 0, 0)
    assert not row(again)["rerun"]
    end_with_success(again)
    assert claim() == []
    after = row(again)
    assert (after["status"], after["claims"], after["round"]) == ("succeeded", 2, 2)
    assert (after["dedup_id"], after["suppressed"]) == ("k", 10)
    assert Job.objects.count() == 1


@for_each_run_ending
@pytest.mark.parametrize("replace_last", [True, False])
def test_rerun_uses_newest_arguments(running, end, replace_last):
    """The last dispatch with replace=True wins. The current run keeps its arguments."""
    dispatch(3, 4, rerun=True, replace=True)
    dispatch(5, 6, rerun=True, replace=True)
    if not replace_last:
        dispatch(7, 8, rerun=True)
    during = row(running)
    assert (during["args"], during["next_args"]) == ([1, 2], [5, 6])
    end(running)
    (again,) = claim()
    assert again.args == "[5,6]"
    after = row(again)
    assert (after["args"], after["kwargs"]) == ([5, 6], {})
    assert after["next_args"] is after["next_kwargs"] is None


def test_rerun_replaces_keyword_arguments(running):
    """Positional and keyword arguments are replaced together, leaving no old values."""
    Job.objects.dispatch(
        add, kwargs={"a": 5, "b": 6}, dedup=Dedup("k", rerun=True, replace=True)
    )
    end_with_success(running)
    (again,) = claim()
    assert (again.args, again.kwargs) == ("[]", '{"a":5,"b":6}')


def test_rerun_without_replace_keeps_arguments(running):
    dispatch(3, 4, rerun=True)
    end_with_success(running)
    (again,) = claim()
    assert again.args == "[1,2]"


@pytest.mark.parametrize(
    "end", [end_with_failure, end_with_retry], ids=["fails", "retries"]
)
def test_rerun_keeps_errors_of_previous_round(running, end):
    """A new round resets the job's counters, but keeps its error history."""
    dispatch(rerun=True)
    end(running)
    after = row(running)
    assert [error["message"] for error in after["errors"]] == ["as asked"]
    assert (after["status"], after["attempts"]) == ("pending", 0)
    assert after["finished_at"] is after["result"] is None


def test_rerun_clears_result_of_previous_round(running):
    dispatch(rerun=True)
    end_with_success(running)
    assert row(running)["result"] is None


def test_rerun_requested_after_lease_expiry_runs_once(running):
    """If the lease has already expired, the recovery itself is the rerun."""
    expire_lease(running)
    assert dispatch(3, 4, rerun=True, replace=True).outcome == "rerun"
    (again,) = claim()
    assert (again.args, again.round, again.recoveries) == ("[3,4]", 2, 0)
    end_with_success(again)
    assert claim() == []
    # The worker that lost the lease can no longer store an outcome.
    assert settle(running, Succeeded("3")) == "lost"


def test_crash_during_rerun_is_ordinary_recovery(running):
    """The rerun flag was cleared when the first run ended, so no new round starts."""
    dispatch(rerun=True)
    end_with_success(running)
    (again,) = claim()
    expire_lease(again)
    (recovered,) = claim()
    assert (recovered.round, recovered.recoveries) == (2, 1)
    end_with_success(recovered)
    assert claim() == []


def test_rerun_can_be_requested_during_rerun(running):
    dispatch(rerun=True)
    end_with_success(running)
    (again,) = claim()
    assert dispatch(rerun=True).outcome == "rerun"
    end_with_success(again)
    (third,) = claim()
    assert third.round == 3


@pytest.mark.parametrize("asked", ["before", "after"])
def test_cancel_and_rerun(running, asked, django_capture_on_commit_callbacks):
    """A cancel clears an earlier rerun request, but a later rerun request is honored."""

    def cancel():
        with django_capture_on_commit_callbacks(execute=True):
            Job.objects.filter(pk=running.id).cancel()

    if asked == "before":
        dispatch(3, 4, rerun=True, replace=True)
        cancel()
    else:
        cancel()
        dispatch(3, 4, rerun=True, replace=True)
    settle(running, Cancelled())
    after = row(running)
    if asked == "before":
        assert (after["status"], after["args"]) == ("cancelled", [1, 2])
        assert (after["rerun"], after["next_args"]) == (False, None)
        assert claim() == []
    else:
        (again,) = claim()
        assert again.args == "[3,4]"
        assert row(again)["cancel_requested_at"] is None


def test_pending_holder_needs_no_rerun():
    """The upcoming run of a pending job already covers the new dispatch."""
    Job.objects.dispatch(add, [1, 2], dedup="k")
    assert dispatch(rerun=True).outcome == "skipped"
    (job,) = claim()
    end_with_success(job)
    assert claim() == []


def test_no_rerun_for_job_that_no_longer_holds_id(running):
    """If the window expires during the run, a second job is added instead."""
    Job.objects.update(dedup_hold="", dedup_until=DatabaseNow(-1))
    result = dispatch(3, 4, rerun=True)
    assert result.added
    assert not row(running)["rerun"]
    assert {job.id for job in claim()} == {result.job.id}


def test_repeated_settle_does_not_end_rerun(running):
    """A settle that started the new round is recognized as written when it's resent."""
    dispatch(rerun=True)
    end_with_success(running)
    assert settle(running, Succeeded("3")) == "written"
    (again,) = claim(token=uuid4())
    assert settle(running, Succeeded("3")) == "written"
    assert row(again)["status"] == "running"


# --- Jobs that are under way


def record_step(job):
    Step.objects.create(
        job_id=job.id,
        round=job.round,
        name="read",
        attempt=1,
        seconds=0,
        recorded_at=job.claimed_at,
    )


def claim_now():
    Job.objects.all().run_now()
    (job,) = claim()
    return job


def end_with_forced_release(job):
    assert Job.objects.all().force_release().released == {job.id}


def end_with_release_by_loop(job):
    assert settle(job, Released(why="timeout_near", between_items=True)) == "written"


for_each_pause = pytest.mark.parametrize(
    "pause", [*RUN_ENDINGS[2:], end_with_forced_release, end_with_release_by_loop]
)


@for_each_pause
def test_rerun_waits_for_end_of_job_with_steps(running, pause):
    record_step(running)
    dispatch(3, 4, rerun=True, replace=True)
    pause(running)
    continued = claim_now()
    assert (continued.round, continued.args) == (1, "[1,2]")
    end_with_failure(continued)
    (again,) = claim()
    assert (again.round, again.args, row(again)["rerun"]) == (2, "[3,4]", False)


@for_each_pause
def test_paused_job_with_steps_accepts_rerun(running, pause):
    record_step(running)
    pause(running)
    due_at = row(running)["run_at"]
    with transaction.atomic():
        assert dispatch(rerun=True).outcome == "rerun"
    assert row(running)["run_at"] == due_at
    for round in (1, 2):
        job = claim_now()
        assert job.round == round
        end_with_success(job)
    assert row(running)["status"] == "succeeded"


def test_steps_of_earlier_round_need_no_rerun(running):
    record_step(running)
    dispatch(rerun=True)
    end_with_success(running)
    assert dispatch(rerun=True).outcome == "skipped"


@for_each_pause
def test_rerun_after_cancel_request_discards_steps(running, pause):
    record_step(running)
    Job.objects.all().cancel()
    dispatch(rerun=True)
    pause(running)
    assert [job.round for job in claim()] == [2]


@pytest.mark.parametrize(
    "restart",
    [
        lambda: dispatch(5, 6, replace=True),
        lambda: dispatch(5, 6, replace=True, rerun=True),
        lambda: Job.objects.all().change(args=[5, 6], keep_steps=False),
    ],
)
def test_new_arguments_override_waiting_rerun(running, restart):
    record_step(running)
    dispatch(3, 4, rerun=True, replace=True)
    end_with_retry(running)
    restart()
    job = claim_now()
    assert (job.round, job.args, row(job)["next_args"]) == (2, "[5,6]", None)
    end_with_success(job)
    assert claim() == []


def test_debouncing_does_not_restart_interrupted_job(running):
    record_step(running)
    end_with_release_by_loop(running)
    assert dispatch(3, 4, rerun=True, replace=True, postpone=True).outcome == "rerun"
    after = row(running)
    assert (after["round"], after["args"], after["next_args"]) == (1, [1, 2], [3, 4])


def test_cancel_withdraws_waiting_rerun(running):
    record_step(running)
    end_with_snooze(running)
    assert dispatch(rerun=True).outcome == "rerun"
    Job.objects.all().cancel()
    assert (row(running)["status"], row(running)["rerun"]) == ("cancelled", False)


@pytest.mark.django_db(transaction=True)
def test_rerun_survives_removal_of_job_during_dispatch(running):
    record_step(running)
    end_with_release_by_loop(running)
    with caller() as view, paused(duplicates, "must_lock_existing_job") as found:
        result = view.start(lambda: dispatch(rerun=True))
        found.wait()
        end_with_success(claim_now())
        Job.objects.all().remove()
        found.resume()
        assert result.result(DEADLINE).added


@pytest.mark.server
@pytest.mark.skipif(connection.vendor != "mysql", reason="Requires InnoDB")
@pytest.mark.parametrize("option", ["rerun", "replace"])
@pytest.mark.django_db(transaction=True)
def test_duplicate_sees_steps_newer_than_its_snapshot(running, option):
    with (
        caller() as worker,
        isolation("repeatable read", read_past_snapshot=True),
        transaction.atomic(),
    ):
        assert not Step.objects.exists()
        worker.do(lambda: record_step(running))
        worker.do(lambda: end_with_snooze(running))
        dispatch(**{option: True})
    after = row(running)
    assert (after["rerun"], after["round"]) == (
        (True, 1) if option == "rerun" else (False, 2)
    )
