"""Tests for POOL_MODE, and for cancelling statements behind proxies."""

import contextlib
from unittest import mock

import pytest
from django.db import Error, connection, connections, transaction

from django_leasequeue.checks.databases import check_server_configuration
from django_leasequeue.conf import conf
from django_leasequeue.management.commands import runjobs
from django_leasequeue.worker.connections.cancel_requests import (
    cancel_statement,
    identify_session,
    tag_statement,
)
from django_leasequeue.worker.connections.proxies import get_pool_mode
from django_leasequeue.worker.connections.statement_cancel import StatementCanceller
from tests.database.worker.connections.test_sessions import get_driver_connections
from tests.models import Effect
from tests.settings import USES_PSYCOPG2
from tests.support.databases.drivers import made_up_backend_pid
from tests.support.helpers import in_thread
from tests.support.time_limits import SlowStatement

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]
postgresql = pytest.mark.skipif(connection.vendor != "postgresql", reason="PostgreSQL")
mysql = pytest.mark.skipif(connection.vendor != "mysql", reason="MySQL and MariaDB")
server = pytest.mark.skipif(connection.vendor == "sqlite", reason="Needs a server")


@pytest.fixture
def proxy():
    connections.close_all()
    with made_up_backend_pid():
        yield
    connections.close_all()


@contextlib.contextmanager
def run_tracked(slow):
    """Run the statement as a task with a time limit does. Yield its connection and thread."""
    used = []

    def send():
        used.append(connections["default"])
        with StatementCanceller(lambda: None).track_connections():
            try:
                slow.run()
            except Error:
                return "cancelled"
        return "finished"

    with in_thread(send) as thread:
        try:
            slow.wait_until_running()
            yield used[0], thread
        finally:
            slow.__exit__()


@pytest.mark.parametrize("value", ["statement", True, [], {"typo": "session"}])
def test_invalid_pool_mode_is_reported(settings, value):
    settings.LEASEQUEUE = {"POOL_MODE": value}
    [error] = conf.get_errors()
    assert "POOL_MODE" in error.message
    list(check_server_configuration(connection, ["leasequeue_job"]))


@postgresql
def test_pool_mode_is_set_for_each_alias(proxy, settings):
    settings.LEASEQUEUE = {"POOL_MODE": {"other": "session"}}
    assert get_pool_mode(connections["default"]) == "unknown"
    assert get_pool_mode(connections["other"]) == "session"


@postgresql
@pytest.mark.parametrize("mode", [None, "session", "transaction"])
def test_w120_and_startup_name_the_setting(proxy, settings, caplog, mode):
    settings.LEASEQUEUE = {"POOL_MODE": mode}
    messages = check_server_configuration(connection, [])
    ids = [message.id for message in messages if "POOL_MODE" in message.hint]
    assert ids == ([] if mode == "session" else ["leasequeue.W120"])
    with caplog.at_level("INFO"):
        runjobs._report_unknown_proxy("default")
    assert ("POOL_MODE" in caplog.text) is (mode is None)


@postgresql
@pytest.mark.parametrize("has_key", [True, False])
def test_statement_is_cancelled_if_proxy_drops_cancel_requests(proxy, has_key):
    error = None if has_key else connection.Database.OperationalError
    method = "cancel" if USES_PSYCOPG2 else "cancel_safe"
    connection.ensure_connection()
    with (
        mock.patch.object(type(connection.connection), method, side_effect=error),
        SlowStatement() as slow,
        SlowStatement("other") as unrelated,
        run_tracked(slow) as (used, thread),
        run_tracked(unrelated) as (_, stranger),
    ):
        cancel_statement(used, is_thread_idle=False)
        assert thread.result() == "cancelled"
        unrelated.__exit__()
        assert stranger.result() == "finished"


@postgresql
@pytest.mark.parametrize("mode", [None, "session", "transaction"])
def test_made_up_id_is_not_reported_to_the_supervisor(proxy, settings, mode):
    settings.LEASEQUEUE = {"POOL_MODE": mode}
    assert identify_session(connection) is None
    assert ("/*" in tag_statement(connection, "SELECT 1")) is (mode != "transaction")


@postgresql
def test_tag_is_visible_and_changes_no_result(proxy):
    from django.db.backends.postgresql.psycopg_any import sql

    rest = "%s::text, query FROM pg_stat_activity WHERE pid = PG_BACKEND_PID()"
    statements = [
        f"-- a report\nSELECT {rest}",
        f"/* a\n/* nested */ report */ (SELECT {rest})",
        f"SELECT {rest} {'AND TRUE ' * 500}",
        sql.SQL("SELECT {}").format(sql.SQL(rest)),
        f"SELECT /*+ hint */ {rest}",
    ]
    with (
        StatementCanceller(lambda: None).track_connections(),
        connection.cursor() as cursor,
    ):
        for statement in statements:
            cursor.execute(statement, ["100%"])
            value, query = cursor.fetchone()
            assert value == "100%"
            assert "/* leasequeue" in query
        assert query.startswith("SELECT /*+ hint */")
        cursor.executemany("SELECT %s", [[1], [2]])
        assert cursor.rowcount == 2


@postgresql
def test_direct_connection_is_reset_in_transaction_mode(settings, caplog):
    settings.LEASEQUEUE = {"POOL_MODE": "transaction"}
    seen = []

    def use_session():
        with connection.cursor() as cursor:
            cursor.execute("SELECT CURRENT_SETTING('app.tenant', TRUE)")
            seen.extend(cursor.fetchone())
            cursor.execute("SET app.tenant = 'a'")

    get_driver_connections(use_session, use_session)
    assert seen == [None, ""]
    runjobs._verify_pool_mode("default")
    assert not caplog.text


@postgresql
@pytest.mark.parametrize("mode", ["session", "transaction"])
def test_startup_warns_if_sessions_are_not_shared(proxy, settings, caplog, mode):
    settings.LEASEQUEUE = {"POOL_MODE": mode}
    runjobs._verify_pool_mode("default")
    assert ("own session" in caplog.text) is (mode == "transaction")


@mysql
def test_unused_connection_is_not_reported_as_uncancellable():
    connections.close_all()
    connection.ensure_connection()
    canceller = StatementCanceller(lambda: None, may_query=False)
    with (
        mock.patch(f"{StatementCanceller.__module__}.log_cancel_failure") as log,
        canceller.track_connections(),
    ):
        canceller._send_cancel_requests([connections["default"]], None)
    log.assert_not_called()


@pytest.mark.parametrize("is_identified", [False, True])
def test_passive_canceller_sends_only_the_tasks_own_sql(request, is_identified):
    connections.close_all()
    if connection.vendor == "postgresql":
        request.getfixturevalue("proxy")
    connection.ensure_connection()
    identify_session(connection, may_query=is_identified)
    canceller, spy = StatementCanceller(lambda: None), mock.Mock()
    canceller.is_passive = True
    with (
        connection.cursor() as cursor,
        connection.execute_wrapper(spy),
        canceller.track_connections(),
    ):
        cursor.execute("SELECT 1")
    assert [call.args[1] for call in spy.call_args_list] == ["SELECT 1"]


def test_statements_of_a_direct_connection_are_not_tagged():
    identify_session(connection)
    assert tag_statement(connection, "SELECT 1") == "SELECT 1"


@mysql
def test_id_of_a_mysql_proxy_is_killed_through_the_proxy():
    connections.close_all()
    with SlowStatement() as slow, run_tracked(slow) as (used, thread):
        other_id = identify_session(used).id
        connection.connection.thread_id = lambda: other_id
        identify_session(connection)
        cancel_statement(connections["default"], is_thread_idle=False)
        assert thread.result() == "cancelled"
    connections.close_all()


@server
@pytest.mark.parametrize("may_query", [True, False])
def test_server_is_identified_inside_a_transaction(may_query):
    connections.close_all()
    canceller = StatementCanceller(lambda: None, may_query)
    with transaction.atomic(), canceller.track_connections():
        with connection.cursor() as cursor:
            cursor.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        assert not Effect.objects.exists()
    [session] = canceller.database_sessions
    assert session.server
