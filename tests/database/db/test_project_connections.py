"""On the project's connections, every statement goes through Django's ordinary cursor."""

import contextlib
import os
from unittest import mock

import pytest
from django.db import connection, connections, transaction

from django_leasequeue import db
from django_leasequeue.db.transactions import has_open_transaction
from django_leasequeue.models import Job
from tests.settings import USES_PSYCOPG2
from tests.support import tour
from tests.support.databases.drivers import skip_with_psycopg2
from tests.support.job_rows import (
    append_comment,
    capture_statements,
    override_connection_options,
    prepend_statement,
)
from tests.tasks import add

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]
on_postgres = pytest.mark.skipif(
    connection.vendor != "postgresql", reason="PostgreSQL only"
)


@pytest.fixture(autouse=True)
def register_tour_tasks(settings):
    settings.LEASEQUEUE = {"TASK_MODULES": ["tests.support.tour"]}


def query(sql, params=None):
    with connection.cursor() as cursor:
        cursor.execute(sql, params)
        return cursor.fetchall() if cursor.description else None


@contextlib.contextmanager
def driver_statements():
    """Yield a list that collects every statement that reaches the database driver."""
    seen = []
    if connection.vendor == "sqlite":
        connection.connection.set_trace_callback(seen.append)
        yield seen
        connection.close()
        # Ignore COMMIT, which Django sends directly through the driver, and the
        # internal statements of virtual tables, which the trace shows as comments.
        seen[:] = [sql for sql in seen if not sql.startswith(("COMMIT", "--"))]
        return
    driver = connection.Database
    is_psycopg3 = driver.__name__ == "psycopg"
    if USES_PSYCOPG2:
        # psycopg2's own class is written in C, and can't be patched.
        base = type("Cursor", (driver.extensions.cursor,), {})
        connection.connection.cursor_factory = base
    else:
        base = driver.Cursor if is_psycopg3 else driver.cursors.BaseCursor
    execute, cursor_class = base.execute, type(connection.connection.cursor())

    def record(cursor, sql, *args, **kwargs):
        assert type(cursor) is cursor_class
        assert not (is_psycopg3 and cursor.connection.pgconn.pipeline_status)
        seen.append(sql)
        return execute(cursor, sql, *args, **kwargs)

    with mock.patch.object(base, "execute", record):
        yield seen


def test_wrapper_sees_every_statement_that_reaches_the_driver(admin_client):
    connection.ensure_connection()
    with driver_statements() as sent, capture_statements() as seen:
        tour.dispatch_jobs("first")
        Job.objects.all().cancel()
        assert not has_open_transaction(connection)
        with transaction.atomic():
            tour.dispatch_jobs("second")
        Job.objects.all().cancel()
        Job.objects.all().remove()
        tour.use_the_admin(admin_client)
    if connection.vendor == "sqlite":  # its trace inlines the parameters
        sent, seen = ([sql.split()[0] for sql in each] for each in (sent, seen))
    assert sent == seen


def test_configured_cursor_is_used_without_wrappers():
    """A tracer that instruments the driver must be able to see and time each INSERT."""
    connection.ensure_connection()
    with (
        mock.patch.object(connections["default"], "execute_wrappers", []),
        driver_statements() as sent,
    ):
        for _ in range(3):
            add.dispatch(1, 2)
        Job.objects.dispatch_many(add.spec(number, 0) for number in range(100))
    assert sum(sql.startswith("INSERT") for sql in sent) == 4


@on_postgres
def test_wrapper_may_prepend_a_statement(admin_client):
    with connection.execute_wrapper(prepend_statement):
        tour.exercise_all_features(admin_client)


@pytest.mark.slow
def test_wrapper_may_append_a_comment(admin_client):
    with connection.execute_wrapper(append_comment):
        tour.exercise_all_features(admin_client)


@on_postgres
@pytest.mark.parametrize("wrapper", [prepend_statement, append_comment])
def test_lock_timeout_is_set_and_restored_under_a_wrapper(wrapper):
    with connection.execute_wrapper(wrapper), transaction.atomic():
        with db.atomic_with_lock_timeout("default", 3):
            assert query("SHOW lock_timeout") == [("3s",)]
        assert query("SHOW lock_timeout") == [("0",)]


@on_postgres
@pytest.mark.parametrize("threshold", [pytest.param(None, marks=pytest.mark.slow), 0])
@skip_with_psycopg2
def test_server_side_binding(admin_client, threshold):
    with override_connection_options(
        server_side_binding=True, prepare_threshold=threshold
    ):
        tour.exercise_all_features(admin_client)


@on_postgres
@pytest.mark.parametrize(
    ("options", "prepared"),
    [
        ({}, []),
        ({"prepare_threshold": 5}, []),
        ({"server_side_binding": True}, []),
        (
            {"server_side_binding": True, "prepare_threshold": 5},
            ["INSERT", "SELECT", "UPDATE"],
        ),
    ],
)
@skip_with_psycopg2
def test_dispatch_is_only_prepared_if_django_options_enable_it(options, prepared):
    with override_connection_options(**options):
        for number in range(10):
            add.using(dedup=str(number)).dispatch(1, 2)
            add.using(dedup="0").dispatch(1, 2)
        rows = query("SELECT statement FROM pg_prepared_statements")
    assert sorted({sql.split()[0] for (sql,) in rows}) == prepared


@pytest.mark.skipif(
    connection.vendor != "mysql",
    reason="Other drivers report an open transaction without a query",
)
def test_open_transaction_check_preserves_isolation_level():
    level = "SET SESSION TRANSACTION ISOLATION LEVEL READ UNCOMMITTED"
    with override_connection_options(isolation_level=None, init_command=level):
        connection.ensure_connection()
        other = connection.copy()
        with contextlib.closing(other), other.cursor() as cursor:
            job = add.dispatch(1, 2).job
            cursor.execute("BEGIN")
            cursor.execute("DELETE FROM leasequeue_job WHERE id = %s", [job.pk])
            assert not has_open_transaction(connection)
            # Only READ UNCOMMITTED sees the other connection's uncommitted DELETE.
            assert not Job.objects.exists()


@pytest.fixture
def table_role():
    """Connect as a role with privileges on the tables, but none on their sequences."""
    role = f"tables_only_{os.urandom(4).hex()}"
    query(f"CREATE ROLE {role}")
    query(
        f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role}"
    )
    with override_connection_options(assume_role=role):
        yield
    query(f"DROP OWNED BY {role}")
    query(f"DROP ROLE {role}")


@on_postgres
def test_role_without_sequence_privileges(admin_client, table_role):
    assert db.reserve_ids(Job.objects.all(), 1) is None
    tour.exercise_all_features(admin_client)


@on_postgres
def test_ids_are_reserved_from_sequence_if_permitted():
    """Reserving the ids avoids inserting the batch twice."""
    with capture_statements() as sent:
        Job.objects.dispatch_many(add.using(dedup=key).spec(1, 2) for key in "ba")
    assert sum(sql.startswith("INSERT") for sql in sent) == 1
