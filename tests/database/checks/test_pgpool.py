"""Tests for W133 with an imitation of Pgpool-II. tests/crash has those with a real one."""

from contextlib import closing
from unittest import mock

import pytest
from django.core.checks import run_checks
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_leasequeue.checks import pgpool
from tests.support.databases.private_server import override_default_database
from tests.support.databases.proxy import Proxy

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
def proxy():
    entry = connection.settings_dict
    with (
        closing(Proxy(entry["HOST"], int(entry["PORT"]))) as proxy,
        override_default_database(HOST="127.0.0.1", PORT=proxy.port),
    ):
        yield


@pytest.fixture
def sessions():
    with mock.patch.object(pgpool, "_new_session_reads_standby") as sessions:
        yield sessions


def test_one_session_on_a_standby_is_enough_for_a_warning(proxy, sessions):
    sessions.side_effect = [False, False, True]
    with imitating(*STANDBY), imitating(*PGPOOL):
        assert has_warning()


def test_no_warning_if_all_sessions_read_the_primary(proxy):
    with imitating(*STANDBY), imitating(*PGPOOL):
        assert not has_warning()


def test_refused_connection_is_ignored(proxy, sessions):
    sessions.side_effect = connection.Database.OperationalError
    with imitating(*STANDBY), imitating(*PGPOOL):
        assert not has_warning()


def test_other_proxy_gets_no_extra_connection(proxy, sessions):
    with imitating(*STANDBY):
        assert not has_warning()
    sessions.assert_not_called()


def assert_no_failing_statement():
    with CaptureQueriesContext(connection) as queries:
        assert not has_warning()
    assert not any("pool_version" in query["sql"] for query in queries)


def test_direct_connection_gets_no_failing_statement():
    with imitating(*STANDBY):
        assert_no_failing_statement()


def test_server_without_standby_gets_no_failing_statement(proxy):
    # Other tests may attach a standby to the shared server.
    with imitating("pg_stat_replication", "(SELECT LIMIT 0) AS nothing"):
        assert_no_failing_statement()


def test_open_transaction_gets_no_failing_statement(proxy):
    with imitating(*STANDBY), transaction.atomic():
        assert_no_failing_statement()
