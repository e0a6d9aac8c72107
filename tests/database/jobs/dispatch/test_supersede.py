"""A job that is superseded while it runs may finish, but never returns to the queue."""

from datetime import timedelta

import pytest
from django.db import transaction

from django_leasequeue import Concurrency, Dedup
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Failed, Released, RetryLater, Snoozed, Succeeded
from tests.support.job_rows import claim, row
from tests.tasks import add

pytestmark = pytest.mark.django_db(transaction=True)

ERROR = {"exception_class": "builtins.ValueError", "message": "no"}
SOON = timedelta(seconds=1)
superseding_add = add.using(concurrency=Concurrency("doc", supersedes=True))


@pytest.fixture
def run():
    """Return a claimed job that has been superseded by a newer, delayed job."""
    superseding_add.using(dedup="k").dispatch(1, 1)
    [run] = claim()
    newer = superseding_add.using(delay=3600).dispatch(2, 2).job
    assert (row(run)["status"], row(run)["superseded_by"]) == ("running", newer.pk)
    assert Job.objects.cancel_requested([run.token]) == {}
    return run


def assert_superseded(run):
    job = Job.objects.get(pk=run.id)
    assert job.status == "cancelled"
    assert f"Superseded by job {job.superseded_by}." in map(str, job.timeline())


@pytest.mark.parametrize(
    "outcome",
    [RetryLater(SOON, ERROR), Snoozed(SOON), Released(), Released(why="worker_stops")],
)
def test_requeueing_outcome_cancels_superseded_job(run, outcome):
    [settled] = Job.objects.settle([(run, outcome)])
    assert settled.cancelled
    assert_superseded(run)


@pytest.mark.parametrize(
    ("outcome", "status"), [(Succeeded("2"), "succeeded"), (Failed(ERROR), "failed")]
)
def test_final_outcome_of_superseded_job_is_kept(run, outcome, status):
    Job.objects.settle([(run, outcome)])
    assert row(run)["status"] == status


@pytest.mark.parametrize("death", [None, "killed by SIGKILL"])
def test_release_cancels_superseded_job(run, death):
    Job.objects.release(run.token, death=death)
    assert_superseded(run)


def test_force_release_cancels_superseded_job(run):
    assert Job.objects.running().force_release().cancelled == {run.id}
    assert_superseded(run)


def test_recovery_cancels_superseded_job(run):
    Job.objects.running().update(processing_until=DatabaseNow(-1))
    assert claim() == []
    assert_superseded(run)


def test_manual_retry_clears_superseded_by(run):
    Job.objects.settle([(run, Snoozed(SOON))])
    Job.objects.get(pk=run.id).retry()
    [again] = claim()
    Job.objects.settle([(again, Snoozed(SOON))])
    assert row(run)["status"] == "pending"


def test_later_rerun_request_clears_superseded_by(run):
    add.using(dedup=Dedup("k", rerun=True)).dispatch(3, 3)
    assert row(run)["superseded_by"] is None


def test_earlier_rerun_request_is_superseded_too(run):
    add.using(dedup=Dedup("k", rerun=True, replace=True)).dispatch(3, 3)
    superseding_add.using(delay=3600).dispatch(4, 4)
    Job.objects.settle([(run, Succeeded("2"))])
    assert (row(run)["status"], row(run)["args"]) == ("succeeded", [1, 1])


def test_running_jobs_of_other_keys_are_not_marked():
    add.using(concurrency="other").dispatch(1, 1)
    [run] = claim()
    superseding_add.dispatch(2, 2)
    assert row(run)["superseded_by"] is None


def test_superseded_by_is_written_without_autocommit():
    superseding_add.dispatch(1, 1)
    [run] = claim()
    transaction.set_autocommit(False)
    try:
        newer = superseding_add.dispatch(2, 2).job
        transaction.commit()
        transaction.rollback()  # This discards pending on_commit() callbacks.
    finally:
        transaction.set_autocommit(True)
    assert row(run)["superseded_by"] == newer.pk
