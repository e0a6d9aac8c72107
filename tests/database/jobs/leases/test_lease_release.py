"""Tests for releasing jobs by token, after a worker stops or dies."""

import datetime as dt
import uuid

import pytest
from django.db import DatabaseError, connection

from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.leases import lease
from django_leasequeue.models import Job
from django_leasequeue.states import Status
from tests.support.factories import JobFactory
from tests.support.helpers import failing_statements
from tests.support.job_rows import (
    capture_statements,
    claim,
    crash_after_statements,
    deadlock_error,
    fake_retry_clock,
    locked,
    row,
    table,
)

pytestmark = pytest.mark.server

CAUSE_OF_DEATH = "killed by SIGKILL"


def create_claimed_jobs(count=1, **options):
    """Create jobs and claim them all with one token."""
    JobFactory.create_batch(count, **options)
    return claim()


def test_release_on_stop_counts_nothing():
    """The job is pending and due again, with no attempt, recovery or error recorded."""
    [job] = create_claimed_jobs(recoveries=1, attempts=1)
    before = row(job)
    assert Job.objects.release(job.token) == {job.id}
    after = row(job)
    assert after["status"] == Status.PENDING
    changes = {name for name in after if after[name] != before[name]}
    assert changes == {"status", "processing_token", "processing_until", "started_at"}
    [again] = claim()
    assert (again.id, again.claims, again.recoveries) == (job.id, 2, 1)


def test_worker_death_is_recorded():
    """A death adds a recovery and an error with the cause and the worker, but no attempt."""
    [job] = create_claimed_jobs(
        attempts=1, recoveries=1, errors=[{"message": "before"}]
    )
    assert Job.objects.release(job.token, death=CAUSE_OF_DEATH) == {job.id}
    after = row(job)
    assert after["status"] == Status.PENDING
    assert (after["recoveries"], after["attempts"]) == (2, 1)
    before, death = after["errors"]
    assert before == {"message": "before"}
    assert CAUSE_OF_DEATH in death["message"]
    assert (death["worker"], death["attempt"]) == (job.worker, 2)
    assert dt.datetime.fromisoformat(death["at"]) >= job.claimed_at


def test_release_covers_all_jobs_of_token():
    """Jobs held by other tokens are unchanged."""
    jobs = create_claimed_jobs(3)
    other = JobFactory(leased=True)
    before = row(other)
    assert Job.objects.release(jobs[0].token) == {job.id for job in jobs}
    assert Job.objects.filter(status=Status.PENDING).count() == 3
    assert row(other) == before


def test_release_only_given_ids():
    """With `ids`, only those jobs are released, and only if the token holds them."""
    first, second, third = create_claimed_jobs(3)
    other_job = JobFactory(leased=True)
    before = {job: row(job) for job in (second.id, other_job.pk)}
    released = Job.objects.release(first.token, ids=[first.id, third.id, other_job.pk])
    assert released == {first.id, third.id}
    assert {job: row(job) for job in before} == before


def test_empty_ids_releases_nothing():
    [job] = create_claimed_jobs()
    assert Job.objects.release(job.token, ids=[]) == set()
    assert row(job)["status"] == Status.RUNNING


def test_release_is_idempotent():
    [job] = create_claimed_jobs()
    Job.objects.release(job.token, death=CAUSE_OF_DEATH)
    before = row(job)
    assert Job.objects.release(job.token, death=CAUSE_OF_DEATH) == set()
    assert row(job) == before


@pytest.mark.parametrize("left", [-5, 29])
@pytest.mark.parametrize("death", [None, CAUSE_OF_DEATH])
def test_expired_or_expiring_lease_is_not_released(left, death):
    """Such a job is left for the next claim to recover, which may already be in progress."""
    [job] = create_claimed_jobs()
    Job.objects.filter(pk=job.id).update(processing_until=DatabaseNow(left))
    before = row(job)
    assert Job.objects.release(job.token, death=death) == set()
    assert row(job) == before


@pytest.mark.parametrize("death", [None, CAUSE_OF_DEATH])
def test_release_starts_requested_rerun(death):
    """The interrupted run is followed by the rerun that a dispatch requested."""
    [job] = create_claimed_jobs(attempts=1, recoveries=1)
    Job.objects.filter(pk=job.id).update(
        rerun=True, next_args=[8, 9], next_kwargs={"c": 1}
    )
    Job.objects.release(job.token, death=death)
    after = row(job)
    assert after["status"] == Status.PENDING
    assert (after["args"], after["kwargs"]) == ([8, 9], {"c": 1})
    assert (after["next_args"], after["next_kwargs"], after["rerun"]) == (
        None,
        None,
        False,
    )
    assert (after["round"], after["attempts"], after["recoveries"]) == (2, 0, 0)
    assert len(after["errors"]) == (1 if death else 0)


@pytest.mark.parametrize("death", [None, CAUSE_OF_DEATH])
def test_release_cancels_job_with_cancel_request(death):
    """The job is cancelled. A death is recorded in errors, but not counted as a recovery."""
    [job] = create_claimed_jobs()
    Job.objects.filter(pk=job.id).update(cancel_requested_at=DatabaseNow())
    assert Job.objects.release(job.token, death=death) == {job.id}
    after = row(job)
    assert after["status"] == Status.CANCELLED
    assert after["finished_at"] is not None
    assert (after["processing_token"], after["recoveries"]) == (None, 0)
    assert len(after["errors"]) == (1 if death else 0)


def test_errors_are_capped(settings):
    """Only the newest MAX_ERRORS entries are kept."""
    settings.LEASEQUEUE = {"MAX_ERRORS": 2}
    [job] = create_claimed_jobs(errors=[{"message": "1"}, {"message": "2"}])
    Job.objects.release(job.token, death=CAUSE_OF_DEATH)
    assert [CAUSE_OF_DEATH in error["message"] for error in row(job)["errors"]] == [
        False,
        True,
    ]


def test_deleted_job_is_not_released():
    """Releasing a deleted job doesn't recreate its row."""
    [job] = create_claimed_jobs()
    Job.objects.all().delete()
    assert Job.objects.release(job.token, death=CAUSE_OF_DEATH) == set()
    assert table() == {}


def test_unknown_token():
    """Releasing a token that holds no jobs isn't an error."""
    create_claimed_jobs()
    before = table()
    assert Job.objects.release(uuid.uuid4(), death=CAUSE_OF_DEATH) == set()
    assert table() == before


def test_without_skip_locked(monkeypatch):
    """Releasing also works on a server that doesn't support SKIP LOCKED."""
    monkeypatch.setattr(connection.features, "has_select_for_update_skip_locked", False)
    [job] = create_claimed_jobs()
    assert Job.objects.release(job.token) == {job.id}


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("death", [None, CAUSE_OF_DEATH])
def test_release_is_atomic(death):
    """No job is left half released, whichever statement the process dies before."""
    jobs = create_claimed_jobs(3)
    before = table()
    for passed in range(100):
        try:
            with crash_after_statements(passed):
                released = Job.objects.release(jobs[0].token, death=death)
            break
        except DatabaseError:
            assert table() == before
    assert passed >= (4 if death else 3)
    assert released == {job.id for job in jobs}


@pytest.mark.django_db(transaction=True)
def test_transient_error_is_retried():
    """After two deadlocks, the job is still released and the death is counted once."""
    [job] = create_claimed_jobs()
    with failing_statements(
        deadlock_error(), times=2, match="processing_until"
    ) as refused:
        assert Job.objects.release(job.token, death=CAUSE_OF_DEATH) == {job.id}
    assert len(refused) == 2
    assert row(job)["recoveries"] == 1
    assert len(row(job)["errors"]) == 1


@pytest.mark.django_db(transaction=True)
def test_persistent_error_is_raised(monkeypatch):
    """Retries are time-limited. If the release never succeeds, the lease just expires."""
    monkeypatch.setattr(lease, "RETRY_SECONDS", 0.3)
    [job] = create_claimed_jobs()
    before = row(job)
    always = failing_statements(deadlock_error(), times=10**6, match="processing_until")
    with fake_retry_clock(), always as refused, pytest.raises(DatabaseError):
        Job.objects.release(job.token)
    assert len(refused) > 1
    assert row(job) == before


@pytest.mark.django_db(databases=["default", "other"])
def test_other_database():
    """`using(alias)` releases jobs in that database."""
    JobFactory(using="other")
    [job] = claim(using="other")
    assert Job.objects.release(job.token) == set()
    assert Job.objects.using("other").release(job.token) == {job.id}


def test_similar_jobs_are_released_in_one_statement():
    """Releasing 38 similar jobs takes as many statements as releasing two."""
    jobs = create_claimed_jobs(40)
    with capture_statements() as few:
        Job.objects.release(jobs[0].token, ids=[job.id for job in jobs[:2]])
    with capture_statements() as many:
        released = Job.objects.release(jobs[0].token)
    assert len(released) == 38
    assert len(many) == len(few)


def test_special_cases_in_large_release(settings):
    """Reruns, cancels, expiring leases and per-queue buffers are each handled correctly."""
    settings.LEASEQUEUE = {"QUEUES": {"late": {"LEASE": 300, "SAFETY_BUFFER": 100}}}
    jobs = [job.id for job in create_claimed_jobs(12)]
    late = JobFactory(queue="late")
    token = row(jobs[0])["processing_token"]
    claim(token=token, queues="late")
    rerun, cancelled, ending, gone = jobs[1::3]
    filter_jobs = Job.objects.filter
    filter_jobs(pk=rerun).update(rerun=True)
    filter_jobs(pk=cancelled).update(cancel_requested_at=DatabaseNow())
    filter_jobs(pk=ending).update(processing_until=DatabaseNow(1))
    filter_jobs(pk=late.pk).update(processing_until=DatabaseNow(90))
    filter_jobs(pk=gone).delete()
    released = Job.objects.release(token)
    assert released == set(jobs) - {ending, gone}
    assert filter_jobs(status=Status.PENDING).count() == 9
    assert (row(rerun)["round"], row(cancelled)["status"]) == (2, Status.CANCELLED)
    assert {row(ending)["status"], row(late)["status"]} == {Status.RUNNING}


@pytest.mark.django_db(transaction=True)
def test_locked_rows_are_skipped():
    """The release doesn't wait for another worker's locked row either."""
    if connection.vendor == "sqlite":
        pytest.skip("SQLite has no row locks")
    other_job = JobFactory(leased=True)
    jobs = create_claimed_jobs(5)
    with locked([jobs[2], other_job]):
        released = Job.objects.release(jobs[0].token)
    assert released == {job.id for job in jobs} - {jobs[2].id}
    assert row(jobs[2])["status"] == Status.RUNNING


def test_force_release_accepts_ids_from_json():
    seen, restarted = JobFactory.create_batch(2, leased=True, claims=2)
    result = Job.objects.all().force_release({str(seen.pk): 2, str(restarted.pk): 1})
    assert (result.released, result.claimed_since) == ({seen.pk}, {restarted.pk})
