"""Tests for concurrent dispatches. See test_dedup.py for those with dedup ids."""

import threading

import pytest
from django.db import connection, transaction

from django_leasequeue import db
from django_leasequeue.exceptions import DispatchConflict
from django_leasequeue.jobs.dispatch import insert
from django_leasequeue.models import Job
from tests.models import Effect
from tests.support.helpers import in_thread, run_together, together
from tests.support.job_rows import claim, ids, isolation
from tests.tasks import add


def results_match_rows(number, results):
    """Return whether each result has the id of its own spec's row, in ascending order."""
    stored = dict(Job.objects.values_list("id", "args"))
    stored_args = [stored.get(result.job.id) for result in results]
    ascending = ids(result.job for result in results)
    return stored_args == [
        [number, index] for index in range(len(results))
    ] and ascending == sorted(ascending)


@pytest.mark.parametrize("step", [1, 3])
def test_concurrent_batches_get_their_own_ids(step, monkeypatch):
    """Each batch gets its own ids, however the server allocates them to concurrent inserts.

    Fails on MySQL if ids are assumed to be consecutive from the first one.
    """
    monkeypatch.setattr(insert, "MAX_ROWS_PER_INSERT", 20)

    def dispatch(number):
        if not connection.features.can_return_rows_from_bulk_insert:
            with connection.cursor() as cursor:
                cursor.execute(f"SET SESSION auto_increment_increment = {step}")
        return Job.objects.dispatch_many(add.spec(number, index) for index in range(90))

    batches = together(4, dispatch)
    assert Job.objects.count() == 4 * 90
    for number, results in enumerate(batches):
        assert results_match_rows(number, results)


@pytest.mark.parametrize("level", ["read committed", "repeatable read", "serializable"])
def test_concurrent_single_dispatches(level):
    """Producers don't block each other at any isolation level, in or out of transactions."""

    def dispatch(number):
        with isolation(level):
            for index in range(10):
                Job.objects.dispatch(add, [number, 2 * index])
                with transaction.atomic():
                    Effect.objects.create(name="order")
                    Job.objects.dispatch(add, [number, 2 * index + 1])

    together(4, dispatch)
    assert Job.objects.count() == 4 * 20
    assert Effect.objects.count() == 4 * 10


def test_worker_never_claims_job_before_commit():
    """Data written in the dispatching transaction is visible once the job is claimed.

    Fails if the dispatch isn't part of the caller's transaction.
    """
    stop = threading.Event()

    def order():
        try:
            for number in range(30):
                try:
                    with transaction.atomic():
                        Job.objects.dispatch(add, [number, 0])
                        Effect.objects.create(name=f"order {number}")
                        if number % 3 == 0:
                            raise ZeroDivisionError
                except ZeroDivisionError:
                    pass
        finally:
            stop.set()

    def poll():
        seen = []
        while not stop.is_set() or Job.objects.pending().exists():
            for job in claim(5):
                number = Job.objects.get(pk=job.id).args[0]
                assert Effect.objects.filter(name=f"order {number}").exists()
                seen.append(number)
        return seen

    _, seen = run_together([order, poll])
    assert seen == [number for number in range(30) if number % 3]


@pytest.mark.skipif(
    "connection.vendor == 'sqlite'", reason="SQLite has only one isolation level"
)
@pytest.mark.parametrize("many", [False, True])
def test_holder_hidden_by_callers_snapshot(many):
    """At REPEATABLE READ, the caller can't see a holder added after its snapshot.

    On InnoDB, a locking read sees it and the dispatch returns that job. On PostgreSQL,
    the dispatch immediately raises DispatchConflict so that the caller can retry; the
    transaction stays usable.
    """

    def dispatch():
        if many:
            return Job.objects.dispatch_many([add.using(dedup="k").spec(1, 2)])[0]
        return Job.objects.dispatch(add, [1, 2], dedup="k")

    with isolation("repeatable read", read_past_snapshot=True):
        with transaction.atomic():
            assert not Job.objects.exists()  # This takes the snapshot.
            with in_thread(dispatch) as rival:
                winner = rival.result().job
            if db.locking_read_bypasses_snapshot(connection):
                result = dispatch()
                assert (result.job.id, result.added) == (winner.id, False)
            else:
                with pytest.raises(DispatchConflict, match="snapshot can't see"):
                    dispatch()
            Effect.objects.create(name="after")
        assert dispatch().job.id == winner.id
    assert Job.objects.count() == Effect.objects.count() == 1
