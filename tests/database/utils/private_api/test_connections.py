"""The internals of Django's connections and of the drivers mean what the package assumes."""

import os
import stat
import sys
from contextlib import closing
from unittest import mock

import pytest
from django.conf import settings
from django.db import (
    Error,
    ProgrammingError,
    connection,
    connections,
)
from django.db.utils import load_backend
from django.test.utils import CaptureQueriesContext

from django_leasequeue.models import Job, Queue
from django_leasequeue.utils.private_api import connections as private
from django_leasequeue.utils.private_api import mysql, postgresql
from tests.support.databases.drivers import skip_with_psycopg2
from tests.support.helpers import together

pytestmark = [pytest.mark.core, pytest.mark.server]

on_postgresql = pytest.mark.skipif(
    connection.vendor != "postgresql", reason="PostgreSQL only"
)
on_servers = pytest.mark.skipif(
    connection.vendor == "sqlite", reason="SQLite has no server"
)


@pytest.fixture
def fresh():
    """Return a connection that has not been opened yet."""
    with closing(connection.copy()) as fresh:
        yield fresh


def fetch_value(connection, sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0]


def test_first_execute_wrapper_is_the_outermost(fresh):
    calls = []

    def make_wrapper(name):
        def wrapper(execute, *arguments):
            calls.append(
                (name, private.is_execute_wrapper_caller_frame(sys._getframe(1)))
            )
            return execute(*arguments)

        return wrapper

    fresh.ensure_connection()
    with fresh.execute_wrapper(make_wrapper("project")):
        private.get_execute_wrappers(fresh).insert(0, make_wrapper("package"))
        fetch_value(fresh, "SELECT 1")
    fetch_value(fresh, "SELECT 1")
    assert calls == [("package", True), ("project", False), ("package", True)]


def test_connect_calls_the_hooks_of_the_instance(fresh):
    assert not private.overrides_get_new_connection(fresh)
    driver = private.open_driver_connection(fresh)
    assert fresh.connection is None
    factory = mock.Mock(return_value=driver)
    private.set_connection_factory(fresh, factory)
    fresh.init_connection_state = mock.Mock(wraps=fresh.init_connection_state)

    fresh.ensure_connection()
    assert fresh.connection is driver
    factory.assert_called_once_with(fresh.get_connection_params())
    fresh.init_connection_state.assert_called_once_with()


def test_connect_sets_its_flag_before_it_asks_for_the_parameters(fresh):
    get_params, seen = fresh.get_connection_params, []

    def look():
        seen.append(private.is_connecting(fresh))
        return get_params()

    fresh.get_connection_params = look
    fresh.ensure_connection()
    look()
    with closing(fresh.connection):
        private.detach_driver_connection(fresh)
    private.clear_connecting_flag(fresh)
    look()
    assert seen == [True, False, False]


@on_servers
def test_isolation_level_comes_from_the_settings(fresh):
    level = 4 if connection.vendor == "postgresql" else "serializable"
    fresh.settings_dict["OPTIONS"]["isolation_level"] = level
    fresh.ensure_connection()
    assert private.get_isolation_level(fresh) == level
    if connection.vendor == "mysql":
        # Without a level, Django's setup sends no statement for it.
        private.set_isolation_level(fresh, None)
        with CaptureQueriesContext(fresh) as queries:
            fresh.init_connection_state()
        assert not any("ISOLATION" in query["sql"] for query in queries)


def test_error_leads_to_its_connection(fresh):
    fresh.ensure_connection()
    assert not private.has_had_errors(fresh)
    with pytest.raises(ProgrammingError) as raised, fresh.wrap_database_errors:
        raise fresh.Database.ProgrammingError
    assert private.find_connection_for_error(raised.value) is fresh
    assert private.find_connection_for_error(Error()) is None
    assert private.has_had_errors(fresh) and fresh.is_usable()

    with closing(fresh.connection) as driver:
        private.detach_driver_connection(fresh)
        assert not private.has_had_errors(fresh)
        fresh.ensure_connection()
        assert fresh.connection is not driver


def test_extended_max_age_keeps_the_connection_open(fresh):
    fresh.settings_dict["CONN_MAX_AGE"] = 0
    fresh.ensure_connection()
    # The package replaces close() on the instance, too.
    with mock.patch.object(fresh, "close", wraps=fresh.close) as close:
        private.extend_conn_max_age(fresh, 3600)
        fresh.close_if_unusable_or_obsolete()
        close.assert_not_called()
        private.extend_conn_max_age(fresh, -3601)
        fresh.close_if_unusable_or_obsolete()
        close.assert_called_once_with()
    assert fresh.connection is None


def test_wrapped_cursor_logs_queries_until_the_log_is_cleared(fresh, settings):
    def execute(sql):
        with private.wrap_cursor(fresh, fresh.cursor().cursor) as cursor:
            cursor.execute(sql)

    execute("SELECT 1")
    with pytest.raises(Error):
        execute("not SQL")
    settings.DEBUG = True
    execute("SELECT 2")
    assert [query["sql"] for query in fresh.queries] == ["SELECT 2"]
    with CaptureQueriesContext(fresh):
        private.clear_query_log(fresh)
    assert fresh.queries
    private.clear_query_log(fresh)
    assert fresh.queries == []


def test_connection_shares_the_settings_of_the_project():
    assert connections.settings["default"] is settings.DATABASES["default"]
    assert connection.settings_dict is connections.settings["default"]
    backend = load_backend(connection.settings_dict["ENGINE"])
    assert type(connections["default"]) is backend.DatabaseWrapper


@pytest.mark.skipif(connection.vendor != "mysql", reason="MySQL and MariaDB only")
def test_reset_connection_clears_the_session(fresh):
    session = fetch_value(fresh, "SELECT @id := CONNECTION_ID()")
    assert mysql.reset_connection(fresh.connection)
    assert fetch_value(fresh, "SELECT @id") is None
    assert fetch_value(fresh, "SELECT CONNECTION_ID()") == session


def test_shared_connection_can_be_used_by_another_thread(fresh):
    def query(_):
        own, connections["default"] = connections["default"], fresh
        try:
            with connection.cursor() as cursor:
                cursor.execute("SELECT 1")
                return cursor.db, cursor.fetchone()[0]
        finally:
            connections["default"] = own

    with pytest.raises(Error, match="same thread"):
        together(1, query)
    private.allow_thread_sharing(fresh)
    assert together(1, query) == [(fresh, 1)]


def test_connection_handler_lists_and_closes_the_connections_of_a_thread():
    def check(_):
        assert connections.all(initialized_only=True) == []
        own = connections["default"]
        own.ensure_connection()
        assert connections.all(initialized_only=True) == [own]
        connections.close_all()
        return own.connection

    assert together(1, check) == [None]


def test_connection_describes_its_database():
    vendor, features, name = (
        connection.vendor,
        connection.features,
        connection.display_name,
    )
    version = fetch_value(
        connection,
        "SELECT sqlite_version()" if vendor == "sqlite" else "SELECT VERSION()",
    )
    assert ".".join(map(str, connection.get_database_version()[:2])) in version
    if vendor == "mysql":
        assert (
            connection.mysql_is_mariadb == ("MariaDB" in version) == (name == "MariaDB")
        )
        assert connection.mysql_version == connection.get_database_version()
    assert name in {"SQLite", "PostgreSQL", "MySQL", "MariaDB"}
    if vendor == "sqlite":
        in_memory = connection.copy()
        in_memory.settings_dict["NAME"] = ":memory:"
        assert in_memory.is_in_memory_db() and not connection.is_in_memory_db()
    if vendor == "postgresql":
        assert connection.timezone_name == fetch_value(connection, "SHOW TIME ZONE")

    assert features.has_select_for_update == (vendor != "sqlite")
    assert features.has_select_for_update_skip_locked == (vendor != "sqlite")
    assert features.supports_partial_indexes == (vendor != "mysql")
    assert features.supports_update_conflicts_with_target == (vendor != "mysql")
    assert features.can_return_columns_from_insert == (name != "MySQL")
    assert features.can_return_rows_from_bulk_insert == (name != "MySQL")

    table, quote = Job._meta.db_table, connection.ops.quote_name
    assert (
        fetch_value(connection, f"SELECT COUNT({quote('group')}) FROM {quote(table)}")
        == 0
    )
    with connection.cursor() as cursor:
        assert table in connection.introspection.table_names(cursor)
        columns = connection.introspection.get_table_description(cursor, table)
    assert "group" in {column.name for column in columns}


@on_servers
def test_fileno_is_the_socket_of_the_driver():
    connection.ensure_connection()
    assert stat.S_ISSOCK(os.fstat(connection.connection.fileno()).st_mode)


@on_postgresql
@skip_with_psycopg2
def test_driver_knows_its_pool_while_it_is_checked_out(fresh):
    assert postgresql.get_owning_pool(connection, connection.connection) is None
    fresh.settings_dict["OPTIONS"]["pool"] = {"min_size": 1, "max_size": 1}
    try:
        fresh.ensure_connection()
        driver, pool = fresh.connection, postgresql.get_configured_pool(fresh)
        assert postgresql.get_pools_by_alias() == {"default": pool}
        assert postgresql.get_owning_pool(fresh, driver) is pool
        fresh.close()
        assert postgresql.get_owning_pool(fresh, driver) is None
        with pytest.raises(AttributeError, match="_pool"):
            postgresql.get_owning_pool(fresh, object())
        # A forked process relies on this to get a pool of its own.
        postgresql.get_pools_by_alias().clear()
        pool.close()
        assert postgresql.get_configured_pool(fresh) is not pool
    finally:
        fresh.close_pool()


@on_postgresql
def test_configure_session_sets_the_time_zone_and_role(fresh):
    role = fresh.settings_dict["OPTIONS"]["assume_role"] = fetch_value(
        connection, "SELECT USER"
    )
    fresh.ensure_connection()
    with fresh.cursor() as cursor:
        cursor.execute("RESET ROLE; SET TIME ZONE 'Asia/Kathmandu'")
    postgresql.configure_session(fresh, fresh.connection)
    assert fetch_value(fresh, "SHOW TIME ZONE") == fresh.timezone_name
    assert fetch_value(fresh, "SHOW ROLE") == role


@on_postgresql
def test_iterator_counts_as_a_named_cursor():
    def check(_):
        list(Queue.objects.all())
        before = postgresql.has_used_named_cursors(connection)
        list(Queue.objects.iterator())
        return before, postgresql.has_used_named_cursors(connection)

    assert together(1, check) == [(False, True)]


@on_postgresql
@skip_with_psycopg2
def test_server_binding_cursor_prepares_statements(fresh):
    fresh.ensure_connection()
    assert postgresql.uses_psycopg3() is True
    fresh.connection.prepare_threshold = 0
    with postgresql.create_server_binding_cursor(fresh.connection) as cursor:
        assert cursor.execute("SELECT %s + 1", [1]).fetchall() == [(2,)]
    prepared = fetch_value(fresh, "SELECT statement FROM pg_prepared_statements")
    assert prepared == "SELECT $1 + 1"


@on_postgresql
@skip_with_psycopg2
def test_message_lists_hold_handlers_and_notifications(fresh):
    fresh.ensure_connection()
    driver, received = fresh.connection, []
    driver.execute("LISTEN private_api; NOTIFY private_api")
    driver.add_notice_handler(received.append)
    driver.add_notify_handler(received.append)

    lists = postgresql.get_notice_and_notify_lists(driver)
    assert [len(items) for items in lists.values()] == [1, 1, 1]
    for items in lists.values():
        items.clear()
    assert list(driver.notifies(timeout=0)) == []
    driver.execute("NOTIFY private_api; DO $$ BEGIN RAISE WARNING 'unheard'; END $$")
    assert received == []


@on_postgresql
def test_script_returns_the_row_count_of_its_last_statement(fresh):
    fresh.ensure_connection()
    script = "SELECT 1; SELECT generate_series(1, 3)"
    assert postgresql.execute_script(fresh.connection, script) == 3


@on_postgresql
def test_third_party_backend_may_lack_a_level_and_have_its_own_pool(fresh):
    class Backend(type(fresh)):
        pool = "of the backend"

        def get_new_connection(self, params):
            return self.Database.connect(**params)

        def init_connection_state(self):
            pass

    other = Backend(fresh.settings_dict)
    other.ensure_connection()
    with closing(other.connection) as driver:
        assert private.get_isolation_level(other) is None
        assert postgresql.get_owning_pool(other, driver) is None


@on_postgresql
@skip_with_psycopg2
def test_pool_is_recognized_under_another_vendor_name(fresh):
    fresh.vendor = "cockroachdb"
    fresh.settings_dict["OPTIONS"]["pool"] = {"min_size": 1, "max_size": 1}
    try:
        fresh.ensure_connection()
        assert postgresql.get_owning_pool(fresh, fresh.connection) is fresh.pool
    finally:
        fresh.close()
        fresh.close_pool()
