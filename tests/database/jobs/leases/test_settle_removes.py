"""Tests for a retention of 0: settle() deletes the finished job, but only while the
lease is held.
"""

import contextlib
import uuid

import pytest
from django.db import OperationalError, connection

from django_leasequeue import db
from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.leases.settle import SettleResult, SettleStatus
from django_leasequeue.models import Job
from django_leasequeue.outcomes import (
    Cancelled,
    Failed,
    Released,
    RetryLater,
    Snoozed,
    Succeeded,
)
from tests import tasks
from tests.support.factories import JobFactory
from tests.support.job_rows import (
    claim,
    connection_lost_error,
    row,
    table,
    temporary_task,
)
from tests.support.token_guard import require_lease_token

ERROR = {"exception_class": "builtins.ValueError", "message": "as asked"}
WRITTEN = SettleResult(SettleStatus.WRITTEN)
CANCELLED = SettleResult(SettleStatus.WRITTEN, cancelled=True)


@pytest.fixture(autouse=True)
def keep_nothing(settings):
    settings.LEASEQUEUE = {"RETENTION": 0}


def create_and_claim(**fields):
    job = JobFactory(**{"task": tasks.add.name, **fields})
    return next(claimed_job for claimed_job in claim() if claimed_job.id == job.pk)


def settle(*pairs):
    return Job.objects.settle(list(pairs))


@pytest.mark.parametrize(
    ("outcome", "verdict"),
    [(Succeeded("3"), WRITTEN), (Failed(ERROR), WRITTEN), (Cancelled(), CANCELLED)],
    ids=str,
)
def test_finished_job_is_deleted(outcome, verdict):
    job = create_and_claim()
    with require_lease_token():
        assert settle((job, outcome)) == [verdict]
    assert row(job) is None


@pytest.mark.parametrize(
    "outcome", [RetryLater(60, ERROR), Snoozed(60), Released()], ids=str
)
def test_unfinished_job_is_kept(outcome):
    job = create_and_claim()
    assert settle((job, outcome)) == [WRITTEN]
    assert row(job)["status"] == "pending"


def test_job_with_requested_rerun_is_kept():
    job = create_and_claim()
    Job.objects.filter(pk=job.id).update(rerun=True)
    assert settle((job, Succeeded("3"))) == [WRITTEN]
    assert row(job)["status"] == "pending"


def test_cancel_request_turns_retry_into_deletion():
    job = create_and_claim()
    Job.objects.filter(pk=job.id).update(cancel_requested_at=DatabaseNow())
    assert settle((job, RetryLater(60, ERROR))) == [CANCELLED]
    assert row(job) is None


def test_worker_that_lost_its_lease_deletes_nothing():
    late, stolen = create_and_claim(), create_and_claim()
    Job.objects.filter(pk=late.id).update(processing_until=DatabaseNow(10))
    Job.objects.filter(pk=stolen.id).update(processing_token=uuid.uuid4())
    before = table()
    verdicts = settle((late, Succeeded("3")), (stolen, Succeeded("3")))
    assert [settled.write_status for settled in verdicts] == [SettleStatus.LOST] * 2
    assert table() == before


def test_each_job_in_a_batch_uses_its_own_retention(settings):
    """The task's retention overrides the queue's, which overrides the project's."""
    settings.LEASEQUEUE = {
        "RETENTION": {"failed": 0},
        "QUEUES": {"brief": {"RETENTION": 0}},
    }

    def mine():
        """Do nothing."""

    with temporary_task(mine, name="tests.mine", retention=None):
        jobs = {
            (task, queue): create_and_claim(task=task, queue=queue)
            for task in ("tests.mine", "tests.tasks.add")
            for queue in ("brief", "other")
        }
        last = create_and_claim()
        verdicts = settle(
            *((job, Succeeded("3")) for job in jobs.values()), (last, Failed(ERROR))
        )
    assert verdicts == [WRITTEN] * 5
    gone = {lane for lane, job in jobs.items() if row(job) is None}
    assert gone == {("tests.tasks.add", "brief")}
    assert row(last) is None
    assert all(values["status"] == "succeeded" for values in table().values())


def test_unknown_task_is_kept_as_its_retention_is_unknown():
    job = create_and_claim(task="shop.tasks.elsewhere")
    assert settle((job, Succeeded("3"))) == [WRITTEN]
    assert row(job)["status"] == "succeeded"


# --- Dedup ids


def test_job_is_kept_during_its_dedup_window():
    job = create_and_claim(dedup_id="a", dedup_until=DatabaseNow(600))
    assert settle((job, Succeeded("3"))) == [WRITTEN]
    assert row(job)["status"] == "succeeded"


@pytest.mark.parametrize(
    "rules",
    [{"dedup_hold": "finished"}, {"dedup_hold": "removed"}, {"dedup_until": -1}],
    ids=str,
)
def test_job_with_dedup_id_but_no_active_window_is_deleted(rules):
    """On InnoDB the DELETE could wait for other transactions, so prune() deletes the job."""
    if "dedup_until" in rules:
        rules = {"dedup_until": DatabaseNow(-1)}
    job = create_and_claim(dedup_id="a", **rules)
    assert settle((job, Succeeded("3"))) == [WRITTEN]
    remaining_row = row(job)
    assert (remaining_row is None) is (connection.vendor != "mysql")
    assert remaining_row is None or remaining_row["status"] == "succeeded"
    Job.objects.prune()
    assert table() == {}


def test_job_with_released_dedup_id_is_deleted():
    job = create_and_claim(released_dedup_id="a", dedup_until=DatabaseNow(600))
    settle((job, Succeeded("3")))
    assert row(job) is None


# --- Lost responses


@contextlib.contextmanager
def losing_the_commit_response(monkeypatch):
    """Simulate a connection that breaks after settle() commits but before it gets the response."""
    real = db.write_transaction

    @contextlib.contextmanager
    def lost(rows):
        with real(rows):
            yield
        raise connection_lost_error()

    with monkeypatch.context() as patch:
        patch.setattr(db, "write_transaction", lost)
        with pytest.raises(OperationalError):
            yield


def test_repeated_settle_after_lost_response(monkeypatch):
    """A retry recognizes its own deletion while the lease lasts, but not a deletion by others."""
    job = create_and_claim()
    with losing_the_commit_response(monkeypatch):
        settle((job, Succeeded("3")))
    assert row(job) is None
    assert settle((job, Succeeded("3"))) == [WRITTEN]
    cancelled_job = create_and_claim()
    Job.objects.filter(pk=cancelled_job.id).update(cancel_requested_at=DatabaseNow())
    retry = cancelled_job, RetryLater(60, ERROR)
    with losing_the_commit_response(monkeypatch):
        settle(retry)
    assert settle(retry) == [CANCELLED]
    manually_deleted = create_and_claim()
    Job.objects.filter(pk=manually_deleted.id).delete()
    [settled] = settle((manually_deleted, Succeeded("3")))
    assert settled.write_status is SettleStatus.LOST
    job.renewed_at -= 280
    [settled] = settle((job, Succeeded("3")))
    assert settled.write_status is SettleStatus.LOST
