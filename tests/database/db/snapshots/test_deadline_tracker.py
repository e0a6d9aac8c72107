"""Tests that a worker which remembers the earliest deadlines misses none, and reads little."""

import uuid

import pytest
from django.db import connection

from django_leasequeue import db
from django_leasequeue.models import Job
from django_leasequeue.models.job import Expiry
from django_leasequeue.outcomes import Succeeded
from tests.support.factories import JobFactory
from tests.support.job_rows import claim
from tests.support.old_snapshot import (
    LONG_AGO,
    TrackingWorker,
    copy_job,
    count_buffers,
    execute,
    finish,
    open_transaction,
)

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True),
    pytest.mark.skipif(connection.vendor != "postgresql", reason="PostgreSQL only"),
]


def status_after_check(worker, job):
    worker.recover()
    return Job.objects.get(pk=job.pk).status


def test_lease_that_is_ended_by_hand_is_recovered():
    worker, job = TrackingWorker(), JobFactory(leased=True)
    assert status_after_check(worker, job) == "running"
    Job.objects.update(processing_until=LONG_AGO)
    assert status_after_check(worker, job) == "pending"


def test_claim_that_commits_after_its_lease_is_recovered():
    worker, job = TrackingWorker(), JobFactory()
    with open_transaction() as other:
        execute(
            "UPDATE leasequeue_job SET status = 'running', processing_until = NOW(), "
            "processing_token = GEN_RANDOM_UUID()",
            using=other,
        )
        for _ in range(2):
            JobFactory(leased=True)
            worker.recover()
        other.commit()
    worker.recover()
    assert Job.objects.get(pk=job.pk).recoveries == 1


def test_ended_lease_that_was_locked_is_recovered_later():
    worker, job = TrackingWorker(), JobFactory(expired=True)
    with open_transaction() as other:
        execute("SELECT FROM leasequeue_job FOR UPDATE", using=other)
        for _ in range(2):
            assert status_after_check(worker, job) == "running"
    assert status_after_check(worker, job) == "pending"


@pytest.mark.parametrize("selection", [("default", ""), ("*", "other")])
def test_lease_counts_only_in_the_workers_queues(selection):
    worker, job = TrackingWorker(*selection), JobFactory(expired=True, queue="other")
    for _ in range(2):
        assert count_statements(worker.recover) == 1
    Job.objects.update(queue="default")
    assert status_after_check(worker, job) == "pending"


def count_statements(function):
    sent = []

    def record(execute, sql, *arguments):
        sent.append(sql)
        return execute(sql, *arguments)

    with connection.execute_wrapper(record):
        function()
    return len(sent)


def test_expiry_check_that_lands_before_the_earliest_one_is_done():
    worker = TrackingWorker()
    moved = JobFactory(expires_at=LONG_AGO)
    Expiry.objects.create(job_id=moved.pk, check_at=db.DatabaseNow(3600))
    assert status_after_check(worker, moved) == "pending"
    added = JobFactory(expires_at=LONG_AGO)
    Expiry.objects.create(job_id=added.pk, check_at=LONG_AGO)
    assert status_after_check(worker, added) == "cancelled"
    worker.recover()
    Expiry.objects.update(check_at=LONG_AGO)
    assert status_after_check(worker, moved) == "cancelled"


def test_checks_read_few_buffers_under_an_old_snapshot():
    template = JobFactory(expired=True, processing_until=LONG_AGO, queue="other")
    with open_transaction():
        worker = TrackingWorker("default")
        worker.recover()
        finish(copy_job(template, 1500, trace_context="REPEAT('x', 1500)"))
        execute(
            "INSERT INTO leasequeue_expiry (job_id, check_at) "
            "SELECT -n, %s::timestamptz + RANDOM() * INTERVAL '1 day' "
            "FROM GENERATE_SERIES(1, 3000) n",
            [LONG_AGO],
        )
        execute("DELETE FROM leasequeue_expiry")
        execute("ANALYZE leasequeue_job, leasequeue_expiry")
        worker.recover()
        assert count_buffers(TrackingWorker("default").recover) > 2000
        # Most of these buffers are read by the planner, as no statement is prepared here.
        assert count_buffers(worker.recover) < 100
        lost, expired = JobFactory(expired=True), JobFactory(expires_at=LONG_AGO)
        Expiry.objects.create(job_id=expired.pk, check_at=db.DatabaseNow())
        assert count_buffers(worker.recover) < 400
    assert Job.objects.get(pk=lost.pk).status == "pending"
    assert Job.objects.get(pk=expired.pk).status == "cancelled"


def test_renewals_and_settles_read_few_buffers_under_an_old_snapshot():
    template = JobFactory(leased=True)
    with open_transaction():
        finish(copy_job(template, 2000, trace_context="REPEAT('x', 1500)"))
        execute("ANALYZE leasequeue_job")
        copy_job(JobFactory(), 2)
        token = uuid.uuid4()
        outcomes = [(job, Succeeded()) for job in claim(token=token)]
        assert count_buffers(lambda: Job.objects.renew_all([token])) < 400
        assert count_buffers(lambda: Job.objects.settle(outcomes)) < 400
    assert Job.objects.filter(last_token=token, status="succeeded").count() == 3
