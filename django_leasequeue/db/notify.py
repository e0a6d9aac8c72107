"""Let a database tell idle workers that there may be new jobs.

PostgreSQL sends them a NOTIFY, which a `Listener` hears. SQLite, MySQL and MariaDB can't: there a
`ChangeDetector` asks so cheaply whether anything was written that it can ask often.
"""

import os
import re
from collections.abc import Hashable
from itertools import pairwise
from typing import Any

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from django_leasequeue import clock
from django_leasequeue.db.prepared import is_own_session
from django_leasequeue.private_api.postgresql import uses_psycopg3
from django_leasequeue.states import NOT_BLOCKED, Status, sql_list

# Seconds for which a file that was written to is asked: what was written may be committed
# later, and the time of a second write may be that of the first.
_COMMITTED_IN, _SAME_TIME = 5.0, 0.05
_STATEMENTS = re.compile(r"Questions: (\d+)")


class ChangeDetector:
    """Values that differ once another connection has written to the database `using`.

    For one thread, on its connection. SQLite: PRAGMA data_version, which leaves out what the
    connection itself writes. MySQL and MariaDB: how many statements the server has had from all
    connections, this one included, and also such as only read; asking for it is none.
    """

    def __init__(self, using: str) -> None:
        self._connection: Any = connections[using]
        # Whether this connection's own statements change the mark.
        self.counts_own = self._connection.vendor == "mysql"
        # MySQL counts the question itself, MariaDB does not: how often it was asked.
        self._asked = 0
        self._counted: int | None = None
        # The database's file, and the one that SQLite writes to: when that was last written to,
        # and until when to ask SQLite itself.
        self._path: str | None = None
        self._file: str | None = None
        self._written: tuple[int, int] | None = None
        self._ask_until = 0.0
        self._version: int | None = None

    def is_unchanged(self) -> bool:
        """Whether `read()` would certainly return what it did the last time.

        Told by the file's time of change, which costs a quarter of `read()`.
        """
        if self._file is None:
            return False
        try:
            status = os.stat(self._file)
        except OSError:
            return False
        written = status.st_mtime_ns, status.st_size
        if written != self._written:
            self._written, self._ask_until = written, clock.now() + _COMMITTED_IN
        return clock.now() > self._ask_until

    def read(self) -> Hashable | None:
        """Return the present mark; None if this database or driver has none.

        Marks of two connections are never equal. Raises the database's errors.
        """
        connection = self._connection
        # With the driver's connection itself, since the id() of one may come again.
        if connection.vendor == "sqlite":
            if connection.connection is None:  # asked here, since the call takes longer
                connection.ensure_connection()
            return connection.connection, self._data_version(connection.connection)
        if connection.vendor != "mysql":
            return None
        with connection.wrap_database_errors:
            connection.ensure_connection()
            # mysqlclient has it, other drivers do not.
            if not hasattr(connection.connection, "stat"):
                return None
            return connection.connection, self._statements(connection.connection)

    def _data_version(self, driver: Any) -> int:
        (version,) = driver.execute("PRAGMA data_version").fetchone()
        if version != self._version:
            self._version, self._ask_until = version, clock.now() + _SAME_TIME
        if self._path is None:
            # "" of a database in memory.
            self._path = driver.execute("PRAGMA database_list").fetchone()[2]
        log = f"{self._path}-wal"
        self._file = log if os.path.exists(log) else self._path or None
        return version

    def _statements(self, driver: Any) -> int | None:
        first = self._ask(driver)
        if first is None:
            return None
        if self._counted is None:
            # Statements of other connections can only add to the difference of two answers, so
            # the least of some differences is nearest to what asking itself adds.
            asked = [first, *(self._ask(driver) or first for _ in range(3))]
            most = 0 if self._connection.mysql_is_mariadb else 1
            self._counted = min(most, *(b - a for a, b in pairwise(asked)))
            self._asked, first = 0, asked[-1]
        return first - self._asked * self._counted

    def _ask(self, driver: Any) -> int | None:
        self._asked += 1
        found = _STATEMENTS.search(driver.stat())
        return int(found[1]) if found else None


# --- PostgreSQL: a trigger notifies, but only while a worker waits
#
# A NOTIFY makes commits queue up behind one another, so one for every dispatch would halve
# what eight dispatchers do at a time. Workers that wait hold a shared advisory lock. The
# trigger looks whether it is held, by taking it exclusively for no longer than one expression,
# and notifies only then. The lock is in the server's memory and belongs to a session: a look
# costs some microseconds and sees the present whatever the caller's snapshot is, and the lock
# ends with the worker, however that ends.
#
# Names are bound to the table's id, which no renaming of tables or schemas changes, and which
# no two tables of a database share.

# The first key of the lock, "LEQU"; the second is the table's id.
_LOCK = 0x4C455155
_CHANNEL = "leasequeue_"
# Two triggers, since only one for each row can have a condition. An insert of many rows calls the
# function once, an update only for the rows that it makes due.
_INSERTED, _UPDATED = "leasequeue_inserted", "leasequeue_made_due"
# Lock and unlock are one expression, within which PostgreSQL does not interrupt a session: else
# one might be cancelled while it holds the lock.
_FUNCTION = f"""
CREATE OR REPLACE FUNCTION leasequeue_notify() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF NOT (CASE WHEN pg_catalog.pg_try_advisory_lock({_LOCK}, TG_RELID::pg_catalog.int4)
        THEN pg_catalog.pg_advisory_unlock({_LOCK}, TG_RELID::pg_catalog.int4)
        ELSE FALSE END)
    THEN
        PERFORM pg_catalog.pg_notify('{_CHANNEL}' || TG_RELID, '');
    END IF;
    RETURN NULL;
END $$
"""
_TRIGGERS = f"""
CREATE OR REPLACE TRIGGER {_INSERTED} AFTER INSERT ON {{table}}
FOR EACH STATEMENT EXECUTE FUNCTION leasequeue_notify();
CREATE OR REPLACE TRIGGER {_UPDATED} AFTER UPDATE OF status, run_at, blocked ON {{table}}
FOR EACH ROW WHEN (
    NEW.status = '{Status.PENDING.value}' AND NEW.blocked IN ({sql_list(NOT_BLOCKED)})
    AND (OLD.status <> NEW.status OR OLD.blocked <> NEW.blocked OR NEW.run_at < OLD.run_at)
) EXECUTE FUNCTION leasequeue_notify()
"""


def notify_statements(connection: BaseDatabaseWrapper, table: str) -> list[str]:
    """Return the SQL that makes the job table notify; nothing where there is no NOTIFY."""
    if connection.vendor != "postgresql":
        return []
    triggers = _TRIGGERS.format(table=connection.ops.quote_name(table))
    return [_FUNCTION, *triggers.split(";")]


def no_notify_statements(connection: BaseDatabaseWrapper, table: str) -> list[str]:
    """Return the SQL that undoes notify_statements()."""
    if connection.vendor != "postgresql":
        return []
    quoted = connection.ops.quote_name(table)
    return [
        f"DROP TRIGGER IF EXISTS {_INSERTED} ON {quoted}",
        f"DROP TRIGGER IF EXISTS {_UPDATED} ON {quoted}",
        "DROP FUNCTION IF EXISTS leasequeue_notify()",
    ]


def notify_workers(using: str, table: str) -> None:
    """Tell workers that there may be jobs in the job table; elsewhere they look by themselves."""
    connection = connections[using]
    if connection.vendor != "postgresql":
        return
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT pg_catalog.pg_notify('{_CHANNEL}' || %s::regclass::oid::text, '')",
            [connection.ops.quote_name(table)],
        )


def driver_can_listen() -> bool:
    """Whether the driver for PostgreSQL is one that a `Listener` works with."""
    return uses_psycopg3()


def can_listen(connection: BaseDatabaseWrapper) -> bool:
    """Whether a `Listener` on this connection's database makes sense."""
    if connection.vendor != "postgresql" or not driver_can_listen():
        return False
    # Set for poolers that share sessions among their clients, as Django's docs ask for.
    return not connection.settings_dict.get("DISABLE_SERVER_SIDE_CURSORS")


class SharedSession(Exception):
    """A pooler hands the session's statements to sessions of its own."""


class Listener:
    """A session that hears of new jobs, on this thread's connection to `using`.

    Dispatches notify it while it `waits`. Raises the database's errors, and SharedSession.
    """

    def __init__(self, using: str, table: str, idle_seconds: int) -> None:
        self._connection = connections[using]
        self._heard = 0
        self.waits = False
        with self._connection.cursor() as cursor:
            cursor.execute(
                "SELECT PG_BACKEND_PID(), oid::int4, oid::text FROM pg_class"
                " WHERE oid = %s::regclass",
                [self._connection.ops.quote_name(table)],
            )
            pid, self._table, text = cursor.fetchone()
            self._driver = self._connection.connection
            # Before anything is set on a session that a pooler may give to other clients.
            if not is_own_session(self._connection, pid):
                raise SharedSession("the connection goes through a pooler")
            # A worker that is stopped or cut off must not be told for ever.
            cursor.execute(
                "SELECT SET_CONFIG('idle_session_timeout', %s, FALSE),"
                " SET_CONFIG('tcp_user_timeout', %s, FALSE)",
                [f"{idle_seconds}s"] * 2,
            )
            self._driver.add_notify_handler(self._hear)
            cursor.execute(f"LISTEN {_CHANNEL}{text}")

    def fileno(self) -> int:
        """Return the descriptor that is readable when there is something to `hear()`."""
        return self._driver.fileno()

    def hear(self) -> int:
        """Return how many notifications have come since the last call. Waits for none."""
        server = self._driver.pgconn
        server.consume_input()
        while server.notifies():
            self._heard += 1
        heard, self._heard = self._heard, 0
        return heard

    def wait(self) -> None:
        """Have dispatches notify this session from now on."""
        self._call("pg_advisory_lock_shared")
        self.waits = True

    def rest(self) -> None:
        """End that. Notifications still come while other workers wait."""
        self._call("pg_advisory_unlock_shared")
        self.waits = False

    def check(self) -> None:
        """Tell the server that this worker lives, and see whether the server does."""
        with self._connection.cursor() as cursor:
            cursor.execute("SELECT 1")

    def _call(self, function: str) -> None:
        with self._connection.cursor() as cursor:
            cursor.execute(f"SELECT {function}(%s, %s)", [_LOCK, self._table])

    def _hear(self, _: Any) -> None:
        # Came along with the answer to a statement.
        self._heard += 1
