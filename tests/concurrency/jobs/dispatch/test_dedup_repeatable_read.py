"""Tests for InnoDB dispatches that lock the holder's index entry before its row.

This lock order occurs after an INSERT loses a race, and always at REPEATABLE READ if
the snapshot hides the holder.
"""

from itertools import islice

import pytest
from django.conf import settings
from django.db import connection, transaction

from django_leasequeue import Dedup
from django_leasequeue.db.queries import deletes
from django_leasequeue.jobs.dispatch import dedup_pass
from django_leasequeue.jobs.leases.settle import SettleStatus
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from tests.support.callers import caller
from tests.support.helpers import DEADLINE, REPEAT_FACTOR, paused
from tests.support.interleavings import Actor, explore
from tests.support.job_rows import claim
from tests.tasks import add

pytestmark = pytest.mark.skipif(
    settings.DATABASE not in ("mysql", "mariadb"), reason="Requires InnoDB"
)

REMOVALS = {
    "prune": lambda: Job.objects.prune().total(),
    "remove": lambda: len(Job.objects.finished().remove().removed),
}


@pytest.fixture(autouse=True)
def no_retention(settings):
    settings.LEASEQUEUE = {"RETENTION": {"succeeded": 0}}


def use_repeatable_read():
    with connection.cursor() as cursor:
        cursor.execute("SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        if connection.mysql_is_mariadb:
            # Otherwise MariaDB rejects the locking read with a documented error.
            cursor.execute("SET SESSION innodb_snapshot_isolation = OFF")


def running_holder():
    add.using(dedup="k").dispatch(1, 2)
    [run] = claim()
    return run


def finish(run):
    return Job.objects.settle([(run, Succeeded("3"))])[0].write_status


def rerun():
    return add.using(dedup=Dedup("k", rerun=True, replace=True)).dispatch(3, 4)


@pytest.mark.parametrize("name", REMOVALS)
def test_removal_skips_holder_with_locked_index_entry(name):
    """The removal locks the row and the dispatch the index entry; waiting would deadlock."""
    with caller() as view, caller() as worker:
        view.do(use_repeatable_read)
        view.begin()
        view.do(Job.objects.count)
        finish(running_holder())
        with paused(dedup_pass, "_needs_locking_read") as lost:
            done = view.start(rerun)
            lost.wait()
            with paused(deletes, "lock_dedup_index_entries") as locked:
                removed = worker.start(REMOVALS[name])
                locked.wait()
                lost.resume()
                view.wait_until_blocked()
        assert done.result(DEADLINE).added
        assert removed.result(DEADLINE) == 0
        view.commit()


@pytest.mark.parametrize("work", ["settle", *REMOVALS])
def test_no_interleaving_fails_or_loses_dispatch(work):
    view, worker = Actor("view"), Actor("worker")

    def prepare():
        Job.objects.all().delete()
        block = transaction.atomic()
        view.thread.submit(lambda: (block.__enter__(), Job.objects.count())).result(
            DEADLINE
        )
        run = running_holder()
        if work != "settle":
            finish(run)

        def dispatch_and_commit():
            try:
                return rerun().outcome
            finally:
                block.__exit__(None, None, None)

        return dispatch_and_commit, REMOVALS.get(work, lambda: finish(run))

    try:
        view.thread.submit(use_repeatable_read).result(DEADLINE)
        orders = islice(explore([view, worker], prepare), 8 * REPEAT_FACTOR**3)
        for (outcome, worker_result), schedule in orders:
            assert outcome in ("added", "rerun"), schedule
            assert worker_result in (0, 1, SettleStatus.WRITTEN, SettleStatus.BUSY), (
                schedule
            )
            [job] = Job.objects.exclude(status="succeeded")
            assert (job.next_args or job.args) == [3, 4], schedule
    finally:
        view.close()
        worker.close()
