"""Reset a database session to the state of a new connection.

No SQL text is inspected, so it makes no difference how the state was set: by a statement, a
function, a trigger or the driver's own connection. PostgreSQL, MySQL and MariaDB reset the session
in the server. SQLite can't, but its parser reports everything that a statement is going to do.
"""

import sqlite3
import weakref
from functools import partial
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper

from django_leasequeue.db.prepared import is_direct_connection
from django_leasequeue.db.transactions import isolation_variable_name
from django_leasequeue.private_api.connections import (
    get_isolation_level,
    has_custom_connect,
    set_isolation_level,
)
from django_leasequeue.private_api.postgresql import (
    configure_session,
    get_configured_pool,
    get_message_lists,
    has_used_named_cursors,
)

# Attributes of the drivers' connections that affect all later cursors and transactions.
_DRIVER_OPTIONS = (
    "cursor_factory",
    "cursorclass",
    "deferrable",
    "isolation_level",
    "prepare_threshold",
    "read_only",
    "readonly",
    "row_factory",
    "text_factory",
)


def create_session_reset(
    connection: BaseDatabaseWrapper, driver: Any, params: dict[str, Any]
) -> "SessionReset | None":
    """Return a SessionReset for a driver connection, or None if it can only be closed.

    `connection` is Django's wrapper, whose get_new_connection(params) has just returned
    `driver`.
    """
    if has_custom_connect(connection) and get_configured_pool(connection) is None:
        # A custom get_new_connection() may set session state that a reset would lose.
        # The method is only called again after a reset if the connection comes from a
        # pool.
        return None
    if connection.vendor == "postgresql":
        return _PostgreSQLReset(connection, driver)
    if connection.vendor == "sqlite" and not connection.is_in_memory_db():  # type: ignore[attr-defined]
        return _SQLiteReset(connection, driver)
    if connection.vendor == "mysql" and _can_change_user(driver, params):
        return _MySQLReset(connection, driver, params)
    return None


class SessionReset:
    """Resets the session of one driver connection, so that the connection can be reused."""

    def __init__(self, connection: BaseDatabaseWrapper, driver: Any) -> None:
        self.connection, self.driver = connection, driver
        self._options = {
            name: getattr(driver, name)
            for name in _DRIVER_OPTIONS
            if hasattr(driver, name)
        }

    def reset(self) -> bool:
        """Reset the session. Return False if the connection must be closed instead.

        Call this outside a transaction. If it raises a database error, the connection
        must be closed too.
        """
        driver = self.driver
        for name, value in self._options.items():
            if getattr(driver, name) != value:
                setattr(driver, name, value)
        return self._reset_server()

    def resume(self) -> None:
        """Repeat the setup of get_new_connection(), before Django initializes the next session."""

    def mark_set_up(self) -> None:
        """Record that Django and the connection_created receivers have set up the session."""

    def _reset_server(self) -> bool:
        raise NotImplementedError


# --- PostgreSQL

# DISCARD ALL is avoided, because it would also drop cached plans and psycopg's prepared
# statements, which hold no session state. It must also be sent alone, so setting the
# time zone would take a second round trip.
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
# Caches for each driver connection whether it goes directly to the server, without a pooler.
_is_direct: weakref.WeakKeyDictionary[Any, bool] = weakref.WeakKeyDictionary()


class _PostgreSQLReset(SessionReset):
    def __init__(self, connection: BaseDatabaseWrapper, driver: Any) -> None:
        super().__init__(connection, driver)
        self._isolation_level = get_isolation_level(connection)
        self._pool = get_configured_pool(connection)
        self._message_lists = {
            name: list(items) for name, items in get_message_lists(driver).items()
        }
        self._sql = _DISCARD_STATE_SQL
        if zone := connection.timezone_name:
            self._sql += "SET TIME ZONE '{}'; ".format(zone.replace("'", "''"))

    def resume(self) -> None:
        set_isolation_level(self.connection, self._isolation_level)

    def _reset_server(self) -> bool:
        # A pooler may send the reset to the session of another client.
        if not self._is_direct() or not self._discard_session_state():
            return False
        if self._pool is not None:
            # Django sets the role only when the pool opens a connection.
            configure_session(self.connection, self.driver)
        for name, items in get_message_lists(self.driver).items():
            if items:
                items.clear()
                items.extend(self._message_lists.get(name, ()))
        return True

    def _is_direct(self) -> bool:
        if self.driver not in _is_direct:
            with self.connection.cursor() as cursor:
                cursor.execute("SELECT pg_catalog.pg_backend_pid()")
                [pid] = cursor.fetchone()
            _is_direct[self.driver] = is_direct_connection(self.connection, pid)
        return _is_direct[self.driver]

    def _discard_session_state(self) -> bool:
        """Discard the session's state, and return whether the session is now clean."""
        driver, threshold = self.driver, self._options.get("prepare_threshold")
        with self.connection.cursor() as cursor:
            if threshold is None and not has_used_named_cursors(self.connection):
                cursor.execute(self._sql + _DROP_CURSORS_AND_PREPARED_SQL)
                return True
            # Only check for leftovers here, although that is slower than dropping them.
            # Python may still refer to psycopg's prepared statements, or to the cursor
            # of an unfinished iterator(), which is closed whenever it is garbage
            # collected.
            if threshold is not None:
                # Several statements can't be prepared as one.
                driver.prepare_threshold = None
            cursor.execute(self._sql + _CHECK_CURSORS_AND_PREPARED_SQL)
            # Move to the last statement's result. psycopg 3 starts at the first, and
            # psycopg2 keeps only the last.
            while hasattr(driver, "pgconn") and cursor.nextset():
                pass
            is_clean = cursor.rowcount == 1
        if threshold is not None:
            driver.prepare_threshold = threshold
        return is_clean


# --- MySQL and MariaDB

# Caches for each alias whether the server accepts change_user(). A proxy or an
# authentication plugin may reject it, and the server delays each rejection by a second.
_accepts_change_user: dict[str, bool] = {}
# "Server has gone away" and "Lost connection". These don't mean that change_user() is unsupported.
_CONNECTION_LOST = (2006, 2013)


def _can_change_user(driver: Any, params: dict[str, Any]) -> bool:
    """Return whether the driver has change_user(), and `params` contains all the credentials."""
    return (
        hasattr(driver, "change_user")
        and {"user", "database"} <= params.keys()
        and params.keys().isdisjoint(
            ("read_default_file", "read_default_group", "db", "passwd")
        )
    )


class _MySQLReset(SessionReset):
    """Resets a MySQL session by logging in again, because no SQL statement can reset one."""

    def __init__(
        self, connection: BaseDatabaseWrapper, driver: Any, params: dict[str, Any]
    ) -> None:
        super().__init__(connection, driver)
        self._params = params
        self._init_connect_checked = False

    def _reset_server(self) -> bool:
        alias, params = self.connection.alias, self._params
        if not _accepts_change_user.get(alias, True):
            return False
        if not self._init_connect_checked:
            with self.connection.cursor() as cursor:
                cursor.execute("SELECT @@GLOBAL.init_connect")
                if cursor.fetchone()[0]:
                    # The server runs init_connect only for new connections.
                    return False
            self._init_connect_checked = True
        try:
            self.driver.change_user(
                params["user"], params.get("password", ""), params["database"]
            )
        except self.connection.Database.Error as error:  # type: ignore[attr-defined]
            if error.args[0] not in _CONNECTION_LOST:
                _accepts_change_user.setdefault(alias, False)
            raise
        _accepts_change_user[alias] = True
        return True

    def resume(self) -> None:
        """Apply the options that the driver applies after connecting, in the same order."""
        connection, params = self.connection, self._params
        sql = f"SET NAMES {params['charset'] or self.driver.character_set_name()}"
        if collation := params.get("collation"):
            sql += f" COLLATE {collation}"
        if sql_mode := params.get("sql_mode"):
            sql += f", SESSION sql_mode = '{sql_mode}'"
        if level := get_isolation_level(connection):
            name = isolation_variable_name(connection)
            sql += f", SESSION {name} = '{level.replace(' ', '-')}'"
        with connection.cursor() as cursor:
            if init_command := params.get("init_command"):
                cursor.execute(init_command)
                while cursor.nextset():
                    pass
            cursor.execute(sql)
        connection.init_connection_state = self._init_connection_state  # type: ignore[method-assign]

    def _init_connection_state(self) -> None:
        """Run Django's init_connection_state(), but skip setting the isolation level.

        resume() has already set the level, so this saves a round trip.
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

_READ_ACTIONS = {
    sqlite3.SQLITE_FUNCTION,
    sqlite3.SQLITE_READ,
    sqlite3.SQLITE_RECURSIVE,
    sqlite3.SQLITE_SAVEPOINT,
    sqlite3.SQLITE_SELECT,
    sqlite3.SQLITE_TRANSACTION,
}
_WRITE_ACTIONS = {sqlite3.SQLITE_DELETE, sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE}


class _SQLiteReset(SessionReset):
    """Allows an SQLite connection to be reused only if it has just read and written rows."""

    def __init__(self, connection: BaseDatabaseWrapper, driver: Any) -> None:
        super().__init__(connection, driver)
        self._has_session_state = self._is_set_up = False
        # The driver holds the only strong reference to the authorizer, so the weak
        # reference dies if other code replaces it.
        authorizer = partial(self._authorize)
        self._authorizer = weakref.ref(authorizer)
        driver.set_authorizer(authorizer)

    def resume(self) -> None:
        self._is_set_up = False

    def mark_set_up(self) -> None:
        self._is_set_up = True

    def _reset_server(self) -> bool:
        is_watched = self._is_set_up and self._authorizer() is not None
        return is_watched and not self._has_session_state

    def _authorize(
        self, action: int, name: Any, value: Any, database: Any, trigger: Any
    ) -> int:
        """Record whether a statement changes session state. SQLite calls this as it parses."""
        if action == sqlite3.SQLITE_PRAGMA:
            # PRAGMAs during setup are harmless, because the connection_created
            # receivers run again for the next job.
            self._has_session_state |= self._is_set_up and value is not None
        elif action in _WRITE_ACTIONS:
            self._has_session_state |= database != "main"
        elif action not in _READ_ACTIONS:
            self._has_session_state = True
        return sqlite3.SQLITE_OK
