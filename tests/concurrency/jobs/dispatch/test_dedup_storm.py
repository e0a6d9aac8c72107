"""A stress test with six dispatchers and four workers competing for three dedup ids."""

import json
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
from tests.support.job_rows import claim, row, settle_with_retry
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
    """Each round of a job runs once, and no dedup id ever has two unfinished jobs.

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
                    ran[job.id, job.round] += 1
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
    rounds = dict(Job.objects.values_list("pk", "round"))
    assert ran == Counter((pk, n + 1) for pk in stored for n in range(rounds[pk]))
    assert max(rounds.values()) == 1 or dispatch is dispatch_with_replace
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


@pytest.mark.parametrize("replace", [False, True], ids=["cancel first", "replace"])
@pytest.mark.slow
def test_last_dispatch_is_never_lost(replace):
    """Each dispatch runs if nothing follows it, whatever the state of the one before."""
    stop, succeeded = threading.Event(), set()

    def call(key):
        task = add.using(dedup=Dedup(f"k{key}", replace=replace))
        for last in range(1, 20 * REPEAT_FACTOR, 2):
            job, _ = task.dispatch(key, last - 1)
            # The worker may or may not have stored the outcome by the next dispatch.
            eventually(lambda job=job: row(job)["status"] != "pending", interval=0)
            if not replace:
                holder = Job.objects.filter(pk=job.pk)
                eventually(lambda holder=holder: not holder.cancel().busy)
            task.dispatch(key, last)
            eventually(lambda last=last: (key, last) in succeeded)
            unfinished = Job.objects.filter(dedup_id=f"k{key}", finished_at=None)
            eventually(lambda unfinished=unfinished: not unfinished.exists())

    def work():
        while not stop.is_set():
            for job in claim(2):
                settle_with_retry(job)
                succeeded.add(tuple(json.loads(job.args)))

    with in_thread(
        lambda: together(2, lambda _: work(), timeout=6 * DEADLINE)
    ) as workers:
        try:
            together(IDS, call, timeout=6 * DEADLINE)
        finally:
            stop.set()
        workers.result(2 * DEADLINE)
    assert {(key, 19) for key in range(IDS)} <= succeeded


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
