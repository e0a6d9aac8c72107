"""Threads with their own database connection, whose transactions a test controls step by step."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

from django.db import connection, connections, transaction

from tests.support.helpers import DEADLINE, eventually, new_connection


@contextlib.contextmanager
def caller(*, isolation=None, **session):
    """Yield a Caller, and roll back its transaction if it is still open when the block ends.

    `isolation` is the isolation level, such as "REPEATABLE READ", or on SQLite the
    transaction mode, "DEFERRED" or "IMMEDIATE". `session` holds session variables to
    set on a database server.
    """
    instance = Caller()
    try:
        instance.do(lambda: _configure_session(isolation, session))
        yield instance
    finally:
        instance.close()


class Caller:
    """A thread with its own database connection, which runs the functions that a test submits."""

    def __init__(self):
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="caller")
        self._atomic = None
        self._session_id = None
        # The SQL of every statement that the thread has started to execute, in order.
        self.sent = []

    def start(self, function, *args, **options):
        """Call `function` in the caller's thread and return a Future without waiting."""
        return self._thread.submit(self._call, function, *args, **options)

    def do(self, function, *args, **options):
        """Call `function` in the caller's thread and return its result or raise its error."""
        return self.start(function, *args, **options).result(DEADLINE)

    def begin(self):
        """Enter an atomic block, which lasts until commit() or rollback()."""
        self.do(self._begin)

    def commit(self):
        self.start_commit().result(DEADLINE)

    def start_commit(self):
        """Start the commit and return a Future, since on_commit() callbacks may block."""
        return self.start(self._exit_atomic, None)

    def rollback(self):
        self.do(self._exit_atomic, ZeroDivisionError())

    def wait_until_sent(self, text):
        """Wait until the thread has started a statement that contains `text`."""
        eventually(lambda: any(text in sql for sql in list(self.sent)))

    def wait_until_blocked(self):
        """Wait until the server reports that the caller's session is waiting for a lock."""
        # MySQL and MariaDB refresh innodb_trx only if it hasn't been read for 0.1 seconds.
        eventually(self._is_blocked, interval=0.25)

    def close(self):
        """Roll back any open transaction and stop the thread."""
        try:
            self._thread.submit(self._close).result(DEADLINE)
        finally:
            self._thread.shutdown(wait=False)

    def _call(self, function, *args, **options):
        def wrapper(execute, sql, params, many, context):
            self.sent.append(sql)
            return execute(sql, params, many, context)

        with connection.execute_wrapper(wrapper):
            self._session_id = _get_session_id()
            return function(*args, **options)

    def _begin(self):
        self._atomic = transaction.atomic()
        self._atomic.__enter__()

    def _exit_atomic(self, error):
        block, self._atomic = self._atomic, None
        block.__exit__(type(error) if error else None, error, None)

    def _close(self):
        try:
            if self._atomic is not None:
                self._exit_atomic(ZeroDivisionError())
        finally:
            connections.close_all()

    def _is_blocked(self):
        with new_connection() as watcher, watcher.cursor() as cursor:
            if watcher.vendor == "postgresql":
                statement = (
                    "SELECT 1 FROM pg_stat_activity WHERE pid = %s "
                    "AND wait_event_type = 'Lock'"
                )
            else:
                statement = (
                    "SELECT 1 FROM information_schema.innodb_trx "
                    "WHERE trx_mysql_thread_id = %s AND trx_state = 'LOCK WAIT'"
                )
            cursor.execute(statement, [self._session_id])
            return cursor.fetchone() is not None


def _configure_session(isolation, session):
    connection.ensure_connection()
    if connection.vendor == "sqlite":
        if isolation:
            connection.transaction_mode = isolation
        return
    with connection.cursor() as cursor:
        for name, value in session.items():
            cursor.execute(f"SET SESSION {name} = {value}")
        if isolation and connection.vendor == "postgresql":
            cursor.execute(
                "SET SESSION CHARACTERISTICS AS TRANSACTION "
                f"ISOLATION LEVEL {isolation}"
            )
        elif isolation:
            cursor.execute(f"SET SESSION TRANSACTION ISOLATION LEVEL {isolation}")


def _get_session_id():
    """Return the server's id for this thread's connection, or None on SQLite."""
    connection.ensure_connection()
    if connection.vendor == "postgresql":
        return connection.connection.info.backend_pid
    if connection.vendor == "mysql":
        return connection.connection.thread_id()
    return None
