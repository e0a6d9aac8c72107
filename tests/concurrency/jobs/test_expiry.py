"""Tests for job expiry racing with claims, dispatches and other workers.

A thread with an advanced clock acts after the expiry time; the others act before it.
"""

import pytest
from django.db import DatabaseError, connection

from django_leasequeue import Dedup, db
from django_leasequeue.jobs import expiry
from django_leasequeue.jobs.dispatch import duplicates
from django_leasequeue.models import Job
from django_leasequeue.models.job import Expiry
from django_leasequeue.testing import moving_clock
from tests.support.helpers import in_thread, paused, run_together
from tests.support.job_rows import claim, expire, ids, locked, row
from tests.tasks import add

HOUR = 3600


def dispatch(dedup="k", **options):
    return add.using(dedup=dedup, **options).dispatch(1, 2)


def call_with_advanced_clock(call, seconds=HOUR):
    with moving_clock() as clock:
        clock.move(seconds)
        return call()


def sweep():
    return expiry.sweep_expired_jobs(Job.objects.all())


def test_claim_with_earlier_clock_starts_only_replacement_job():
    dispatch(expires=HOUR)
    new = call_with_advanced_clock(dispatch).job
    Job.objects.filter(pk=new.pk).run_now()
    assert ids(claim()) == [new.pk]


def test_job_started_just_before_expiry_keeps_dedup_id():
    job = dispatch(expires=HOUR).job
    with (
        paused(duplicates, "find_jobs_by_dedup_key", after=True) as pause,
        in_thread(lambda: call_with_advanced_clock(dispatch)) as caller,
    ):
        pause.wait()
        assert ids(claim()) == [job.pk]
        pause.resume()
        assert caller.result() == (job, "skipped")


def test_job_expiring_during_dispatch_is_not_revived():
    job = dispatch(expires=HOUR).job
    with (
        paused(duplicates, "find_jobs_by_dedup_key", after=True) as pause,
        in_thread(lambda: dispatch(Dedup("k", replace=True))) as caller,
    ):
        pause.wait()
        expire(job)
        pause.resume()
        assert caller.result().added


def test_expired_job_released_during_dispatch_loses_dedup_id():
    dispatch(expires=HOUR)
    [ahead] = claim()
    expire(ahead)
    with (
        paused(duplicates, "find_jobs_by_dedup_key", after=True) as pause,
        in_thread(dispatch) as caller,
    ):
        pause.wait()
        Job.objects.release(ahead.token)
        pause.resume()
        assert caller.result().added


def test_one_concurrent_dispatch_takes_expired_dedup_id():
    expire(old := dispatch(expires=HOUR).job)
    callers = [dispatch, lambda: dispatch(expires=HOUR)] * 2
    results = run_together([*callers, sweep, sweep])[:4]
    assert sum(one.added for one in results) == 1
    assert [one.kind for one in old.timeline()].count("expired") == 1


def test_job_started_during_sweep_is_not_cancelled():
    job = dispatch(expires=HOUR).job
    with (
        paused(db, "write_transaction") as pause,
        in_thread(lambda: call_with_advanced_clock(sweep)) as worker,
    ):
        pause.wait()
        assert ids(claim()) == [job.pk]
        pause.resume()
        worker.result()
    assert row(job)["status"] == "running"


@pytest.mark.skipif(connection.vendor == "sqlite", reason="SQLite has no row locks")
def test_locked_job_is_expired_by_later_sweep():
    held, free = (dispatch(key, expires=HOUR).job for key in "ab")
    with locked([held]):
        call_with_advanced_clock(sweep)
    assert (row(held)["status"], row(free)["status"]) == ("pending", "cancelled")
    call_with_advanced_clock(sweep, 2 * HOUR)
    assert row(held)["status"] == "cancelled"


def test_lost_connection_leaves_no_partial_changes(monkeypatch):
    def lose_connection(*_):
        connection.close()
        raise DatabaseError

    expire(job := dispatch(expires=HOUR).job)
    with monkeypatch.context() as patch:
        patch.setattr(expiry, "schedule_expiry_checks", lose_connection)
        for call in (sweep, lambda: dispatch(None, expires=HOUR)):
            with pytest.raises(DatabaseError):
                call()
    assert ids(Job.objects.pending()) == [job.pk]
    sweep()
    assert (row(job)["status"], Expiry.objects.count()) == ("cancelled", 0)
