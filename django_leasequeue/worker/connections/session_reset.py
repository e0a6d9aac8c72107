"""Reset a database session, so that one job's changes to it don't affect the next job.

PostgreSQL, MySQL and MariaDB can reset a session on the server. SQLite can't, so its
connection is only reused if SQLite's parser has reported no statement that changes the
session, and if no statement is unfinished.

No SQL text is inspected. So it doesn't matter whether the session was changed by a
statement, a function, a trigger or directly through the driver.
"""

import re
import sqlite3
import weakref
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper

from django_leasequeue.db.transactions import isolation_variable_name
from django_leasequeue.utils.private_api.connections import (
    get_isolation_level,
    overrides_get_new_connection,
    set_isolation_level,
)
from django_leasequeue.utils.private_api.mysql import reset_connection
from django_leasequeue.utils.private_api.postgresql import (
    configure_session,
    execute_script,
    get_configured_pool,
    get_notice_and_notify_lists,
    has_used_named_cursors,
)
from django_leasequeue.worker.connections.proxies import (
    IDENTITY_SQL,
    get_pool_mode,
    store_identity,
)

# Attributes of the drivers' connections that affect all later cursors and transactions.
_DRIVER_ATTRIBUTES_TO_RESTORE = (
    "cursor_factory",
    "cursorclass",
    "deferrable",
    "encoding",
    "isolation_level",
    "prepare_threshold",
    "read_only",
    "readonly",
    "row_factory",
    "text_factory",
)


def create_session_resetter(
    connection: BaseDatabaseWrapper, driver: Any, params: dict[str, Any]
) -> "SessionResetter | None":
    """Return an object that resets this connection's session, or None if that isn't possible.

    `connection` is Django's wrapper, whose get_new_connection(params) has just returned
    `driver`.
    """
    if (
        overrides_get_new_connection(connection)
        and get_configured_pool(connection) is None
    ):
        # A third-party backend's get_new_connection() may pick a tenant, or configure the
        # session, which a reset would undo. So only reset the session if there is a pool,
        # because that method then runs again each time the connection is reused.
        return None
    if connection.vendor == "postgresql":
        return _PostgreSQLSessionResetter(connection, driver)
    if connection.vendor == "sqlite" and not connection.is_in_memory_db():  # type: ignore[attr-defined]
        return _SQLiteSessionResetter(connection, driver)
    if connection.vendor == "mysql" and not _may_have_init_command_in_file(params):
        with suppress(driver.Error):  # A proxy may not understand the resetter's query.
            return _MySQLSessionResetter(connection, driver, params)
    return None


class SessionResetter:
    """Resets the session of one driver connection, so that the connection can be reused."""

    def __init__(self, connection: BaseDatabaseWrapper, driver: Any) -> None:
        self.connection, self.driver = connection, driver
        self._initial_driver_options = {
            name: getattr(driver, name)
            for name in _DRIVER_ATTRIBUTES_TO_RESTORE
            if hasattr(driver, name)
        }

    def reset(self) -> bool:
        """Reset the session. Return False if the connection must be closed instead.

        Call this outside a transaction. If it raises a database error, the connection
        must be closed too.
        """
        driver = self.driver
        for name, value in self._initial_driver_options.items():
            if getattr(driver, name) != value:
                setattr(driver, name, value)
        return self._reset_server_session()

    def prepare_for_reuse(self) -> bool:
        """Repeat the setup of a new connection. Return False if this one can't be reused."""
        raise NotImplementedError

    def mark_setup_complete(self) -> None:
        """Record that Django and the connection_created receivers have set up the session."""

    def _reset_server_session(self) -> bool:
        raise NotImplementedError


# --- PostgreSQL

# SQL that resets a PostgreSQL session. DISCARD ALL would be shorter, but has two
# drawbacks. It also drops cached plans and psycopg's prepared statements, which are
# worth keeping. And it must be sent alone, so setting the time zone would take a second
# round trip.
_DISCARD_STATE_SQL = (
    "SET SESSION AUTHORIZATION DEFAULT; RESET ROLE; RESET ALL; UNLISTEN *; "
    "DISCARD TEMP; DISCARD SEQUENCES; "
)
_ADVISORY_UNLOCK_SQL = "SELECT pg_catalog.pg_advisory_unlock_all()"
_DROP_CURSORS_AND_PREPARED_SQL = f"CLOSE ALL; DEALLOCATE ALL; {_ADVISORY_UNLOCK_SQL}"
# This query returns no row if the session still has cursors or statements created by PREPARE.
_CHECK_CURSORS_AND_PREPARED_SQL = (
    f"{_ADVISORY_UNLOCK_SQL} WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_cursors) "
    "AND NOT EXISTS (SELECT FROM pg_catalog.pg_prepared_statements WHERE from_sql)"
)
# The parameters that PgBouncer can remember for a client, and set in each session that it lends.
_CLIENT_PARAMETERS = (
    "application_name client_encoding DateStyle default_transaction_read_only IntervalStyle "
    "scram_iterations search_path session_authorization standard_conforming_strings TimeZone"
)


class _PostgreSQLSessionResetter(SessionResetter):
    def __init__(self, connection: BaseDatabaseWrapper, driver: Any) -> None:
        super().__init__(connection, driver)
        self._isolation_level = get_isolation_level(connection)
        self._pool = get_configured_pool(connection)
        self._initial_handlers_and_messages = {
            name: list(items)
            for name, items in get_notice_and_notify_lists(driver).items()
        }
        self._initial_parameters: list[str | None] | None = None
        self._reset_sql = _DISCARD_STATE_SQL
        if zone := connection.timezone_name:
            self._reset_sql += "SET TIME ZONE '{}'; ".format(zone.replace("'", "''"))

    def prepare_for_reuse(self) -> bool:
        set_isolation_level(self.connection, self._isolation_level)
        return True

    def mark_setup_complete(self) -> None:
        self._initial_parameters = self._initial_parameters or self._get_parameters()

    def _reset_server_session(self) -> bool:
        mode = get_pool_mode(self.connection)
        if mode == "transaction":
            # A reset could reach another client's session, and closing the connection
            # would discard nothing but these parameters.
            if self._get_parameters() != self._initial_parameters:
                return False
        elif mode == "unknown" or not self._discard_session_state():
            return False
        elif self._pool is not None:
            # Django sets the role only when the pool opens a connection.
            configure_session(self.connection, self.driver)
        for name, items in get_notice_and_notify_lists(self.driver).items():
            if items:
                items.clear()
                items.extend(self._initial_handlers_and_messages.get(name, ()))
        return True

    def _get_parameters(self) -> list[str | None]:
        return list(map(self.driver.info.parameter_status, _CLIENT_PARAMETERS.split()))

    def _discard_session_state(self) -> bool:
        """Discard the session's state, and return whether the session is now clean."""
        # psycopg may still use the statements that it has prepared, and an unfinished
        # iterator() closes its cursor when it is garbage collected. In those cases, dropping
        # all statements and cursors isn't safe, so use the slower check for leftovers.
        prepares = self._initial_driver_options.get("prepare_threshold") is not None
        last_sql = (
            _CHECK_CURSORS_AND_PREPARED_SQL
            if prepares or has_used_named_cursors(self.connection)
            else _DROP_CURSORS_AND_PREPARED_SQL
        )
        return execute_script(self.driver, self._reset_sql + last_sql) == 1


# --- MySQL and MariaDB

# The usual statements in init_connect, whose effect prepare_for_reuse() restores.
_SET_CHARACTER_SET = re.compile(
    r"SET\s+(NAMES\s|collation_connection\s*=)[\w\s'\"]+(;\s*|$)", re.IGNORECASE
)
# COM_RESET_CONNECTION leaves the role and the current database as they are.
_SELECT_ROLE_AND_DATABASE_SQL = "SELECT CURRENT_ROLE(), DATABASE()"
# The flag of a client that may send several statements at once. PyMySQL omits it by default.
_CLIENT_MULTI_STATEMENTS = 1 << 16


def _may_have_init_command_in_file(params: dict[str, Any]) -> bool:
    """Return whether an option file may set up the session, which a reset would undo."""
    if not (path := params.get("read_default_file")):
        return "read_default_group" in params  # The driver searches for the files.
    try:
        text = Path(path).expanduser().read_bytes()
    except OSError:
        return True
    return bool(re.search(rb"init.command|!include", text, re.IGNORECASE))


class _MySQLSessionResetter(SessionResetter):
    """Resets a session with COM_RESET_CONNECTION, which doesn't count as a login."""

    def __init__(
        self, connection: BaseDatabaseWrapper, driver: Any, params: dict[str, Any]
    ) -> None:
        super().__init__(connection, driver)
        self._init_command = params.get("init_command")
        with driver.cursor() as cursor:
            # A proxy such as Vitess may acknowledge a reset, yet keep this variable.
            cursor.execute("SET @leasequeue_used = 1")
            cursor.execute(
                f"{IDENTITY_SQL['mysql']}, @@GLOBAL.init_connect, DATABASE(), CURRENT_ROLE(), "
                "@@character_set_client, @@collation_connection, @@sql_mode "
                "/*M! , @@max_statement_time */"  # MariaDB takes it from the account.
            )
            server, session_id, *row = cursor.fetchone()
        # This lets a termination cancel statements, at no cost of a round trip.
        store_identity("mysql", driver, server, session_id)
        init_connect, self._database, self._role, *self._variables = row
        self._needs_init_connect = bool(_SET_CHARACTER_SET.sub("", init_connect or ""))
        self._is_reset_verified = False
        # An init_command must run after the role is restored, and before the variables are.
        self._can_combine_statements = (
            driver.client_flag & _CLIENT_MULTI_STATEMENTS and not self._init_command
        )

    def _reset_server_session(self) -> bool:
        # The server runs init_connect only for new connections.
        if self._needs_init_connect or not reset_connection(self.driver):
            return False
        if not self._is_reset_verified:
            with self.connection.cursor() as cursor:
                cursor.execute("SELECT @leasequeue_used")
                self._is_reset_verified = cursor.fetchone()[0] is None
        return self._is_reset_verified

    def prepare_for_reuse(self) -> bool:
        connection = self.connection
        sql = "SET NAMES %s, collation_connection = %s, sql_mode = %s"
        if len(self._variables) > 3:
            sql += ", max_statement_time = %s"
        if level := get_isolation_level(connection):
            name = isolation_variable_name(connection)
            sql += f", SESSION {name} = '{level.replace(' ', '-')}'"
        with connection.cursor() as cursor:
            if self._can_combine_statements:
                # One round trip sets the variables and reads the session's state.
                sql += f"; {_SELECT_ROLE_AND_DATABASE_SQL}"
                cursor.execute(sql, self._variables)
                # An execute wrapper may have added or skipped results.
                while cursor.description is None and cursor.nextset():
                    pass
            else:
                cursor.execute(_SELECT_ROLE_AND_DATABASE_SQL)
            role, database = cursor.fetchone()
            if database != self._database:
                # Don't switch back, since django-db-multitenant remembers its last USE
                # on a connection.
                return False
            if role != self._role:
                self._restore_role(cursor)
            if self._init_command:
                cursor.execute(self._init_command)
                while cursor.nextset():
                    pass
            if not self._can_combine_statements:
                cursor.execute(sql, self._variables)
        connection.init_connection_state = self._init_connection_state  # type: ignore[method-assign]
        return True

    def _restore_role(self, cursor: Any) -> None:
        # MySQL reports its roles as SQL, and MariaDB as a bare name.
        if self.connection.mysql_is_mariadb and self._role:  # type: ignore[attr-defined]
            cursor.execute("SET ROLE %s", [self._role])
        else:
            cursor.execute(f"SET ROLE {self._role or 'NONE'}")

    def _init_connection_state(self) -> None:
        """Run Django's init_connection_state(), but skip setting the isolation level.

        prepare_for_reuse() has already set the level, so this saves a round trip.
        """
        connection = self.connection
        del connection.init_connection_state
        level = get_isolation_level(connection)
        set_isolation_level(connection, None)
        try:
            connection.init_connection_state()
        finally:
            set_isolation_level(connection, level)


# --- SQLite

_SQLITE_READ_ACTIONS = {
    sqlite3.SQLITE_FUNCTION,
    sqlite3.SQLITE_READ,
    sqlite3.SQLITE_RECURSIVE,
    sqlite3.SQLITE_SAVEPOINT,
    sqlite3.SQLITE_SELECT,
    sqlite3.SQLITE_TRANSACTION,
}
_SQLITE_WRITE_ACTIONS = {
    sqlite3.SQLITE_DELETE,
    sqlite3.SQLITE_INSERT,
    sqlite3.SQLITE_UPDATE,
}


class _SQLiteSessionResetter(SessionResetter):
    """Lets an SQLite connection be reused if its session state has not changed.

    SQLite can't reset a session, so an authorizer callback watches for statements that
    do more than read and write rows.
    """

    def __init__(self, connection: BaseDatabaseWrapper, driver: Any) -> None:
        super().__init__(connection, driver)
        self._has_session_state = self._is_setup_complete = False
        # Keep only a weak reference to the authorizer callback. If other code replaces
        # the callback, the reference dies, which shows that statements are no longer
        # being watched.
        authorizer = partial(self._detect_session_state_change)
        self._authorizer_weakref = weakref.ref(authorizer)
        driver.set_authorizer(authorizer)

    def prepare_for_reuse(self) -> bool:
        self._is_setup_complete = False
        # Don't test this at the reset, when a traceback still has the task's iterators.
        return not self._is_reading()

    def mark_setup_complete(self) -> None:
        self._is_setup_complete = True

    def _reset_server_session(self) -> bool:
        is_watched = self._is_setup_complete and self._authorizer_weakref() is not None
        return is_watched and not self._has_session_state

    def _is_reading(self) -> bool:
        """Return whether an unfinished iterator() holds the connection at an old snapshot.

        An interrupt only takes effect while a statement is unfinished. This test breaks
        the iterator, but unlike has_unfinished_iterator(), it causes no checkpoint.
        """
        self.driver.interrupt()
        try:
            self.driver.execute("SELECT 1").close()
        except sqlite3.OperationalError:
            return True
        return False

    def _detect_session_state_change(
        self, action: int, name: Any, value: Any, database: Any, trigger: Any
    ) -> int:
        """Record whether a statement changes session state. SQLite calls this as it parses."""
        if action == sqlite3.SQLITE_PRAGMA:
            # PRAGMAs during setup are harmless, because the connection_created
            # receivers run again for the next job.
            self._has_session_state |= self._is_setup_complete and value is not None
        elif action in _SQLITE_WRITE_ACTIONS:
            self._has_session_state |= database != "main"
        elif action not in _SQLITE_READ_ACTIONS:
            self._has_session_state = True
        return sqlite3.SQLITE_OK
