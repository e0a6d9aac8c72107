"""Tests for row locks and isolation levels, verified with a second connection."""

import contextlib
import datetime as dt
import uuid

import pytest
from django.db import OperationalError, connection, connections, transaction

from django_leasequeue import db
from django_leasequeue.db.queries import deletes
from django_leasequeue.db.transactions import read_committed_transaction
from django_leasequeue.models import Job
from tests.admin.pages import create_step
from tests.models import Effect
from tests.support.factories import JobFactory
from tests.support.helpers import in_thread
from tests.support.job_rows import capture_statements, isolation

pytestmark = pytest.mark.server

transactional = pytest.mark.django_db(transaction=True)


@pytest.fixture
def row_locks(db):
    if not connection.features.has_select_for_update:
        pytest.skip("SQLite has no row locks")


def rows():
    return Job._base_manager.using("default")


def execute_sql(sql, conn=connection):
    with conn.cursor() as cursor:
        cursor.execute(sql)


def lock_job_row(job, conn):
    """Lock the job's row on the given connection and leave that transaction open."""
    conn.set_autocommit(False)
    execute_sql(f"SELECT id FROM leasequeue_job WHERE id = {job.pk} FOR UPDATE", conn)


# --- Filtering by primary key and an extra condition

CONDITIONS = [
    {"status": "running"},
    {"status": "running", "processing_until__gt": db.DatabaseNow()},
    {
        "status": "running",
        "processing_until__gt": db.DatabaseNow(dt.timedelta(hours=1)),
    },
    {"processing_token": None},
    {"processing_token": uuid.UUID(int=1), "priority__lt": 3},
    {"dedup_id": "a' OR 1 = 1 -- %s"},
    {},
]


@pytest.mark.parametrize("condition", CONDITIONS, ids=range(len(CONDITIONS)))
def test_with_ids_matches_same_rows_as_filter(condition):
    """filter_by_ids() writes the condition differently in SQL, but it matches the same rows."""
    jobs = [
        JobFactory(),
        JobFactory(dedup_id="a' OR 1 = 1 -- %s"),
        JobFactory(leased=True, processing_token=uuid.UUID(int=1), priority=2),
        JobFactory(expired=True, processing_token=uuid.UUID(int=1), priority=3),
        JobFactory(succeeded=True),
    ]
    ids = [job.pk for job in jobs[:-1]]
    expected = set(rows().filter(pk__in=ids, **condition))
    assert set(db.filter_by_ids(rows(), ids, **condition)) == expected
    assert db.filter_by_ids(rows(), ids, **condition).update(priority=9) == len(
        expected
    )
    assert set(rows().filter(priority=9)) == expected
    assert not db.filter_by_ids(rows(), [], **condition)


# --- Locks


def test_write_by_id_does_not_wait_for_unrelated_row_lock(
    row_locks, transactional_db, second_connection
):
    """Writes skip unrelated rows even when they cover nearly all of a small table."""
    jobs = JobFactory.create_batch(40)
    for job in jobs:
        create_step(job, name="a")
    locked = jobs.pop(2)
    lock_job_row(locked, second_connection)
    execute_sql(
        f"SELECT id FROM leasequeue_step WHERE job_id = {locked.pk} FOR UPDATE",
        conn=second_connection,
    )
    ids = [job.pk for job in jobs]
    writes = {
        "update": lambda: db.filter_by_ids(rows(), ids).update(priority=9),
        "update where": lambda: db.filter_by_ids(rows(), ids, blocked=0).update(
            priority=9
        ),
        "delete": lambda: db.delete_rows(rows().filter(pk__in=ids)),
        "delete where": lambda: db.delete_rows(
            db.filter_by_ids(rows(), ids, blocked=0)
        ),
        "delete steps": lambda: db.delete_related_rows(rows(), ids),
        "delete with signals": lambda: deletes._delete_with_collector(
            rows().filter(pk__in=ids)
        ),
    }
    setting = "innodb_lock_wait_timeout = 1"
    execute_sql(
        f"SET {'lock_timeout = 100' if connection.vendor == 'postgresql' else setting}"
    )
    waited = []
    for name, write in writes.items():
        try:
            with transaction.atomic():
                write()
                transaction.set_rollback(True)
        except OperationalError:
            waited.append(name)
    connection.close()
    second_connection.rollback()
    assert not waited


@transactional
def test_lock_available_skips_locked_rows(row_locks, second_connection):
    """Rows locked by another connection are skipped, and the rest are locked."""
    jobs = JobFactory.create_batch(3)
    lock_job_row(jobs[1], second_connection)
    with transaction.atomic():
        assert db.lock_available_rows(rows().order_by("pk")) == [jobs[0], jobs[2]]
    second_connection.rollback()


@transactional
def test_lock_rows_waits_for_locked_row(row_locks, second_connection):
    """lock_rows() returns the row as the other connection committed it."""
    job = JobFactory()
    lock_job_row(job, second_connection)

    def wait():
        with transaction.atomic():
            return db.lock_rows(rows().filter(pk=job.pk))

    with in_thread(wait) as waiting:
        execute_sql("UPDATE leasequeue_job SET priority = 7", second_connection)
        assert waiting.is_running
        second_connection.commit()
        [seen] = waiting.result()
    assert seen.priority == 7


@transactional
def test_write_transaction_blocks_other_writers_on_sqlite(second_connection):
    """The write lock is taken at the start, so rows can't change between read and write."""
    if connection.features.has_select_for_update:
        pytest.skip("Requires SQLite's database-wide write lock")
    JobFactory()
    execute_sql("PRAGMA busy_timeout = 0", second_connection)
    with db.write_transaction(rows()):
        assert db.blocks_other_writers("default")
        with pytest.raises(Exception, match="locked"):
            execute_sql("UPDATE leasequeue_job SET priority = 7", second_connection)
    execute_sql("UPDATE leasequeue_job SET priority = 7", second_connection)
    assert not db.blocks_other_writers("default")


@transactional
def test_write_transaction_allows_other_writers_with_row_locks(
    row_locks, second_connection
):
    job = JobFactory()
    with db.write_transaction(rows()):
        assert not db.blocks_other_writers("default")
        JobFactory()
        other_update = f"UPDATE leasequeue_job SET priority = 7 WHERE id = {job.pk}"
        execute_sql(other_update, second_connection)


# --- Isolation levels

ISOLATION_LEVELS = [
    "READ UNCOMMITTED",
    "READ COMMITTED",
    "REPEATABLE READ",
    "SERIALIZABLE",
]


@contextlib.contextmanager
def transaction_with_isolation(level):
    if connection.vendor == "mysql":
        execute_sql(f"SET SESSION TRANSACTION ISOLATION LEVEL {level}")
        if connection.mysql_is_mariadb:
            # With snapshot isolation on, a locking read raises an error for rows that
            # are newer than the snapshot. See test_dedup_isolation.py.
            execute_sql("SET SESSION innodb_snapshot_isolation = OFF")
    try:
        with transaction.atomic():
            if connection.vendor != "mysql":
                execute_sql(f"SET TRANSACTION ISOLATION LEVEL {level}")
            yield
    finally:
        if connection.vendor == "mysql":
            execute_sql("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
            if connection.mysql_is_mariadb:
                execute_sql("SET SESSION innodb_snapshot_isolation = DEFAULT")


@transactional
@pytest.mark.parametrize("level", ISOLATION_LEVELS)
def test_reads_are_fresh(row_locks, second_connection, level):
    """reads_see_latest_commits() agrees with whether another connection's commit is visible."""
    with transaction_with_isolation(level):
        assert Job.objects.count() == 0  # takes the snapshot, if any
        fresh = db.reads_see_latest_commits(connections["default"])
        execute_sql(
            "INSERT INTO tests_effect (name, pid) VALUES ('new', 1)", second_connection
        )
        seen = Effect.objects.exists()
        if connection.vendor == "mysql":
            assert db.locking_read_bypasses_snapshot(connection)
            assert Effect.objects.select_for_update().exists()
    if connection.vendor == "mysql":
        # READ UNCOMMITTED doesn't count as fresh, because it sees rows that may be
        # rolled back. SERIALIZABLE doesn't count either: it sees the latest rows, but
        # only by turning every read into a locking read.
        assert (fresh, seen) == (level == "READ COMMITTED", level != "REPEATABLE READ")
    else:
        assert not db.locking_read_bypasses_snapshot(connection)
        assert fresh == seen == level.startswith("READ")
    assert db.reads_see_latest_commits(connections["default"])


@transactional
def test_reads_are_fresh_outside_of_transactions():
    """In autocommit mode, each statement is its own transaction at any isolation level."""
    assert db.reads_see_latest_commits(connections["default"])


@transactional
def test_read_committed_only_affects_its_own_transaction(row_locks):
    """Later transactions, even in on_commit callbacks, use the configured isolation level."""
    seen = []

    def note():
        with transaction.atomic():
            seen.append(db.reads_see_latest_commits(connections["default"]))

    with isolation("repeatable read"):
        with read_committed_transaction("default"):
            transaction.on_commit(note)
        note()
        with (
            contextlib.suppress(ZeroDivisionError),
            read_committed_transaction("default"),
        ):
            raise ZeroDivisionError
        note()
    assert seen == [False, False, False]


@transactional
def test_reads_are_fresh_without_autocommit(row_locks):
    """A transaction started by turning off autocommit is detected too."""
    transaction.set_autocommit(False)
    try:
        assert db.reads_see_latest_commits(connections["default"])
        transaction.rollback()
        session = "SESSION " if connection.vendor == "mysql" else ""
        execute_sql(f"SET {session}TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        assert not db.reads_see_latest_commits(connections["default"])
    finally:
        transaction.rollback()
        transaction.set_autocommit(True)
        connection.close()


def test_count_skipped_does_not_wait_for_missing_row():
    """A locked row is retried until the timeout, but a deleted row is not."""
    rows = Job.objects.all()
    with capture_statements() as sent:
        counted = db.record_skipped_duplicate(rows, 10**9, 3600)
    assert not counted
    assert len(sent) <= 6
