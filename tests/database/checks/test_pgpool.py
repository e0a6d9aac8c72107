"""Tests for W133 with an imitation of Pgpool-II. tests/crash has those with a real one."""

from types import SimpleNamespace
from unittest import mock

import pytest
from django.core.checks import run_checks
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_leasequeue.checks import pgpool

pytestmark = [
    pytest.mark.server,
    pytest.mark.skipif(connection.vendor != "postgresql", reason="PostgreSQL"),
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]
STANDBY = "pg_stat_replication", "(SELECT) AS standby"
PGPOOL = "pool_version", "server_version"


def imitating(old, new):
    return connection.execute_wrapper(
        lambda execute, sql, *args: execute(sql.replace(old, new), *args)
    )


def has_warning():
    return "leasequeue.W133" in [m.id for m in run_checks(databases=["default"])]


@pytest.fixture
def sessions():
    with mock.patch.object(pgpool, "_new_session_reads_standby") as sessions:
        yield sessions


def test_one_session_on_a_standby_is_enough_for_a_warning(sessions):
    sessions.side_effect = [False, False, True]
    with imitating(*STANDBY), imitating(*PGPOOL):
        assert has_warning()


def test_aurora_may_have_readers_that_do_not_stream(sessions):
    with (
        imitating("pg_stat_replication", "(SELECT LIMIT 0) AS nothing"),
        imitating("aurora_version", "version"),
        imitating(*PGPOOL),
    ):
        assert has_warning()


def test_alias_that_holds_no_jobs_may_read_a_standby(sessions, settings):
    settings.DATABASE_ROUTERS = [SimpleNamespace(db_for_write=lambda model: "other")]
    with imitating(*STANDBY), imitating(*PGPOOL):
        assert not list(pgpool.check_pgpool(connection))


def test_no_warning_if_all_sessions_read_the_primary():
    with imitating(*STANDBY), imitating(*PGPOOL):
        assert not has_warning()


def test_refused_connection_is_ignored(sessions):
    sessions.side_effect = connection.Database.OperationalError
    with imitating(*STANDBY), imitating(*PGPOOL):
        assert not has_warning()


def test_server_without_pgpool_gets_no_extra_connection(sessions):
    with imitating(*STANDBY):
        assert not has_warning()
    sessions.assert_not_called()


def assert_no_failing_statement():
    with CaptureQueriesContext(connection) as queries:
        assert not has_warning()
    assert not any("pool_version" in query["sql"] for query in queries)


def test_server_without_standby_gets_no_failing_statement():
    # Other tests may attach a standby to the shared server.
    with imitating("pg_stat_replication", "(SELECT LIMIT 0) AS nothing"):
        assert_no_failing_statement()


def test_open_transaction_gets_no_failing_statement():
    with imitating(*STANDBY), transaction.atomic():
        assert_no_failing_statement()
