"""Tests for Job.objects.renew_all(): which leases it extends, and how it reports the rest."""

import uuid

import pytest
from django.db import DatabaseError, connection

from django_leasequeue import db
from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.leases import lease
from django_leasequeue.jobs.leases.lease import RenewalResult
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from tests.support.factories import JobFactory
from tests.support.helpers import failing_statements
from tests.support.job_rows import (
    claim,
    deadlock_error,
    fake_retry_clock,
    ids,
    renew,
    row,
    table,
)

pytestmark = pytest.mark.server


def create_leased_job(token, **options):
    return JobFactory(leased=True, processing_token=token, **options)


def lease_seconds_left(job):
    """Return the seconds until the job's lease ends, by the database's clock."""
    queryset = Job.objects.filter(pk=job.pk).annotate(now=DatabaseNow())
    return (queryset.get().processing_until - queryset.get().now).total_seconds()


def test_renew_extends_lease():
    """The lease ends one full lease duration from now, and no other column changes."""
    token = uuid.uuid4()
    job = create_leased_job(token, processing_until=DatabaseNow(100))
    before = row(job)
    assert renew(token) == RenewalResult({job.pk}, set(), set())
    after = row(job)
    assert 280 < lease_seconds_left(job) <= 300
    assert after.pop("processing_until") > before.pop("processing_until")
    assert after == before


def test_renew_extends_all_jobs_of_token():
    """All jobs leased with the token are renewed, and no job of another token is."""
    token = uuid.uuid4()
    own_jobs = [
        create_leased_job(token, processing_until=DatabaseNow(100)) for _ in range(3)
    ]
    other = JobFactory(leased=True)
    before = row(other)
    assert renew(token).renewed == set(ids(own_jobs))
    assert min(lease_seconds_left(job) for job in own_jobs) > 200
    assert row(other) == before


def test_renew_uses_lease_setting_of_each_queue(settings):
    """When a token holds jobs in several queues, each job gets its queue's LEASE."""
    settings.LEASEQUEUE = {"QUEUES": {"long": {"LEASE": 3000}, "short": {"LEASE": 90}}}
    token = uuid.uuid4()
    long, short, usual = (
        create_leased_job(token, queue=name) for name in ("long", "short", "x")
    )
    assert renew(token).renewed == {long.pk, short.pk, usual.pk}
    assert lease_seconds_left(long) > 2900
    assert lease_seconds_left(short) <= 90
    assert 200 < lease_seconds_left(usual) <= 300


@pytest.mark.parametrize("seconds_left", [-5, 0, 29])
def test_expired_or_nearly_expired_lease_is_not_renewed(seconds_left):
    """A lease that has expired or is within the safety buffer is reported as lost."""
    token = uuid.uuid4()
    job = create_leased_job(token, processing_until=DatabaseNow(seconds_left))
    before = row(job)
    assert renew(token) == RenewalResult(set(), {job.pk}, set())
    assert row(job) == before


def test_renew_uses_safety_buffer_of_each_queue(settings):
    settings.LEASEQUEUE = {"QUEUES": {"bold": {"SAFETY_BUFFER": 0}}}
    token = uuid.uuid4()
    bold = create_leased_job(token, queue="bold", processing_until=DatabaseNow(29))
    usual = create_leased_job(token, queue="x", processing_until=DatabaseNow(29))
    assert renew(token) == RenewalResult({bold.pk}, {usual.pk}, set())


def test_renew_token_without_jobs():
    """A token without jobs isn't an error, as its last job may have just finished."""
    JobFactory(leased=True)
    before = table()
    assert renew(uuid.uuid4()) == RenewalResult(set(), set(), set())
    assert table() == before


def test_lost_lease_does_not_prevent_renewing_others():
    token = uuid.uuid4()
    late = create_leased_job(token, processing_until=DatabaseNow(1))
    lasting = create_leased_job(token)
    assert renew(token) == RenewalResult({lasting.pk}, {late.pk}, set())


def test_job_finished_or_deleted_during_renewal(monkeypatch):
    """A job that ends before its row is locked is reported as neither renewed nor lost."""
    JobFactory.create_batch(3)
    settled, removed, kept = claim()
    original = db.lock_available_rows

    def take(rows):
        monkeypatch.setattr(db, "lock_available_rows", original)
        Job.objects.settle([(settled, Succeeded())])
        Job.objects.filter(pk=removed.id).delete()
        return original(rows)

    monkeypatch.setattr(db, "lock_available_rows", take)
    assert renew(kept.token) == RenewalResult({kept.id}, set(), set())
    assert set(table()) == {settled.id, kept.id}


def test_lease_expires_while_waiting_for_row_lock(monkeypatch):
    """The UPDATE rechecks the expiry, since each statement sees the time it started at."""
    JobFactory.create_batch(2)
    late, kept = claim()
    original = db.lock_available_rows

    def take(rows):
        monkeypatch.setattr(db, "lock_available_rows", original)
        taken = original(rows)
        Job.objects.filter(pk=late.id).update(processing_until=DatabaseNow(-1))
        return taken

    monkeypatch.setattr(db, "lock_available_rows", take)
    renewal = renew(kept.token)
    # The first attempt was rolled back, including the expiry that the patch wrote.
    assert renewal == RenewalResult({late.id, kept.id}, set(), set())
    assert min(lease_seconds_left(row_of) for row_of in Job.objects.all()) > 200


def test_renew_does_not_recreate_deleted_job():
    """Renewing a deleted job doesn't raise an error or create a row."""
    JobFactory()
    [held] = claim()
    Job.objects.all().delete()
    assert renew(held.token) == RenewalResult(set(), set(), set())
    assert table() == {}


@pytest.mark.django_db(transaction=True)
def test_renew_retries_transient_errors():
    """The lease is renewed despite two deadlocks."""
    JobFactory()
    [held] = claim()
    with failing_statements(deadlock_error(), times=2, match="UPDATE") as refused:
        assert renew(held.token).renewed == {held.id}
    assert len(refused) == 2


@pytest.mark.django_db(transaction=True)
def test_renew_raises_persistent_error(monkeypatch):
    """The error is raised soon, so the supervisor can track the lease's expiry itself."""
    monkeypatch.setattr(lease, "RETRY_SECONDS", 0.3)
    JobFactory()
    [held] = claim()
    before = row(held)
    always = failing_statements(deadlock_error(), times=10**6, match="UPDATE")
    with fake_retry_clock(), always as refused, pytest.raises(DatabaseError):
        renew(held.token)
    assert len(refused) > 1
    assert row(held) == before


def test_renew_without_skip_locked_support(monkeypatch):
    """On a database without SKIP LOCKED, renew() waits for locked rows instead."""
    monkeypatch.setattr(connection.features, "has_select_for_update_skip_locked", False)
    JobFactory()
    [held] = claim()
    assert renew(held.token).renewed == {held.id}


@pytest.mark.django_db(databases=["default", "other"])
def test_renew_on_other_database():
    """renew() uses the database selected with using()."""
    JobFactory(using="other")
    [held] = claim(using="other")
    assert renew(held.token).renewed == set()
    assert renew(held.token, "other").renewed == {held.id}
