"""Tests for dispatching inside the caller's transaction, and for database errors."""

import pytest
from django.db import DatabaseError, IntegrityError, connection, transaction

from django_leasequeue import db
from django_leasequeue.models import Job
from tests.models import Effect
from tests.support.factories import JobFactory
from tests.support.helpers import failing_statements, in_thread
from tests.support.job_rows import (
    capture_statements,
    claim,
    connection_lost_error,
    deadlock_error,
    ids,
    lock_timeout_error,
    row,
    table,
)
from tests.tasks import add

pytestmark = [
    pytest.mark.core,
    pytest.mark.server,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]


def dispatch(*args, task=add, **options):
    return Job.objects.dispatch(task, args or (1, 2), **options)


# --- The caller's transaction


@pytest.mark.parametrize("dedup", [None, "k"])
def test_job_is_invisible_before_commit(dedup):
    """Other connections can see and claim the job only once its data is committed."""
    with transaction.atomic():
        effect = Effect.objects.create(name="order")
        job = dispatch(dedup=dedup).job
        with in_thread(lambda: (claim(), Job.objects.count())) as other:
            assert other.result() == ([], 0)
    with in_thread(lambda: (ids(claim()), Effect.objects.get().pk)) as other:
        assert other.result() == ([job.id], effect.pk)


@pytest.mark.parametrize("dedup", [None, "k"])
def test_job_is_discarded_on_rollback(dedup):
    """The job is rolled back with the caller's other writes."""
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        Effect.objects.create(name="order")
        dispatch(dedup=dedup)
        raise ZeroDivisionError
    assert claim() == []
    assert table() == {}
    assert not Effect.objects.exists()


@pytest.mark.parametrize("dedup", [None, "k"])
def test_failed_insert_is_raised_inside_atomic_block(dedup):
    """The error reaches the caller before the commit, so everything rolls back together."""
    full = DatabaseError("disk full")
    with pytest.raises(DatabaseError, match="disk full"), transaction.atomic():
        Effect.objects.create(name="order")
        with failing_statements(full, match="INSERT INTO"):
            dispatch(dedup=dedup)
    assert table() == {}
    assert not Effect.objects.exists()


def test_dedup_id_is_free_after_rollback():
    """Rolling back either the transaction or a savepoint frees the dedup id."""
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        dispatch(dedup="k")
        raise ZeroDivisionError
    assert dispatch(dedup="k").added
    with transaction.atomic():
        with pytest.raises(ZeroDivisionError), transaction.atomic():
            assert dispatch(dedup="j").added
            raise ZeroDivisionError
        assert dispatch(dedup="j").added
    assert len(table()) == 2


@pytest.mark.parametrize("depth", [1, 2, 3])
def test_duplicate_leaves_transaction_usable(depth):
    """After a duplicate, the block continues and commits the job and the app's row."""

    def work(left):
        with transaction.atomic():
            if left > 1:
                return work(left - 1)
            first = dispatch(dedup="k")
            second = dispatch(dedup="k")
            Effect.objects.create(name="after")
        return first, second

    first, second = work(depth)
    assert (first.outcome, second.outcome) == ("added", "skipped")
    assert second.job.id == first.job.id
    assert len(table()) == 1
    assert Effect.objects.count() == 1


def test_dispatch_joins_only_its_own_database_transaction():
    """Only a rollback on the job's own database discards the job."""
    there = Job.objects.using("other")
    for here_fails, there_fails, kept in [(1, 0, True), (0, 1, False), (1, 1, False)]:
        try:
            with transaction.atomic(using="default" if here_fails else "other"):
                if here_fails and there_fails:
                    with transaction.atomic(using="other"):
                        there.dispatch(add, [1, 2])
                        raise ZeroDivisionError
                there.dispatch(add, [1, 2])
                raise ZeroDivisionError
        except ZeroDivisionError:
            pass
        assert there.exists() == kept
        assert not Job.objects.exists()
        there.all().delete()


def test_other_database():
    """`using(alias)` and `using(database=alias)` write to and read from that database."""
    here = dispatch(dedup="k").job
    there = Job.objects.using("other").dispatch(add, [1, 2], dedup="k")
    assert there.added
    assert there.job.run_at == row(there.job, using="other")["run_at"]
    again = add.using(database="other", dedup="k").dispatch(1, 2)
    assert again.job.id == there.job.id
    assert not again.added
    assert set(table()) == {here.id}
    assert set(table(using="other")) == {there.job.id}


# --- Database errors


def _insert_fails(error, times):
    return failing_statements(error, times=times, match="INSERT INTO")


@pytest.mark.parametrize("dedup", [None, "k"])
@pytest.mark.parametrize("error", [deadlock_error, lock_timeout_error])
def test_transient_error_is_retried(dedup, error):
    """Outside a transaction, the dispatch retries a deadlock and returns a job."""
    with _insert_fails(error(), 3) as refused:
        assert dispatch(dedup=dedup).added
    assert len(refused) == 3
    assert len(table()) == 1


@pytest.mark.parametrize("dedup", [None, "k"])
def test_transient_error_in_caller_transaction_is_raised(dedup):
    """The database has rolled back more than the dispatch, so only the caller can retry."""
    always = _insert_fails(deadlock_error(), 10**6)
    with pytest.raises(DatabaseError), transaction.atomic(), always as refused:
        dispatch(dedup=dedup)
    assert len(refused) == 1
    assert table() == {}


@pytest.mark.parametrize("dedup", [None, "k"])
def test_dispatch_is_not_retried_after_lost_connection(dedup):
    """The job may have been stored, so a retry could run the task twice."""
    with (
        _insert_fails(connection_lost_error(), 10**6) as refused,
        pytest.raises(DatabaseError),
    ):
        dispatch(dedup=dedup)
    assert len(refused) == 1


@pytest.mark.parametrize("dedup", [None, "k"])
def test_primary_key_violation_is_raised(dedup, monkeypatch):
    """A duplicate primary key, as after a restore, isn't retried like a dedup race."""
    taken = JobFactory()
    insert = db.insert_row
    monkeypatch.setattr(
        db,
        "insert_row",
        lambda rows, new, texts: insert(rows, {**new, "id": taken.pk}, texts),
    )
    with capture_statements() as seen, pytest.raises(IntegrityError):
        dispatch(dedup=dedup)
    assert len([sql for sql in seen if sql.startswith("INSERT")]) == 1
    assert set(table()) == {taken.pk}


def test_stale_read_on_sqlite_fails_immediately():
    """On SQLite, a transaction can't write if another connection wrote after it read.

    The caller gets the database's error immediately, nothing is partly stored, and
    retrying the transaction succeeds. Other databases don't have this restriction.
    """
    connection.ensure_connection()
    deferred = connection.vendor == "sqlite"
    original_mode = connection.transaction_mode if deferred else None
    if deferred:
        connection.transaction_mode = None

    def order(meanwhile):
        with transaction.atomic():
            assert not Effect.objects.filter(name="order").exists()
            meanwhile()
            Effect.objects.create(name="order")
            dispatch(dedup="k")

    def other():
        with in_thread(lambda: dispatch(dedup="j")) as done:
            assert done.result().added

    try:
        if deferred:
            with pytest.raises(DatabaseError, match="locked"):
                order(other)
            assert Effect.objects.count() == 0
            assert [job.dedup_id for job in Job.objects.all()] == ["j"]
            order(lambda: None)
        else:
            order(other)
    finally:
        if deferred:
            connection.transaction_mode = original_mode
    assert {job.dedup_id for job in Job.objects.all()} == {"j", "k"}
    assert Effect.objects.count() == 1
