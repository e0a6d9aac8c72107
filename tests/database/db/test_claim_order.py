"""The forms of the claim order agree with each other and with a claim."""

from datetime import UTC, datetime, timedelta

import pytest

from django_leasequeue.db.claim_order import (
    CLAIM_ORDER,
    claim_sort_key,
    due_earlier_condition,
)
from django_leasequeue.models import Job
from tests.support.factories import JobFactory
from tests.support.job_rows import claim, ids

pytestmark = pytest.mark.django_db


def test_sql_orm_and_python_sort_jobs_alike():
    early = datetime(2020, 1, 1, tzinfo=UTC)
    late = early + timedelta(seconds=1)
    last = JobFactory(run_at=late)
    second, third = JobFactory.create_batch(2, run_at=early)
    first = JobFactory(run_at=late, priority=1)
    expected = [first, second, third, last]

    assert list(Job.objects.order_by(*CLAIM_ORDER)) == expected
    keys = [claim_sort_key(job.priority, job.run_at, job.pk) for job in expected]
    assert keys == sorted(keys)
    lane = Job.objects.filter(priority=0).order_by(*CLAIM_ORDER)
    for position, job in enumerate(expected[1:], 1):
        earlier = lane.filter(due_earlier_condition(job.run_at, job.pk))
        assert list(earlier) == expected[1:position]
    # One job per claim, so that the statement's ORDER BY decides.
    assert [ids(claim(1)) for _ in expected] == [[job.pk] for job in expected]
