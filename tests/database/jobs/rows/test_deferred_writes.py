"""Tests that operations on a running job apply in order, in or outside a transaction."""

import contextlib
from functools import partial
from unittest import mock

import pytest
from django.db import OperationalError, connection, transaction

from django_leasequeue import Concurrency, Dedup, db, dispatched_by
from django_leasequeue.jobs.rows import events
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.testing import run_jobs
from django_leasequeue.testing.clock import moving_clock
from tests.support.helpers import failing_statements
from tests.support.job_rows import claim, lock_timeout_error, row, temporary_task
from tests.tasks import add

pytestmark = pytest.mark.django_db(transaction=True)

RERUN = Dedup("k", rerun=True, replace=True)
with_and_without_transaction = pytest.mark.parametrize(
    "block", [contextlib.nullcontext, transaction.atomic], ids=["outside", "inside"]
)


def create_running_job(dedup="k", **options):
    """Return a running job and its claim."""
    job = add.using(dedup=dedup, **options).dispatch(1, 2).job
    [run] = claim()
    return job, run


def rerun():
    assert add.using(dedup=RERUN).dispatch(3, 4).outcome == "rerun"


def rerun_in_a_batch():
    [result] = Job.objects.dispatch_many([add.using(dedup=RERUN).spec(3, 4)])
    assert result.outcome == "rerun"


def supersede():
    return add.using(concurrency=Concurrency("c", supersedes=True)).dispatch(0, 0).job


def succeed_and_get_state(run):
    Job.objects.settle([(run, Succeeded("3"))])
    return row(run)["status"], row(run)["args"]


@with_and_without_transaction
@pytest.mark.parametrize("later", [rerun, rerun_in_a_batch])
def test_rerun_after_cancel_runs(block, later):
    job, run = create_running_job()
    with block():
        assert job.cancel()
        later()
    assert succeed_and_get_state(run) == ("pending", [3, 4])


@with_and_without_transaction
def test_cancel_after_rerun_withdraws_rerun(block):
    job, run = create_running_job()
    with block():
        job.cancel()
        rerun()
        job.cancel()
    assert succeed_and_get_state(run) == ("succeeded", [1, 2])


@with_and_without_transaction
def test_rerun_after_superseding_dispatch_runs(block):
    _, run = create_running_job(concurrency="c")
    with block():
        supersede()
        rerun()
    assert succeed_and_get_state(run) == ("pending", [3, 4])
    assert row(run)["superseded_by"] is None


@with_and_without_transaction
def test_force_release_after_cancel_cancels_job(block):
    job, _ = create_running_job()
    with block():
        job.cancel()
        result = Job.objects.all().force_release()
        assert (result.cancelled, result.released) == ({job.pk}, set())
        assert row(job)["status"] == "cancelled"


@with_and_without_transaction
def test_retry_after_cancel_and_release_stays_pending(block):
    job, _ = create_running_job()
    with block():
        job.cancel()
        Job.objects.all().force_release()
        job.retry()
    assert (row(job)["status"], row(job)["cancel_requested_at"]) == ("pending", None)


@with_and_without_transaction
def test_retry_after_superseding_dispatch_stays_pending(block):
    job = add.using(concurrency="c").dispatch(1, 2).job
    with block():
        supersede()
        job.retry()
    assert row(job)["status"] == "pending"


@with_and_without_transaction
@pytest.mark.parametrize(
    ("later", "outcome"), [(500, "skipped"), (700, "added")], ids=["within", "after"]
)
def test_extended_window_starts_at_call_not_commit(block, later, outcome):
    window = Dedup("k", ttl=600, extend=True)
    with moving_clock() as clock:
        create_running_job(window)
        with block():
            clock.move(400)
            assert add.using(dedup=window).dispatch(1, 2).outcome == "extended"
            clock.move(later)
            assert add.using(dedup="k").dispatch(1, 2).outcome == outcome


@with_and_without_transaction
def test_retry_does_not_take_id_of_extended_window(block):
    window = Dedup("k", ttl=600, extend=True)
    former = add.using(dedup="k").dispatch(1, 2).job
    former.cancel()
    with moving_clock() as clock:
        holder, _ = create_running_job(window)
        with block():
            clock.move(400)
            add.using(dedup=window).dispatch(1, 2)
            clock.move(500)
            assert Job.objects.finished().retry().conflicts == {former.pk: holder.pk}


@pytest.mark.parametrize("later", ["dispatch", "force_release", "change"])
def test_requeued_job_is_cancelled_before_later_operation(later):
    job, run = create_running_job()
    with transaction.atomic():
        job.cancel()
        Job.objects.release(run.token)  # its worker may do this at any time
        if later == "dispatch":
            assert add.using(dedup=Dedup("k", replace=True)).dispatch(3, 4).added
        elif later == "change":
            assert Job.objects.all().change(priority=5).not_waiting == {job.pk}
        else:
            Job.objects.all().force_release()
        assert row(job)["status"] == "cancelled"


def test_savepoint_rollback_defers_cancel_again():
    job, _ = create_running_job()
    with transaction.atomic():
        job.cancel()
        with transaction.atomic():
            rerun()
            transaction.set_rollback(True)
    assert row(job)["cancel_requested_at"] is not None
    assert not row(job)["rerun"]


def test_rolled_back_cancel_is_not_applied():
    job, _ = create_running_job()
    with transaction.atomic():
        with transaction.atomic():
            job.cancel()
            transaction.set_rollback(True)
        assert Job.objects.all().force_release().released == {job.pk}
    assert row(job)["status"] == "pending"


def test_user_on_commit_callback_does_not_overtake_cancel():
    job, run = create_running_job()
    with transaction.atomic():
        transaction.on_commit(rerun)
        job.cancel()
    assert succeed_and_get_state(run) == ("pending", [3, 4])


def test_failing_on_commit_callback_does_not_drop_cancel():
    job, _ = create_running_job()
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        transaction.on_commit(lambda: 1 / 0)
        job.cancel()
    assert row(job)["cancel_requested_at"] is not None


def test_deferred_event_records_original_actor():
    job, _ = create_running_job()
    with transaction.atomic(), dispatched_by("ann"):
        job.cancel()
    assert events.parse_events(row(job)["events"])[-1]["by"] == "ann"


@pytest.mark.django_db
def test_captured_on_commit_callbacks_write_in_order(
    django_capture_on_commit_callbacks,
):
    job, run = create_running_job()
    transaction.on_commit(pytest.fail)
    with django_capture_on_commit_callbacks(execute=True):
        job.cancel()
        rerun()
    assert succeed_and_get_state(run) == ("pending", [3, 4])


def test_failed_cancel_request_is_not_reported_as_requested(
    monkeypatch,
):
    monkeypatch.setattr("django_leasequeue.jobs.rows.batching.RETRY_SECONDS", 0.0)
    job, _ = create_running_job()
    with (
        failing_statements(OperationalError("lost"), match="COALESCE"),
        pytest.raises(OperationalError),
    ):
        job.cancel()
    if connection.features.has_select_for_update:
        with failing_statements(lock_timeout_error, match="COALESCE", times=99):
            result = Job.objects.all().cancel()
        assert (result.requested, result.busy) == (set(), {job.pk})


def test_on_commit_errors_are_logged_and_other_callbacks_run(caplog):
    job, _ = create_running_job()
    called = []
    with (
        failing_statements(OperationalError("lost"), match="COALESCE"),
        transaction.atomic(),
    ):
        job.cancel()
        db.on_commit(partial(divmod, 1, 0), using="default")
        transaction.on_commit(partial(called.append, "mail"))
    assert called == ["mail"]
    assert "_request_cancel" in caplog.text
    assert "divmod" in caplog.text


@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize("call", ["cancel", "supersede"])
def test_task_withdraws_rerun_of_own_job(atomic, call):
    def work():
        task.using(dedup=Dedup("k", rerun=True)).dispatch()
        if call == "cancel":
            Job.objects.running().cancel()
        else:
            supersede().cancel()

    options = {"atomic": atomic, "timeout": 60, "dedup": "k", "concurrency": "c"}
    with temporary_task(work, name="tests.work", **options) as task:
        job = task.dispatch().job
        run_jobs()
    assert (row(job)["status"], row(job)["round"]) == ("succeeded", 1)


def test_run_jobs_does_not_run_earlier_on_commit_callbacks():
    def work():
        supersede()

    with temporary_task(work, name="tests.work") as task, transaction.atomic():
        transaction.on_commit(called := mock.Mock())
        task.dispatch()
        run_jobs()
        assert called.call_count == 0
    assert called.call_count == 1
