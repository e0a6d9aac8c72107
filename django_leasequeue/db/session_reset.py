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

from django_leasequeue.db.prepared import is_own_session
from django_leasequeue.db.transactions import isolation_variable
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

# Options of the drivers' connections that apply to all later cursors and transactions.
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


def session_reset(
    connection: BaseDatabaseWrapper, driver: Any, params: dict[str, Any]
) -> "SessionReset | None":
    """Return the reset of a driver's connection; None if it must be closed instead.

    `connection`: Django's wrapper, whose get_new_connection(params) has just returned `driver`.
    """
    if has_custom_connect(connection) and get_configured_pool(connection) is None:
        # The method may set state that a reset would lose, and only a pool calls it again.
        return None
    if connection.vendor == "postgresql":
        return _PostgreSQLReset(connection, driver)
    if connection.vendor == "sqlite" and not connection.is_in_memory_db():  # type: ignore[attr-defined]
        return _SQLiteReset(connection, driver)
    if connection.vendor == "mysql" and _can_change_user(driver, params):
        return _MySQLReset(connection, driver, params)
    return None


class SessionReset:
    """Resets the session of one driver's connection, any number of times."""

    def __init__(self, connection: BaseDatabaseWrapper, driver: Any) -> None:
        self.connection, self.driver = connection, driver
        self._options = {
            name: getattr(driver, name)
            for name in _DRIVER_OPTIONS
            if hasattr(driver, name)
        }

    def reset(self) -> bool:
        """Reset the session, outside a transaction; return False if it must be closed instead.

        Raises the database's errors, after which the connection must be closed too.
        """
        driver = self.driver
        for name, value in self._options.items():
            if getattr(driver, name) != value:
                setattr(driver, name, value)
        return self._reset_server()

    def resume(self) -> None:
        """Repeat what get_new_connection() did, before Django sets up the next session."""

    def mark_set_up(self) -> None:
        """Note that Django and the receivers of connection_created have set up the session."""

    def _reset_server(self) -> bool:
        raise NotImplementedError


# --- PostgreSQL

# DISCARD ALL would drop cached plans and psycopg's prepared statements, which hold no state. It
# must also be the only statement of its round trip, so the time zone would take a second one.
_DISCARD = (
    "SET SESSION AUTHORIZATION DEFAULT; RESET ROLE; RESET ALL; UNLISTEN *; "
    "DISCARD TEMP; DISCARD SEQUENCES; "
)
_UNLOCK = "SELECT pg_catalog.pg_advisory_unlock_all()"
_DROP_NAMED = f"CLOSE ALL; DEALLOCATE ALL; {_UNLOCK}"
# Returns no row if cursors or statements made by PREPARE are left.
_CHECK_NAMED = (
    f"{_UNLOCK} WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_cursors) "
    "AND NOT EXISTS (SELECT FROM pg_catalog.pg_prepared_statements WHERE from_sql)"
)
# By the driver's connection, whether it leads to the server itself and not to a pooler.
_is_direct: weakref.WeakKeyDictionary[Any, bool] = weakref.WeakKeyDictionary()


class _PostgreSQLReset(SessionReset):
    def __init__(self, connection: BaseDatabaseWrapper, driver: Any) -> None:
        super().__init__(connection, driver)
        self._isolation_level = get_isolation_level(connection)
        self._pool = get_configured_pool(connection)
        self._message_lists = {
            name: list(items) for name, items in get_message_lists(driver).items()
        }
        self._sql = _DISCARD
        if zone := connection.timezone_name:
            self._sql += "SET TIME ZONE '{}'; ".format(zone.replace("'", "''"))

    def resume(self) -> None:
        set_isolation_level(self.connection, self._isolation_level)

    def _reset_server(self) -> bool:
        # A pooler may send the reset to the session of another client.
        if not self._is_direct() or not self._discard():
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
            _is_direct[self.driver] = is_own_session(self.connection, pid)
        return _is_direct[self.driver]

    def _discard(self) -> bool:
        driver, threshold = self.driver, self._options.get("prepare_threshold")
        with self.connection.cursor() as cursor:
            if threshold is None and not has_used_named_cursors(self.connection):
                cursor.execute(self._sql + _DROP_NAMED)
                return True
            # The slower check drops nothing that Python still refers to: psycopg's prepared
            # statements, or the cursor of an unfinished iterator(), which is closed whenever the
            # garbage collector finds it.
            if threshold is not None:
                # Several statements can't be prepared as one.
                driver.prepare_threshold = None
            cursor.execute(self._sql + _CHECK_NAMED)
            # psycopg starts at the first result; psycopg2 has only the last.
            while hasattr(driver, "pgconn") and cursor.nextset():
                pass
            is_clean = cursor.rowcount == 1
        if threshold is not None:
            driver.prepare_threshold = threshold
        return is_clean


# --- MySQL and MariaDB

# By alias, whether the server accepts change_user(). A proxy or an authentication plugin may not,
# and the server delays each refusal by a second.
_accepts_change_user: dict[str, bool] = {}
# "Server has gone away" and "Lost connection", which are no refusals.
_CONNECTION_LOST = (2006, 2013)


def _can_change_user(driver: Any, params: dict[str, Any]) -> bool:
    """Whether the driver can log in again, and `params` hold all that it logged in with."""
    return (
        hasattr(driver, "change_user")
        and {"user", "database"} <= params.keys()
        and params.keys().isdisjoint(
            ("read_default_file", "read_default_group", "db", "passwd")
        )
    )


class _MySQLReset(SessionReset):
    """Logs in again on the open connection: no statement resets a session."""

    def __init__(
        self, connection: BaseDatabaseWrapper, driver: Any, params: dict[str, Any]
    ) -> None:
        super().__init__(connection, driver)
        self._params = params
        self._is_checked = False

    def _reset_server(self) -> bool:
        alias, params = self.connection.alias, self._params
        if not _accepts_change_user.get(alias, True):
            return False
        if not self._is_checked:
            with self.connection.cursor() as cursor:
                cursor.execute("SELECT @@GLOBAL.init_connect")
                if cursor.fetchone()[0]:
                    return False  # the server runs it only for a new connection
            self._is_checked = True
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
            name = isolation_variable(connection)
            sql += f", SESSION {name} = '{level.replace(' ', '-')}'"
        with connection.cursor() as cursor:
            if init_command := params.get("init_command"):
                cursor.execute(init_command)
                while cursor.nextset():
                    pass
            cursor.execute(sql)
        connection.init_connection_state = self._init_connection_state  # type: ignore[method-assign]

    def _init_connection_state(self) -> None:
        """Run Django's setup without its round trip for the level that resume() has set."""
        connection = self.connection
        del connection.init_connection_state
        level = get_isolation_level(connection)
        set_isolation_level(connection, None)
        try:
            connection.init_connection_state()
        finally:
            set_isolation_level(connection, level)


# --- SQLite

_READS = {
    sqlite3.SQLITE_FUNCTION,
    sqlite3.SQLITE_READ,
    sqlite3.SQLITE_RECURSIVE,
    sqlite3.SQLITE_SAVEPOINT,
    sqlite3.SQLITE_SELECT,
    sqlite3.SQLITE_TRANSACTION,
}
_WRITES = {sqlite3.SQLITE_DELETE, sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE}


class _SQLiteReset(SessionReset):
    """Keeps a connection only while it has done no more than read and write rows."""

    def __init__(self, connection: BaseDatabaseWrapper, driver: Any) -> None:
        super().__init__(connection, driver)
        self._is_changed = self._is_set_up = False
        # The driver holds the only reference, so the weak one shows if the authorizer is replaced.
        authorizer = partial(self._authorize)
        self._authorizer = weakref.ref(authorizer)
        driver.set_authorizer(authorizer)

    def resume(self) -> None:
        self._is_set_up = False

    def mark_set_up(self) -> None:
        self._is_set_up = True

    def _reset_server(self) -> bool:
        is_watched = self._is_set_up and self._authorizer() is not None
        return is_watched and not self._is_changed

    def _authorize(
        self, action: int, name: Any, value: Any, database: Any, trigger: Any
    ) -> int:
        if action == sqlite3.SQLITE_PRAGMA:
            # The receivers of connection_created set their values again for the next job.
            self._is_changed |= self._is_set_up and value is not None
        elif action in _WRITES:
            self._is_changed |= database != "main"
        elif action not in _READS:
            self._is_changed = True
        return sqlite3.SQLITE_OK
