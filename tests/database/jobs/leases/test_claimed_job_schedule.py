"""Tests that each way to claim a job reads its priority, schedule and tick."""

from datetime import UTC, datetime, timedelta
from uuid import uuid4

import pytest

from django_leasequeue import clock
from django_leasequeue.jobs.leases.claim import (
    ClaimRequest,
    find_jobs_claimed_with_token,
)
from django_leasequeue.models import Job
from django_leasequeue.tasks.queue_selection import QueueSelection
from django_leasequeue.worker.run.stored_runs import load_claimed_job
from tests.support.factories import JobFactory
from tests.support.job_rows import WORKER, claim

pytestmark = pytest.mark.server

TICK = datetime(2031, 7, 5, 3, 4, 5, 678901, tzinfo=UTC)


def claim_next():
    return claim()[0]


def claim_with_concurrency_key():
    Job.objects.update(concurrency_key="key", concurrency_limit=1)
    return claim_next()


def claim_by_id():
    return Job.objects.claim_job(Job.objects.get().pk, uuid4(), WORKER)


def find_after_lost_response():
    request = ClaimRequest(
        selection=QueueSelection(), limit=1, token=claim_next().token, worker=WORKER
    )
    return find_jobs_claimed_with_token(Job.objects.all(), request, clock.now()).jobs[0]


def load_after_kill():
    return load_claimed_job(Job.objects.all(), claim_next().token)


@pytest.mark.parametrize(
    "get_job",
    [
        claim_next,
        claim_with_concurrency_key,
        claim_by_id,
        find_after_lost_response,
        load_after_kill,
    ],
)
def test_job_of_a_schedule(get_job):
    JobFactory(priority=-7, schedule="nightly", tick=TICK)
    job = get_job()
    assert (job.priority, job.schedule, job.tick) == (-7, "nightly", TICK)
    assert job.tick.utcoffset() == timedelta(0)


def test_job_without_a_schedule():
    JobFactory()
    job = claim_next()
    assert (job.priority, job.schedule, job.tick) == (0, None, None)
