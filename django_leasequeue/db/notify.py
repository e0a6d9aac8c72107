"""Let idle workers find out quickly that there may be new jobs.

PostgreSQL sends a NOTIFY, which a NotifyListener receives. SQLite, MySQL and MariaDB
have no notifications. There, a ChangeDetector checks for writes so cheaply that it can
be polled often.
"""

import os
import re
from collections.abc import Hashable
from itertools import pairwise
from typing import Any

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from django_leasequeue import clock
from django_leasequeue.db.prepared import is_direct_connection
from django_leasequeue.private_api.postgresql import uses_psycopg3
from django_leasequeue.states import NOT_BLOCKED, Status, sql_list

# Seconds to keep querying SQLite instead of trusting the file's mtime. The first
# applies after the file changes, because the write may be committed later. The second
# applies after a commit is seen, because another write may get the same mtime.
_COMMIT_DELAY_SECONDS, _MTIME_RESOLUTION_SECONDS = 5.0, 0.05
_STATEMENT_COUNT_RE = re.compile(r"Questions: (\d+)")


class ChangeDetector:
    """Detects writes by other connections to the database `using`, by reading a change marker.

    An instance belongs to one thread and uses that thread's connection. On SQLite the
    marker is PRAGMA data_version, which ignores the connection's own writes. On MySQL
    and MariaDB it is the number of statements that the server has received from all
    connections, including this one and including reads. Reading the marker doesn't
    change it.
    """

    def __init__(self, using: str) -> None:
        self._connection: Any = connections[using]
        # Whether this connection's own statements change the marker.
        self.counts_own_statements = self._connection.vendor == "mysql"
        # MySQL counts each stat() call as a statement, but MariaDB doesn't. To correct
        # for that, track the number of calls, and how much each one adds to the count
        # (0 or 1).
        self._stat_calls = 0
        self._increment_per_stat: int | None = None
        # SQLite only: the database file, the file that receives writes (the WAL, if
        # there is one), its last seen mtime and size, and the time until which the
        # mtime can't be trusted.
        self._path: str | None = None
        self._watched_file: str | None = None
        self._file_state: tuple[int, int] | None = None
        self._distrust_mtime_until = 0.0
        self._version: int | None = None

    def is_unchanged(self) -> bool:
        """Return True if read() would certainly return the same marker as last time.

        This only checks the mtime of the SQLite file, which costs a quarter of a
        read().
        """
        if self._watched_file is None:
            return False
        try:
            status = os.stat(self._watched_file)
        except OSError:
            return False
        file_state = status.st_mtime_ns, status.st_size
        if file_state != self._file_state:
            self._file_state, self._distrust_mtime_until = (
                file_state,
                clock.now() + _COMMIT_DELAY_SECONDS,
            )
        return clock.now() > self._distrust_mtime_until

    def read(self) -> Hashable | None:
        """Return the current change marker, or None if the database or driver has none.

        Markers from different connections are never equal. Database errors are
        propagated.
        """
        connection = self._connection
        # The marker includes the driver's connection itself, because its id() could be reused.
        if connection.vendor == "sqlite":
            # ensure_connection() is slower than this check.
            if connection.connection is None:
                connection.ensure_connection()
            return connection.connection, self._data_version(connection.connection)
        if connection.vendor != "mysql":
            return None
        with connection.wrap_database_errors:
            connection.ensure_connection()
            # Only mysqlclient has stat().
            if not hasattr(connection.connection, "stat"):
                return None
            return connection.connection, self._statement_count(connection.connection)

    def _data_version(self, driver: Any) -> int:
        """Return SQLite's data_version, and update which file is_unchanged() checks."""
        (version,) = driver.execute("PRAGMA data_version").fetchone()
        if version != self._version:
            self._version, self._distrust_mtime_until = (
                version,
                clock.now() + _MTIME_RESOLUTION_SECONDS,
            )
        if self._path is None:
            # The path is "" for an in-memory database.
            self._path = driver.execute("PRAGMA database_list").fetchone()[2]
        wal_path = f"{self._path}-wal"
        self._watched_file = (
            wal_path if os.path.exists(wal_path) else self._path or None
        )
        return version

    def _statement_count(self, driver: Any) -> int | None:
        """Return the MySQL server's statement count, excluding this object's stat() calls."""
        count = self._read_server_counter(driver)
        if count is None:
            return None
        if self._increment_per_stat is None:
            # Measure how much a stat() call adds to the count. Other connections can
            # only increase the difference between two readings, so the smallest
            # difference is the best estimate.
            readings = [
                count,
                *(self._read_server_counter(driver) or count for _ in range(3)),
            ]
            max_increment = 0 if self._connection.mysql_is_mariadb else 1
            self._increment_per_stat = min(
                max_increment, *(b - a for a, b in pairwise(readings))
            )
            self._stat_calls, count = 0, readings[-1]
        return count - self._stat_calls * self._increment_per_stat

    def _read_server_counter(self, driver: Any) -> int | None:
        self._stat_calls += 1
        match = _STATEMENT_COUNT_RE.search(driver.stat())
        return int(match[1]) if match else None


# --- PostgreSQL: a trigger sends NOTIFY, but only while a worker is waiting
#
# NOTIFY serializes commits, so sending one for every dispatch would halve the
# throughput of eight concurrent dispatchers. Instead, waiting workers hold a shared
# advisory lock. The trigger tests for that lock by taking it exclusively and releasing
# it within one expression, and notifies only if it can't get the lock.
#
# The lock is in the server's memory and belongs to a session. So the test takes
# microseconds and doesn't depend on the caller's snapshot, and the lock is released
# however the worker exits.
#
# The lock and the channel are named after the table's OID, which is unique within a
# database and doesn't change when a table or schema is renamed.

# The first key of the advisory lock: "LEQU" in ASCII. The second key is the table's OID.
_LOCK_KEY = 0x4C455155
_CHANNEL_PREFIX = "leasequeue_"
# There are two triggers because only a row-level trigger can test a row's values. The
# INSERT trigger fires once per statement. The UPDATE trigger fires only for jobs that
# become claimable or due sooner.
_INSERT_TRIGGER, _UPDATE_TRIGGER = "leasequeue_inserted", "leasequeue_made_due"
# The lock is taken and released in one expression, which PostgreSQL doesn't interrupt.
# Otherwise a statement could be cancelled while its session holds the lock.
_CREATE_FUNCTION_SQL = f"""
CREATE OR REPLACE FUNCTION leasequeue_notify() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF NOT (CASE WHEN pg_catalog.pg_try_advisory_lock({_LOCK_KEY}, TG_RELID::pg_catalog.int4)
        THEN pg_catalog.pg_advisory_unlock({_LOCK_KEY}, TG_RELID::pg_catalog.int4)
        ELSE FALSE END)
    THEN
        PERFORM pg_catalog.pg_notify('{_CHANNEL_PREFIX}' || TG_RELID, '');
    END IF;
    RETURN NULL;
END $$
"""
_CREATE_TRIGGERS_SQL = f"""
CREATE OR REPLACE TRIGGER {_INSERT_TRIGGER} AFTER INSERT ON {{table}}
FOR EACH STATEMENT EXECUTE FUNCTION leasequeue_notify();
CREATE OR REPLACE TRIGGER {_UPDATE_TRIGGER} AFTER UPDATE OF status, run_at, blocked ON {{table}}
FOR EACH ROW WHEN (
    NEW.status = '{Status.PENDING.value}' AND NEW.blocked IN ({sql_list(NOT_BLOCKED)})
    AND (OLD.status <> NEW.status OR OLD.blocked <> NEW.blocked OR NEW.run_at < OLD.run_at)
) EXECUTE FUNCTION leasequeue_notify()
"""


def create_notify_triggers_sql(
    connection: BaseDatabaseWrapper, table: str
) -> list[str]:
    """Return the SQL that creates the NOTIFY triggers, or [] on databases without NOTIFY."""
    if connection.vendor != "postgresql":
        return []
    triggers = _CREATE_TRIGGERS_SQL.format(table=connection.ops.quote_name(table))
    return [_CREATE_FUNCTION_SQL, *triggers.split(";")]


def drop_notify_triggers_sql(connection: BaseDatabaseWrapper, table: str) -> list[str]:
    """Return the SQL that drops the NOTIFY triggers and their function."""
    if connection.vendor != "postgresql":
        return []
    quoted = connection.ops.quote_name(table)
    return [
        f"DROP TRIGGER IF EXISTS {_INSERT_TRIGGER} ON {quoted}",
        f"DROP TRIGGER IF EXISTS {_UPDATE_TRIGGER} ON {quoted}",
        "DROP FUNCTION IF EXISTS leasequeue_notify()",
    ]


def notify_workers(using: str, table: str) -> None:
    """Notify idle workers that there may be new jobs. Without NOTIFY, workers poll instead."""
    connection = connections[using]
    if connection.vendor != "postgresql":
        return
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT pg_catalog.pg_notify('{_CHANNEL_PREFIX}' || %s::regclass::oid::text, '')",
            [connection.ops.quote_name(table)],
        )


def driver_can_listen() -> bool:
    """Return whether the PostgreSQL driver supports NotifyListener, which needs psycopg 3."""
    return uses_psycopg3()


def can_listen(connection: BaseDatabaseWrapper) -> bool:
    """Return whether a NotifyListener can be used with this connection's database and settings."""
    if connection.vendor != "postgresql" or not driver_can_listen():
        return False
    # Django's documentation requires this setting for transaction poolers, with which
    # LISTEN doesn't work.
    return not connection.settings_dict.get("DISABLE_SERVER_SIDE_CURSORS")


class PooledConnectionError(Exception):
    """The connection goes through a pooler, so it has no server session of its own."""


class NotifyListener:
    """Receives notifications about new jobs, on this thread's connection to `using`.

    Dispatches send notifications between start_waiting() and stop_waiting(). The
    methods may raise database errors, and the constructor may raise
    PooledConnectionError.
    """

    def __init__(self, using: str, table: str, idle_seconds: int) -> None:
        self._connection = connections[using]
        self._notification_count = 0
        self.is_waiting = False
        with self._connection.cursor() as cursor:
            cursor.execute(
                "SELECT PG_BACKEND_PID(), oid::int4, oid::text FROM pg_class"
                " WHERE oid = %s::regclass",
                [self._connection.ops.quote_name(table)],
            )
            pid, self._table_oid, table_oid = cursor.fetchone()
            self._driver = self._connection.connection
            # Check this before changing any settings, because a pooler may give the
            # session to other clients.
            if not is_direct_connection(self._connection, pid):
                raise PooledConnectionError("the connection goes through a pooler")
            # Make the server close the session if the worker is suspended or
            # unreachable. Otherwise dispatches would keep notifying it forever.
            cursor.execute(
                "SELECT SET_CONFIG('idle_session_timeout', %s, FALSE),"
                " SET_CONFIG('tcp_user_timeout', %s, FALSE)",
                [f"{idle_seconds}s"] * 2,
            )
            self._driver.add_notify_handler(self._on_notification)
            cursor.execute(f"LISTEN {_CHANNEL_PREFIX}{table_oid}")

    def fileno(self) -> int:
        """Return the file descriptor that becomes readable when a notification arrives."""
        return self._driver.fileno()

    def drain_notifications(self) -> int:
        """Return the number of notifications received since the last call, without blocking."""
        server = self._driver.pgconn
        server.consume_input()
        while server.notifies():
            self._notification_count += 1
        count, self._notification_count = self._notification_count, 0
        return count

    def start_waiting(self) -> None:
        """Take the shared advisory lock, which makes dispatches send notifications."""
        self._call_lock_function("pg_advisory_lock_shared")
        self.is_waiting = True

    def stop_waiting(self) -> None:
        """Release the advisory lock. Notifications still arrive while other workers are waiting."""
        self._call_lock_function("pg_advisory_unlock_shared")
        self.is_waiting = False

    def ping(self) -> None:
        """Check that the server is reachable, and reset its idle timeout for this session."""
        with self._connection.cursor() as cursor:
            cursor.execute("SELECT 1")

    def _call_lock_function(self, function: str) -> None:
        with self._connection.cursor() as cursor:
            cursor.execute(f"SELECT {function}(%s, %s)", [_LOCK_KEY, self._table_oid])

    def _on_notification(self, _: Any) -> None:
        # psycopg calls this for a notification that arrives along with a query result.
        self._notification_count += 1
