"""Expiry beside claims, dispatches and other workers.

A thread whose clock is moved acts after the expiry, the others act before it.
"""

import pytest
from django.db import DatabaseError, connection

from django_leasequeue import Dedup, db
from django_leasequeue.jobs import duplicates, expiry
from django_leasequeue.models import Job
from django_leasequeue.models.job import Expiry
from django_leasequeue.testing import moving_clock
from tests.support.helpers import in_thread, paused, run_together
from tests.support.job_rows import claim, expire, ids, locked, row
from tests.tasks import add

HOUR = 3600


def dispatch(dedup="k", **given):
    return add.using(dedup=dedup, **given).dispatch(1, 2)


def later(call, seconds=HOUR):
    with moving_clock() as clock:
        clock.move(seconds)
        return call()


def sweep():
    return expiry.sweep(Job.objects.all())


def test_a_claim_that_read_the_clock_in_time_does_not_start_both():
    dispatch(expires=HOUR)
    new = later(dispatch).job
    Job.objects.filter(pk=new.pk).run_now()
    assert ids(claim()) == [new.pk]


def test_a_job_that_starts_at_the_last_moment_keeps_its_id():
    job = dispatch(expires=HOUR).job
    with (
        paused(duplicates, "find_holders", after=True) as pause,
        in_thread(lambda: later(dispatch)) as caller,
    ):
        pause.wait()
        assert ids(claim()) == [job.pk]
        pause.resume()
        assert caller.result() == (job, "skipped")


def test_a_job_that_expires_during_a_dispatch_is_not_revived():
    job = dispatch(expires=HOUR).job
    with (
        paused(duplicates, "find_holders", after=True) as pause,
        in_thread(lambda: dispatch(Dedup("k", replace=True))) as caller,
    ):
        pause.wait()
        expire(job)
        pause.resume()
        assert caller.result().added


def test_a_job_that_is_given_back_too_late_during_a_dispatch_loses_its_id():
    dispatch(expires=HOUR)
    [ahead] = claim()
    expire(ahead)
    with (
        paused(duplicates, "find_holders", after=True) as pause,
        in_thread(dispatch) as caller,
    ):
        pause.wait()
        Job.objects.release(ahead.token)
        pause.resume()
        assert caller.result().added


def test_of_dispatches_beside_workers_one_gets_the_id():
    expire(old := dispatch(expires=HOUR).job)
    callers = [dispatch, lambda: dispatch(expires=HOUR)] * 2
    done = run_together([*callers, sweep, sweep])[:4]
    assert sum(one.added for one in done) == 1
    assert [one.kind for one in old.timeline()].count("expired") == 1


def test_a_job_that_starts_during_its_check_is_not_cancelled():
    job = dispatch(expires=HOUR).job
    with (
        paused(db, "write_transaction") as pause,
        in_thread(lambda: later(sweep)) as worker,
    ):
        pause.wait()
        assert ids(claim()) == [job.pk]
        pause.resume()
        worker.result()
    assert row(job)["status"] == "running"


@pytest.mark.skipif(connection.vendor == "sqlite", reason="one lock for the whole file")
def test_a_locked_job_is_checked_again():
    held, free = (dispatch(key, expires=HOUR).job for key in "ab")
    with locked([held]):
        later(sweep)
    assert (row(held)["status"], row(free)["status"]) == ("pending", "cancelled")
    later(sweep, 2 * HOUR)
    assert row(held)["status"] == "cancelled"


def test_a_lost_connection_leaves_nothing_half_done(monkeypatch):
    def lose_connection(*_):
        connection.close()
        raise DatabaseError

    expire(job := dispatch(expires=HOUR).job)
    with monkeypatch.context() as patch:
        patch.setattr(expiry, "plan_checks", lose_connection)
        for call in (sweep, lambda: dispatch(None, expires=HOUR)):
            with pytest.raises(DatabaseError):
                call()
    assert ids(Job.objects.pending()) == [job.pk]
    sweep()
    assert (row(job)["status"], Expiry.objects.count()) == ("cancelled", 0)
