"""A stress test with six dispatchers and four workers competing for three dedup ids."""

import threading
from collections import Counter

import pytest
from django.db import OperationalError, connection, transaction
from django.db.models import Count
from django.db.models.functions import Coalesce

from django_leasequeue import Dedup
from django_leasequeue.jobs.leases.settle import SettleStatus
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from tests.support.helpers import (
    DEADLINE,
    REPEAT_FACTOR,
    eventually,
    in_thread,
    together,
)
from tests.support.job_rows import claim
from tests.tasks import add

DISPATCHERS, WORKERS, IDS = 6, 4, 3


def dispatch_in_autocommit(key, number):
    return [Job.objects.dispatch(add, [number, 0], dedup=key)]


def dispatch_in_transaction(key, number):
    """Dispatch in a transaction, retrying it if it is chosen as a deadlock victim.

    On MySQL and MariaDB, an INSERT that hits a duplicate keeps a shared lock on the
    dedup index entry until its transaction ends. If the winner's job finishes meanwhile
    and a third caller tries to take over the dedup id, two callers can deadlock.
    """
    while True:
        try:
            with transaction.atomic():
                return dispatch_in_autocommit(key, number)
        except OperationalError as error:
            if connection.vendor != "mysql" or "Deadlock" not in str(error):
                raise


def dispatch_with_replace(key, number):
    return [Job.objects.dispatch(add, [number, 0], dedup=Dedup(key, replace=True))]


def dispatch_batch(key, number):
    specs = [add.using(dedup=f"k{n}").spec(number, 0) for n in range(IDS)]
    return Job.objects.dispatch_many(specs)


@pytest.mark.parametrize(
    "dispatch",
    [
        dispatch_in_autocommit,
        dispatch_in_transaction,
        dispatch_with_replace,
        dispatch_batch,
    ],
)
@pytest.mark.slow
def test_dedup_under_heavy_contention(dispatch):
    """Each job runs once, without errors, and no dedup id ever has two unfinished jobs.

    The only deadlocks allowed are those described in dispatch_in_transaction(); a batch
    retries these automatically.
    """
    # Each batch dispatches every dedup id, so fewer batches are needed.
    calls_per_thread = (10 if dispatch is dispatch_batch else 30) * REPEAT_FACTOR
    stop = threading.Event()
    deadlocks, lost, ran = [], Counter(), Counter()
    error_recorder = record_conflicts(deadlocks, lost)

    def call(number):
        returned = []
        with connection.execute_wrapper(error_recorder):
            for turn in range(calls_per_thread):
                returned.extend(dispatch(f"k{turn % IDS}", number))
        return returned

    def work():
        with connection.execute_wrapper(error_recorder):
            while not stop.is_set() or Job.objects.pending().exists():
                for job in claim(2):
                    ran[job.id] += 1
                    # settle() returns BUSY while a dispatch has the row locked.
                    assert eventually(
                        lambda job=job: settle(job) is SettleStatus.WRITTEN
                    )

    def watch():
        seen = 0
        while not stop.is_set():
            unfinished = Job.objects.filter(status__in=["pending", "running"])
            per_id = unfinished.order_by().values(
                key=Coalesce("dedup_id", "released_dedup_id")
            )
            counts = per_id.annotate(jobs=Count("id")).values_list("jobs", flat=True)
            assert max(counts, default=0) <= 1
            seen += 1
        return seen

    with in_thread(watch) as watcher:
        with in_thread(
            lambda: together(WORKERS, lambda _: work(), timeout=6 * DEADLINE)
        ) as workers:
            try:
                returned = together(DISPATCHERS, call, timeout=6 * DEADLINE)
            finally:
                stop.set()
            workers.result(2 * DEADLINE)
        assert watcher.result() > 0
    stored = set(Job.objects.values_list("pk", flat=True))
    done = [result for caller_results in returned for result in caller_results]
    assert {result.job.pk for result in done} == stored
    assert ran == Counter(dict.fromkeys(stored, 1))
    assert sum(result.added for result in done) == len(stored)
    assert not Job.objects.exclude(status="succeeded").exists()
    print(
        f"{len(done)} dispatches, {len(stored)} added, {lost['inserts']} inserts lost, "
        f"{len(deadlocks)} deadlocks"
    )
    # A batch runs in a transaction, so it can deadlock like dispatch_in_transaction().
    if (
        dispatch not in (dispatch_in_transaction, dispatch_batch)
        or connection.vendor != "mysql"
    ):
        assert deadlocks == []


def settle(job):
    return Job.objects.settle([(job, Succeeded("3"))])[0].write_status


def record_conflicts(deadlocks, lost):
    """Return an execute wrapper that records deadlocks and counts duplicate key errors."""

    def wrapper(execute, sql, params, many, context):
        try:
            return execute(sql, params, many, context)
        except Exception as error:
            text = str(error).lower()
            if "deadlock" in text:
                deadlocks.append((sql[:200], str(error)))
            lost["inserts"] += "duplicate" in text or "unique" in text
            raise

    return wrapper
