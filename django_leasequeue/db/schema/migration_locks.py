"""Run a migration with a short lock timeout, and retry until it gets its locks.

Every query on a table queues up behind a statement that waits for the table's lock. If
that statement waited until the end of a dump, requests would hang and leases expire.
"""

import re
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from django.db import Error, connections

from django_leasequeue.db.errors import (
    in_transaction,
    is_lock_conflict,
    is_lock_timeout,
)
from django_leasequeue.db.snapshots.snapshot_holders import get_blocking_sessions
from django_leasequeue.db.transactions import (
    atomic_with_lock_timeout,
    limit_busy_timeout,
    limit_mysql_timeout,
)

# The length of each wait, and of the pause after it. This is longer than PostgreSQL's
# default deadlock_timeout, after which autovacuum gives way.
_WAIT_SECONDS = 1.5
# The wait while another table is locked, which must end before a request fails as a deadlock.
_SECOND_TABLE_WAIT_SECONDS = 0.05
# MySQL's errors for a table, column or index that exists already, or no longer exists.
_MYSQL_EXISTS_CODES, _MYSQL_GONE_CODES = {1050, 1060, 1061}, {1051, 1054, 1091, 1146}
_RETRY_LOOP_SQL = """DO $retry$ BEGIN LOOP BEGIN
    SET LOCAL lock_timeout = '{seconds}s';
    {sql};
    EXIT;
EXCEPTION WHEN lock_not_available THEN
    PERFORM PG_SLEEP({seconds});
END; END LOOP; END $retry$"""


class MigrationLockWaiter:
    """Runs one migration, and retries whatever doesn't get its lock in time."""

    def __init__(self, connection: Any, backwards: bool = False) -> None:
        self._connection = connection
        self._done_codes = _MYSQL_GONE_CODES if backwards else _MYSQL_EXISTS_CODES
        self._existing_tables: list[str] = []
        # The table of the latest statement, and those that the transaction has locked.
        self._table: str | None = None
        self._locked_tables: set[str] = set()
        self._is_executing = False
        self._last_report = ""

    def run[T](self, migrate: Callable[[], T]) -> T:
        """Call `migrate`. In a transaction on PostgreSQL, it may be rolled back and repeated."""
        connection = self._connection
        if connection.vendor != "sqlite":
            names = connection.introspection.table_names()
            self._existing_tables = [n for n in names if n.startswith("leasequeue_")]
        if connection.vendor == "postgresql" and in_transaction(connection):
            return self._retry(lambda: self._run_in_savepoint(migrate))
        with connection.execute_wrapper(self._execute):
            return migrate()

    def _run_in_savepoint[T](self, migrate: Callable[[], T]) -> T:
        """Call `migrate`, and release all its locks if it fails."""
        failed_on_second_table = self._table and self._locked_tables - {self._table}
        self._locked_tables.clear()
        with (
            atomic_with_lock_timeout(self._connection.alias, _WAIT_SECONDS),
            self._connection.execute_wrapper(self._execute),
        ):
            if failed_on_second_table:
                # Start with the busy table this time, so that it gets the full wait.
                with self._connection.cursor() as cursor:
                    cursor.execute(f'LOCK TABLE "{self._table}"')
            return migrate()

    def _execute(self, execute: Callable[..., Any], sql: str, *args: Any) -> Any:
        statement = partial(execute, sql, *args)
        # The statements that set a timeout pass through this wrapper too.
        if self._is_executing or "SAVEPOINT" in sql:
            return statement()
        connection, words = self._connection, re.findall(r"\w+", sql)
        self._table = next((w for w in words if w in self._existing_tables), None)
        self._is_executing = True
        try:
            if "CONCURRENTLY" in words:
                # This waits for older transactions, but no query waits behind it.
                if sessions := self._get_sessions(snapshots=True):
                    self._report_wait(sessions)
                return statement()
            if in_transaction(connection) and connection.vendor != "mysql":
                return self._execute_in_transaction(statement)
            return self._execute_alone(statement)
        finally:
            self._is_executing = False

    def _execute_in_transaction[T](self, statement: Callable[[], T]) -> T:
        """Run a statement once, with a shorter wait if another table is locked already."""
        if self._table:
            self._locked_tables.add(self._table)
        if self._locked_tables <= {self._table}:
            return statement()
        with _limit_lock_wait(self._connection, _SECOND_TABLE_WAIT_SECONDS):
            return statement()

    def _execute_alone[T](self, statement: Callable[[], T]) -> T | None:
        """Repeat a statement until it gets its locks."""
        connection = self._connection

        def attempt() -> T:
            with _limit_lock_wait(connection, _WAIT_SECONDS):
                return statement()

        try:
            if in_transaction(connection):
                # A deadlock has rolled back more than this statement.
                return self._retry(attempt, is_lock_timeout)
            return self._retry(attempt)
        except Error as error:
            # MySQL commits each change, so an interrupted migration has made some already.
            if connection.vendor != "mysql" or error.args[0] not in self._done_codes:
                raise
            self._report(f"Skipping a change that was made earlier: {error.args[1]}")
            return None

    def _retry[T](
        self,
        attempt: Callable[[], T],
        should_retry: Callable[..., bool] = is_lock_conflict,
    ) -> T:
        while True:
            try:
                return attempt()
            except Error as error:
                if not should_retry(error, self._connection):
                    raise
            # The requests that queued up behind the attempt hold locks too, but only briefly.
            before = self._get_sessions()
            time.sleep(_WAIT_SECONDS)
            sessions = [s for s in self._get_sessions() if s in before]
            self._report_wait(sessions or before[:1])

    def _get_sessions(self, snapshots: bool = False) -> list[Any]:
        return get_blocking_sessions(self._connection.alias, self._table, snapshots)

    def _report_wait(self, sessions: list[Any]) -> None:
        names = [f"session {pid} ({user or 'unknown'})" for pid, user, _ in sessions]
        table = self._table or "the queue's tables"
        cause = ", ".join(names[:3]) or "a long transaction"
        self._report(f"Waiting to change {table}, probably because of {cause}.")

    def _report(self, message: str) -> None:
        # Whoever runs `migrate` must see this, wherever the project sends its logs.
        if message != self._last_report:
            sys.stderr.write(f"\n    {message}\n")
        self._last_report = message


def with_short_waits(connection: Any, statements: Iterable[str]) -> Iterator[str]:
    """Yield the statements in a form that waits only briefly without a MigrationLockWaiter.

    This has an effect only on PostgreSQL. Run the result outside a transaction.
    """
    for sql in statements:
        needs_lock = re.search(r"ALTER TABLE|TRIGGER", sql)
        if needs_lock and connection.vendor == "postgresql":
            yield _RETRY_LOOP_SQL.format(sql=sql.strip(), seconds=_WAIT_SECONDS)
        else:
            yield sql


def wait_for_sqlite(using: str, plan: Any = None, **kwargs: Any) -> None:
    """Receive pre_migrate, and wait for SQLite's lock, which Django takes before apply()."""
    connection = connections[using]
    is_needed = any(each.app_label.startswith("leasequeue") for each, _ in plan or ())
    if is_needed and connection.vendor == "sqlite" and not in_transaction(connection):
        waiter = MigrationLockWaiter(connection)
        with connection.cursor() as cursor:
            waiter.run(lambda: cursor.execute("BEGIN EXCLUSIVE"))
            cursor.execute("ROLLBACK")


def _limit_lock_wait(connection: Any, seconds: float) -> AbstractContextManager[None]:
    """Limit a block's waits for a table's lock, and leave the session as it was."""
    if connection.vendor == "postgresql":
        return atomic_with_lock_timeout(connection.alias, seconds)
    if connection.vendor == "sqlite":
        return limit_busy_timeout(connection, seconds)
    return limit_mysql_timeout(connection, "lock_wait_timeout", seconds)
