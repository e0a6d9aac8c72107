"""Tests that every worker write filters on its token, so a stale token changes nothing."""

import uuid

import pytest
from django.db import transaction

from django_leasequeue.db import DatabaseNow
from django_leasequeue.exceptions import JobRunAborted
from django_leasequeue.jobs.leases.settle import SettleStatus
from django_leasequeue.jobs.steps import records
from django_leasequeue.models import Job, Step
from django_leasequeue.outcomes import (
    Cancelled,
    Failed,
    Released,
    RetryLater,
    Snoozed,
    Succeeded,
)
from django_leasequeue.states import Status
from tests.support.factories import JobFactory
from tests.support.job_rows import claim, renew, row
from tests.support.token_guard import (
    UnguardedWrite,
    require_lease_token,
)

STEP_FIELDS = {"round": 1, "seconds": 1, "attempt": 1}
ERROR = {"exception_class": "builtins.ValueError", "message": "no", "at": "now"}
OUTCOMES = [
    Succeeded("1"),
    Failed(ERROR),
    RetryLater(0, ERROR),
    Snoozed(0),
    Cancelled(),
    Released(),
    Released(lost=True),
]


def record_step(job, first):
    """Record a step. Return False if the lease was lost, as the other operations do."""
    try:
        return records.record_step(Job.objects.all(), job, "a", "1", 0.5, first=first)
    except JobRunAborted:
        return False


OPERATIONS = {
    "renew": lambda job: renew(job.token),
    "release": lambda job: Job.objects.release(job.token),
    "release one": lambda job: Job.objects.release(job.token, [job.id]),
    "report progress": lambda job: Job.objects.progress(job, "1"),
    "record a step": lambda job: record_step(job, first=False),
    "record a run's first step": lambda job: record_step(job, first=True),
    "report a crash": lambda job: Job.objects.release(job.token, death="killed"),
    **{
        f"settle {outcome}": (
            lambda job, outcome=outcome: Job.objects.settle([(job, outcome)])
        )
        for outcome in OUTCOMES
    },
}


@pytest.fixture(autouse=True)
def guard():
    with require_lease_token():
        yield


@pytest.fixture(params=["claimed by another", "past", "within the buffer"])
def stale_job(request):
    """Return a claimed job whose lease is lost, expired or within its safety buffer."""
    JobFactory()
    [job] = claim()
    rows = Job.objects.filter(pk=job.id, processing_token=job.token)
    if request.param == "claimed by another":
        rows.update(processing_token=uuid.uuid4(), claims=2, worker="another:1")
    elif request.param == "past":
        rows.update(processing_until=DatabaseNow(-1))
    else:
        rows.update(processing_until=DatabaseNow(29))
    return job


@pytest.mark.parametrize("verb", OPERATIONS)
def test_stale_token_changes_nothing(stale_job, verb):
    """No row changes, and the return value reports the failure."""
    before = row(stale_job)
    result = OPERATIONS[verb](stale_job)
    assert row(stale_job) == before
    assert not Step.objects.exists()
    match result:
        case [settled]:
            assert settled.write_status is SettleStatus.LOST
            assert settled.current_worker == before["worker"]
        case set() | bool():
            assert not result
        case _:
            assert result.renewed == set()


@pytest.mark.parametrize("verb", OPERATIONS)
def test_each_operation_filters_on_token(verb):
    """With a valid lease, each write passes the guard against writes without a token."""
    JobFactory()
    [job] = claim()
    # Shorten the lease first. Otherwise, a renewal within the same millisecond would
    # change nothing.
    leased_row = Job.objects.filter(pk=job.id, processing_token=job.token)
    leased_row.update(processing_until=DatabaseNow(200))
    before = row(job)
    OPERATIONS[verb](job)
    assert row(job) != before or Step.objects.exists()
    assert before["status"] == Status.RUNNING


def test_guard_rejects_writes_without_token():
    """A write that doesn't filter on a token is rejected before it's sent."""
    job = JobFactory(leased=True)
    for write in (
        lambda: Job.objects.filter(pk=job.pk).update(status=Status.SUCCEEDED),
        lambda: Job.objects.filter(status=Status.RUNNING).update(worker="x"),
        lambda: Job.objects.filter(pk=job.pk).delete(),
        lambda: job.save(update_fields=["status"]),
        lambda: job.steps.create(name="a", recorded_at=DatabaseNow(), **STEP_FIELDS),
        lambda: job.steps.filter(round=1).update(result=2),
        lambda: job.steps.all().delete(),
    ):
        with pytest.raises(UnguardedWrite), transaction.atomic():
            write()
    assert row(job)["worker"] == "another worker"
