"""Let idle workers find out quickly that there may be new jobs.

PostgreSQL sends a NOTIFY, which a NotifyListener receives. SQLite, MySQL and MariaDB
have no notifications. There, a DatabaseWriteDetector checks for writes so cheaply that it can
be polled often.
"""

import hashlib
import os
import re
from collections.abc import Hashable
from itertools import pairwise
from typing import Any, NamedTuple

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from django_leasequeue import clock
from django_leasequeue.db.schema.definitions import qualify_name
from django_leasequeue.states import NOT_BLOCKED_STATES, Status, to_sql_list
from django_leasequeue.utils.private_api.postgresql import uses_psycopg3

# An unchanged mtime of the SQLite file normally shows that nothing was committed. In
# two cases it can't be trusted for a while, and SQLite is queried instead. For
# _COMMIT_DELAY_SECONDS after the file changes, that write may still be committed. For
# _MTIME_RESOLUTION_SECONDS after a commit, another write may get the same mtime.
_COMMIT_DELAY_SECONDS, _MTIME_RESOLUTION_SECONDS = 5.0, 0.05
_STATEMENT_COUNT_RE = re.compile(r"Questions: (\d+)")


class DatabaseWriteDetector:
    """Detects cheaply whether another connection may have written to the database.

    It reads a "change marker", which is a value that differs after a write:

    - On SQLite, this is PRAGMA data_version. It ignores the connection's own writes.
    - On MySQL and MariaDB, this is the number of statements that the server has
      received. It also counts reads, and this connection's own statements.

    Reading the marker doesn't change it. Only one thread may read it, which needn't be
    the one that created the instance.
    """

    def __init__(self, using: str) -> None:
        self._using = using
        # Whether this connection's own statements are reported as changes.
        self.counts_own_statements = self._connection.vendor == "mysql"
        # On MySQL, writes are detected from the server's statement count, which the
        # driver's stat() returns. MySQL counts each stat() call as a statement too
        # (MariaDB doesn't), which would look like a write. These two attributes are
        # used to subtract those calls.
        self._stat_call_count = 0
        self._statements_per_stat_call: int | None = None
        # These attributes are only used on SQLite, to detect writes from the mtime and
        # size of a file. The watched file is the write-ahead log if there is one, or
        # else the database file.
        self._database_path: str | None = None
        self._watched_file_path: str | None = None
        self._last_mtime_and_size: tuple[int, int] | None = None
        self._mtime_unreliable_until = 0.0
        self._last_data_version: int | None = None

    @property
    def _connection(self) -> Any:
        # Don't keep the creating thread's connection. That thread may go on to run tasks,
        # and a driver crashes if two threads use one connection.
        return connections[self._using]

    def is_database_file_unchanged(self) -> bool:
        """Return True if the SQLite file's mtime shows that nothing has been written.

        This is four times as fast as querying SQLite. False means that there may have
        been a write, so the caller has to query.
        """
        if self._watched_file_path is None:
            return False
        try:
            status = os.stat(self._watched_file_path)
        except OSError:
            return False
        file_state = status.st_mtime_ns, status.st_size
        if file_state != self._last_mtime_and_size:
            self._last_mtime_and_size, self._mtime_unreliable_until = (
                file_state,
                clock.now() + _COMMIT_DELAY_SECONDS,
            )
        return clock.now() > self._mtime_unreliable_until

    def read_change_marker(self) -> Hashable | None:
        """Return a value that differs after the database has been written to.

        Return None if the database or driver offers no such value. Values from
        different connections are never equal. Database errors are propagated.
        """
        connection = self._connection
        # The result includes the driver's connection, so that it differs after a
        # reconnect. The connection's id() wouldn't be enough, because Python may reuse
        # it.
        if connection.vendor == "sqlite":
            # ensure_connection() is slower than this check.
            if connection.connection is None:
                connection.ensure_connection()
            return connection.connection, self._read_data_version(connection.connection)
        if connection.vendor != "mysql":
            return None
        with connection.wrap_database_errors:
            connection.ensure_connection()
            # Only mysqlclient has stat().
            if not hasattr(connection.connection, "stat"):
                return None
            return connection.connection, self._read_statement_count(
                connection.connection
            )

    def _read_data_version(self, driver: Any) -> int:
        """Return SQLite's data_version, and choose the file whose mtime is watched for writes."""
        (version,) = driver.execute("PRAGMA data_version").fetchone()
        if version != self._last_data_version:
            self._last_data_version, self._mtime_unreliable_until = (
                version,
                clock.now() + _MTIME_RESOLUTION_SECONDS,
            )
        if self._database_path is None:
            # The path is "" for an in-memory database.
            self._database_path = driver.execute("PRAGMA database_list").fetchone()[2]
        wal_path = f"{self._database_path}-wal"
        self._watched_file_path = (
            wal_path if os.path.exists(wal_path) else self._database_path or None
        )
        return version

    def _read_statement_count(self, driver: Any) -> int | None:
        """Return the MySQL server's statement count, excluding this object's stat() calls."""
        count = self._read_raw_statement_count(driver)
        if count is None:
            return None
        if self._statements_per_stat_call is None:
            # Measure how much a stat() call adds to the count. Other connections can
            # only increase the difference between two readings, so the smallest
            # difference is the best estimate.
            readings = [
                count,
                *(self._read_raw_statement_count(driver) or count for _ in range(3)),
            ]
            max_increment = 0 if self._connection.mysql_is_mariadb else 1
            self._statements_per_stat_call = min(
                max_increment, *(b - a for a, b in pairwise(readings))
            )
            self._stat_call_count, count = 0, readings[-1]
        return count - self._stat_call_count * self._statements_per_stat_call

    def _read_raw_statement_count(self, driver: Any) -> int | None:
        self._stat_call_count += 1
        match = _STATEMENT_COUNT_RE.search(driver.stat())
        return int(match[1]) if match else None


# --- PostgreSQL: a trigger sends NOTIFY, but only while a worker is waiting
#
# NOTIFY makes commits run one at a time. Sending one for every dispatch would halve the
# throughput of eight concurrent dispatchers.
#
# So a worker holds a shared advisory lock while it waits for jobs. The trigger tries to
# take the same lock exclusively. If that fails, a worker is waiting, and the trigger
# notifies it. If it succeeds, the trigger releases the lock immediately.
#
# An advisory lock lives in the server's memory, so this test takes microseconds and
# doesn't depend on the caller's snapshot. The lock also ends with the session, however
# the worker exits.
#
# The lock and the channel are named after the table's OID, which is unique within a
# database and doesn't change when a table or schema is renamed.
#
# The payload is the name of the job's queue. An empty payload, which the triggers of earlier
# releases send too, stands for any queue.

# The first key of the advisory lock: "LEQU" in ASCII. The second key is the table's OID.
_NOTIFY_LOCK_KEY = 0x4C455155
_CHANNEL_PREFIX = "leasequeue_"
# There are two triggers because only a row-level trigger can test a row's values. The
# INSERT trigger fires once per statement. The UPDATE trigger fires only for jobs that
# become claimable or due sooner.
_INSERT_TRIGGER, _UPDATE_TRIGGER = "leasequeue_inserted", "leasequeue_made_due"
# The function takes and releases the advisory lock in one expression, which PostgreSQL
# doesn't interrupt. Otherwise a cancelled statement could leave its session holding the
# lock.
_CREATE_NOTIFY_FUNCTION_SQL = f"""
CREATE OR REPLACE FUNCTION {{function}}() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF NOT (CASE WHEN pg_catalog.pg_try_advisory_lock({_NOTIFY_LOCK_KEY}, TG_RELID::pg_catalog.int4)
        THEN pg_catalog.pg_advisory_unlock({_NOTIFY_LOCK_KEY}, TG_RELID::pg_catalog.int4)
        ELSE FALSE END)
    THEN
        IF TG_OP = 'INSERT' THEN
            PERFORM pg_catalog.pg_notify('{_CHANNEL_PREFIX}' || TG_RELID, queue)
            FROM (SELECT DISTINCT queue FROM inserted_jobs) queues;
        ELSE
            PERFORM pg_catalog.pg_notify('{_CHANNEL_PREFIX}' || TG_RELID, NEW.queue);
        END IF;
    END IF;
    RETURN NULL;
END $$
"""
_CREATE_TRIGGERS_SQL = f"""
CREATE OR REPLACE TRIGGER {_INSERT_TRIGGER} AFTER INSERT ON {{table}}
REFERENCING NEW TABLE AS inserted_jobs
FOR EACH STATEMENT EXECUTE FUNCTION {{function}}();
CREATE OR REPLACE TRIGGER {_UPDATE_TRIGGER} AFTER UPDATE OF status, run_at, blocked ON {{table}}
FOR EACH ROW WHEN (
    NEW.status = '{Status.PENDING.value}' AND NEW.blocked IN ({to_sql_list(NOT_BLOCKED_STATES)})
    AND (OLD.status <> NEW.status OR OLD.blocked <> NEW.blocked OR NEW.run_at < OLD.run_at)
) EXECUTE FUNCTION {{function}}()
"""


def create_notify_triggers_sql(
    connection: BaseDatabaseWrapper, table: str
) -> list[str]:
    """Return the SQL that creates the NOTIFY triggers, or [] on databases without NOTIFY."""
    if connection.vendor != "postgresql":
        return []
    quoted = connection.ops.quote_name(table)
    function = qualify_name(connection, table, "leasequeue_notify")
    triggers = _CREATE_TRIGGERS_SQL.format(table=quoted, function=function)
    return [_CREATE_NOTIFY_FUNCTION_SQL.format(function=function), *triggers.split(";")]


def drop_notify_triggers_sql(connection: BaseDatabaseWrapper, table: str) -> list[str]:
    """Return the SQL that drops the NOTIFY triggers and their function."""
    if connection.vendor != "postgresql":
        return []
    quoted = connection.ops.quote_name(table)
    return [
        f"DROP TRIGGER IF EXISTS {_INSERT_TRIGGER} ON {quoted}",
        f"DROP TRIGGER IF EXISTS {_UPDATE_TRIGGER} ON {quoted}",
        f"DROP FUNCTION IF EXISTS {qualify_name(connection, table, 'leasequeue_notify')}()",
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


def can_listen(connection: BaseDatabaseWrapper) -> bool:
    """Return whether this connection's database and driver support a NotifyListener."""
    return connection.vendor == "postgresql" and uses_psycopg3()


class Notification(NamedTuple):
    """A NOTIFY about new jobs, or a peer's announcement (see worker/wakeups/peers.py)."""

    is_announcement: bool
    payload: str


class NotifyListener:
    """Receives notifications about new jobs, on this thread's connection to `using`.

    Dispatches send notifications between start_waiting() and stop_waiting(). The
    connection needs a server session of its own. The methods may raise database errors.
    Listeners with the same `peer_group` receive each other's announcements, and their own.
    """

    def __init__(
        self, using: str, table: str, idle_seconds: int, peer_group: str = ""
    ) -> None:
        self._connection = connections[using]
        self._notifications: list[Notification] = []
        self.is_waiting = False
        with self._connection.cursor() as cursor:
            cursor.execute(
                "SELECT oid::int4, oid::text FROM pg_class WHERE oid = %s::regclass",
                [self._connection.ops.quote_name(table)],
            )
            self._table_oid, table_oid = cursor.fetchone()
            self._driver = self._connection.connection
            # Make the server close the session if the worker is suspended or
            # unreachable. Otherwise dispatches would keep notifying it forever.
            cursor.execute(
                "SELECT SET_CONFIG('idle_session_timeout', %s, FALSE),"
                " SET_CONFIG('tcp_user_timeout', %s, FALSE)",
                [f"{idle_seconds}s"] * 2,
            )
            self._driver.add_notify_handler(self._on_notification)
            # A channel's name is limited to 63 bytes.
            digest = hashlib.sha256(peer_group.encode()).hexdigest()[:16]
            self._peer_channel = f"{_CHANNEL_PREFIX}{table_oid}_{digest}"
            cursor.execute(f"LISTEN {_CHANNEL_PREFIX}{table_oid}")
            cursor.execute(f"LISTEN {self._peer_channel}")

    def fileno(self) -> int:
        """Return the file descriptor that becomes readable when a notification arrives."""
        return self._driver.fileno()

    @property
    def has_notifications(self) -> bool:
        """Whether notifications came with a query's result, which fileno() doesn't show."""
        return bool(self._notifications)

    def drain_notifications(self) -> list[Notification]:
        """Return the notifications received since the last call, without blocking."""
        server = self._driver.pgconn
        server.consume_input()
        while received := server.notifies():
            self._add_notification(received.relname.decode(), received.extra.decode())
        notifications, self._notifications = self._notifications, []
        return notifications

    def announce(self, payload: str) -> None:
        """Send a notification to the listeners of the same peer group."""
        with self._connection.cursor() as cursor:
            cursor.execute("SELECT pg_notify(%s, %s)", [self._peer_channel, payload])

    def start_waiting(self) -> None:
        """Take the shared advisory lock, which makes dispatches send notifications."""
        self._call_advisory_lock_function("pg_advisory_lock_shared")
        self.is_waiting = True

    def stop_waiting(self) -> None:
        """Release the advisory lock. Notifications still arrive while other workers are waiting."""
        self._call_advisory_lock_function("pg_advisory_unlock_shared")
        self.is_waiting = False

    def ping(self) -> None:
        """Check that the server is reachable, and reset its idle timeout for this session."""
        with self._connection.cursor() as cursor:
            cursor.execute("SELECT 1")

    def _call_advisory_lock_function(self, function: str) -> None:
        with self._connection.cursor() as cursor:
            cursor.execute(
                f"SELECT {function}(%s, %s)", [_NOTIFY_LOCK_KEY, self._table_oid]
            )

    def _on_notification(self, received: Any) -> None:
        # psycopg calls this for a notification that arrives along with a query result.
        self._add_notification(received.channel, received.payload)

    def _add_notification(self, channel: str, payload: str) -> None:
        self._notifications.append(Notification(channel == self._peer_channel, payload))
