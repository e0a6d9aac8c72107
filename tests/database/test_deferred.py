"""Calls on a running job take effect in order, inside a transaction as outside."""

import contextlib
from functools import partial
from unittest import mock

import pytest
from django.db import OperationalError, connection, transaction

from django_leasequeue import Concurrency, Dedup, db, dispatched_by
from django_leasequeue.jobs import events
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.testing import run_jobs
from django_leasequeue.testing.clock import moving_clock
from tests.support.helpers import failing
from tests.support.job_rows import claim, lock_wait, row, temporary_task
from tests.tasks import add

pytestmark = pytest.mark.django_db(transaction=True)

RERUN = Dedup("k", rerun=True, replace=True)
inside_or_not = pytest.mark.parametrize(
    "block", [contextlib.nullcontext, transaction.atomic], ids=["outside", "inside"]
)


def running(dedup="k", **options):
    """Return a running job and its claim."""
    job = add.using(dedup=dedup, **options).dispatch(1, 2).job
    [run] = claim()
    return job, run


def rerun():
    assert add.using(dedup=RERUN).dispatch(3, 4).outcome == "rerun"


def rerun_in_a_batch():
    [done] = Job.objects.dispatch_many([add.using(dedup=RERUN).spec(3, 4)])
    assert done.outcome == "rerun"


def supersede():
    return add.using(concurrency=Concurrency("c", supersedes=True)).dispatch(0, 0).job


def after_success(run):
    Job.objects.settle([(run, Succeeded("3"))])
    return row(run)["status"], row(run)["args"]


@inside_or_not
@pytest.mark.parametrize("later", [rerun, rerun_in_a_batch])
def test_a_rerun_after_a_cancel_runs(block, later):
    job, run = running()
    with block():
        assert job.cancel()
        later()
    assert after_success(run) == ("pending", [3, 4])


@inside_or_not
def test_a_cancel_after_a_rerun_withdraws_it(block):
    job, run = running()
    with block():
        job.cancel()
        rerun()
        job.cancel()
    assert after_success(run) == ("succeeded", [1, 2])


@inside_or_not
def test_a_rerun_after_a_superseding_dispatch_runs(block):
    _, run = running(concurrency="c")
    with block():
        supersede()
        rerun()
    assert after_success(run) == ("pending", [3, 4])
    assert row(run)["superseded_by"] is None


@inside_or_not
def test_a_release_after_a_cancel_ends_the_job(block):
    job, _ = running()
    with block():
        job.cancel()
        done = Job.objects.all().force_release()
        assert (done.cancelled, done.released) == ({job.pk}, set())
        assert row(job)["status"] == "cancelled"


@inside_or_not
def test_a_retry_after_a_cancel_and_a_release_stays_pending(block):
    job, _ = running()
    with block():
        job.cancel()
        Job.objects.all().force_release()
        job.retry()
    assert (row(job)["status"], row(job)["round"]) == ("pending", 2)


@inside_or_not
def test_a_retry_after_a_superseding_dispatch_stays_pending(block):
    job = add.using(concurrency="c").dispatch(1, 2).job
    with block():
        supersede()
        job.retry()
    assert row(job)["status"] == "pending"


@inside_or_not
@pytest.mark.parametrize(
    ("later", "outcome"), [(500, "skipped"), (700, "added")], ids=["within", "after"]
)
def test_an_extended_window_counts_from_the_call(block, later, outcome):
    window = Dedup("k", ttl=600, extend=True)
    with moving_clock() as clock:
        running(window)
        with block():
            clock.move(400)
            assert add.using(dedup=window).dispatch(1, 2).outcome == "extended"
            clock.move(later)
            assert add.using(dedup="k").dispatch(1, 2).outcome == outcome


@inside_or_not
def test_a_retry_does_not_take_the_id_of_an_extended_window(block):
    window = Dedup("k", ttl=600, extend=True)
    former = add.using(dedup="k").dispatch(1, 2).job
    former.cancel()
    with moving_clock() as clock:
        holder, _ = running(window)
        with block():
            clock.move(400)
            add.using(dedup=window).dispatch(1, 2)
            clock.move(500)
            assert Job.objects.finished().retry().conflicts == {former.pk: holder.pk}


@pytest.mark.parametrize("later", ["dispatch", "force_release", "change"])
def test_a_job_that_is_pending_again_is_cancelled_before_a_later_call(later):
    job, run = running()
    with transaction.atomic():
        job.cancel()
        Job.objects.release(run.token)  # as its worker may do at any time
        if later == "dispatch":
            assert add.using(dedup=Dedup("k", replace=True)).dispatch(3, 4).added
        elif later == "change":
            assert Job.objects.all().change(priority=5).not_waiting == {job.pk}
        else:
            Job.objects.all().force_release()
        assert row(job)["status"] == "cancelled"


def test_a_rollback_to_a_savepoint_defers_the_cancel_again():
    job, _ = running()
    with transaction.atomic():
        job.cancel()
        with transaction.atomic():
            rerun()
            transaction.set_rollback(True)
    assert row(job)["cancel_requested_at"] is not None
    assert not row(job)["rerun"]


def test_a_cancel_that_was_rolled_back_is_not_applied():
    job, _ = running()
    with transaction.atomic():
        with transaction.atomic():
            job.cancel()
            transaction.set_rollback(True)
        assert Job.objects.all().force_release().released == {job.pk}
    assert row(job)["status"] == "pending"


def test_a_callback_of_the_project_does_not_overtake_the_cancel():
    job, run = running()
    with transaction.atomic():
        transaction.on_commit(rerun)
        job.cancel()
    assert after_success(run) == ("pending", [3, 4])


def test_a_callback_of_the_project_that_raises_does_not_drop_the_cancel():
    job, _ = running()
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        transaction.on_commit(lambda: 1 / 0)
        job.cancel()
    assert row(job)["cancel_requested_at"] is not None


def test_the_event_names_the_origin_of_the_call():
    job, _ = running()
    with transaction.atomic(), dispatched_by("ann"):
        job.cancel()
    assert events.read(row(job)["events"])[-1]["by"] == "ann"


@pytest.mark.django_db
def test_a_test_case_captures_the_writes_in_order(django_capture_on_commit_callbacks):
    job, run = running()
    transaction.on_commit(pytest.fail)
    with django_capture_on_commit_callbacks(execute=True):
        job.cancel()
        rerun()
    assert after_success(run) == ("pending", [3, 4])


def test_a_request_that_fails_outside_a_transaction_is_not_reported_as_made(
    monkeypatch,
):
    monkeypatch.setattr("django_leasequeue.jobs.cancel.RERUN_FOR", 0.0)
    job, _ = running()
    with (
        failing(OperationalError("lost"), match="COALESCE"),
        pytest.raises(OperationalError),
    ):
        job.cancel()
    if connection.features.has_select_for_update:
        with failing(lock_wait, match="COALESCE", times=99):
            done = Job.objects.all().cancel()
        assert (done.requested, done.busy) == (set(), {job.pk})


def test_errors_after_the_commit_are_logged_and_spare_other_callbacks(caplog):
    """Django 5.2 needs each robust callback's `__qualname__` for this."""
    job, _ = running()
    called = []
    with failing(OperationalError("lost"), match="COALESCE"), transaction.atomic():
        job.cancel()
        db.on_commit(partial(divmod, 1, 0), using="default")
        transaction.on_commit(partial(called.append, "mail"))
    assert called == ["mail"]
    assert "_request" in caplog.text
    assert "divmod" in caplog.text


@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize("call", ["cancel", "supersede"])
def test_a_task_withdraws_the_rerun_of_its_own_job(atomic, call):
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


def test_run_jobs_leaves_the_earlier_callbacks_of_the_test_alone():
    def work():
        supersede()

    with temporary_task(work, name="tests.work") as task, transaction.atomic():
        transaction.on_commit(called := mock.Mock())
        task.dispatch()
        run_jobs()
        assert called.call_count == 0
    assert called.call_count == 1
