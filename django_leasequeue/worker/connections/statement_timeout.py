"""Limit how long the worker's own database calls may take.

After a network failure, a driver may wait for hours, and the worker's leases would
expire. So each call has a timeout well below the shortest lease, after which its socket
is shut down.

The server gets similar timeouts, so that it doesn't keep rows locked for a worker whose
machine has vanished. The connections of tasks are not affected.
"""

import threading
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import (
    Error,
    connections,
)
from django.db.backends.signals import connection_created

from django_leasequeue import clock, db
from django_leasequeue.db.derived_connections import (
    DerivedSettings,
    get_timeout_options,
    shut_down_socket,
)
from django_leasequeue.exceptions import JobRunAborted
from django_leasequeue.tasks.queue_selection import QueueSelection, shortest_lease
from django_leasequeue.worker.connections.proxies import (
    get_pool_mode,
    is_configured_for_pooler,
)
from django_leasequeue.worker.connections.shared_connections import (
    SharedConnections,
    get_shared_connections,
)

# The worker's statements time out after the shortest lease duration divided by this
# number, within the bounds below. That leaves time to try again if a lease renewal
# times out.
_LEASE_TO_TIMEOUT_RATIO = 6
_MIN_TIMEOUT_SECONDS, _MAX_TIMEOUT_SECONDS = 1.0, 30.0
# The server-side statement timeout is this multiple of the client-side timeout. It only
# takes effect if the worker has died.
_SERVER_TIMEOUT_FACTOR = 2
# The server closes an idle session after this multiple of the statement timeout.
_IDLE_TIMEOUT_FACTOR = 4
# Interval at which the watchdog thread checks for overdue calls.
_WATCHDOG_INTERVAL_SECONDS = 0.5
# The connection and deadline of each call in progress, keyed by the id of its StatementTimeout.
_active_database_calls: dict[int, tuple[Any, float]] = {}
_connection_timeouts: weakref.WeakKeyDictionary[Any, float] = (
    weakref.WeakKeyDictionary()
)
_lock = threading.Lock()
_watchdog: threading.Thread | None = None
_watchdog_should_exit = False


class StatementTimeout:
    """A context manager that limits the duration of queries on this thread's connection.

    A block that takes too long fails with a lost-connection error. This does nothing on
    SQLite, which has no network connection, or inside the caller's transaction.

    In a thread that shares connections, the block borrows one: see shared_connections.py.
    """

    def __init__(self, database: str) -> None:
        self._database = database
        self._timeout_seconds: float | None = None
        self._last_used_at = clock.now()
        # While a connection is borrowed: its pool, and the thread's own connection.
        self._loan: tuple[SharedConnections, Any] | None = None
        self._has_failed_to_connect = False

    def __enter__(self) -> None:
        assert self._loan is None, "Nested blocks need separate instances."
        connection = connections[self._database]
        if connection.vendor == "sqlite" or connection.in_atomic_block:
            return
        if self._timeout_seconds is None:
            self._timeout_seconds = _get_timeout_seconds()
        self._has_failed_to_connect = False
        pool = get_shared_connections(self._database)
        # An enclosing block may have borrowed a connection already.
        if pool is not None and not pool.is_borrowed(connection):
            self._borrow_connection(pool, self._timeout_seconds)
            return
        if connection not in _connection_timeouts:
            _configure_timeouts(connection, self._timeout_seconds)
        elif pool is None and clock.now() - self._last_used_at > self._timeout_seconds:
            # Reconnect after a long pause. The worker sets an idle timeout on its
            # sessions, so the server may have closed this one.
            connection.close()
        self._set_deadline(connection, self._timeout_seconds)

    def __exit__(self, _: object, error: BaseException | None, trace: object) -> None:
        with _lock:
            _active_database_calls.pop(id(self), None)
        if self._loan is None:
            self._last_used_at = clock.now()
            return
        (pool, own), self._loan = self._loan, None
        borrowed, connections[self._database] = connections[self._database], own
        # After other errors the connection may be broken, or lead to a former primary.
        is_reusable = (
            error is None
            or isinstance(error, JobRunAborted)
            or db.is_transient(error, borrowed)
        )
        pool.release(borrowed, is_reusable=is_reusable)

    def _borrow_connection(self, pool: SharedConnections, seconds: float) -> None:
        """Replace this thread's connection with an open one from the pool."""
        own = connections[self._database]
        connection = connections[self._database] = pool.borrow(seconds)
        self._loan = pool, own
        try:
            if connection not in _connection_timeouts:
                _configure_timeouts(connection, seconds)
            self._set_deadline(connection, seconds)
            if connection.connection is None:
                connection.ensure_connection()
        except BaseException as error:
            self._has_failed_to_connect = True
            self.__exit__(None, error, None)
            raise

    def _set_deadline(self, connection: Any, seconds: float) -> None:
        deadline = clock.now() + seconds
        with _lock:
            _start_watchdog()
            _active_database_calls[id(self)] = connection, deadline

    def is_outage(self, error: Error) -> bool:
        """Return whether the error is probably due to an outage rather than to the statement.

        If the error itself is inconclusive, test whether the server still responds.
        """
        connection = connections[self._database]
        # A server that accepts no more connections would pass the test below on the
        # other shared connection.
        if self._has_failed_to_connect or db.is_transient(error, connection):
            return True
        # A full disk, or a server that is read-only after a failover, rejects every write.
        if db.is_read_only_or_full(error, connection):
            return True
        connection.close()
        try:
            with self, connections[self._database].cursor() as cursor:
                cursor.execute("SELECT 1")
        except Error:
            return True
        return False


def get_server_statement_timeout() -> float:
    """Return the seconds after which the server aborts a statement whose client has died."""
    return _SERVER_TIMEOUT_FACTOR * _get_timeout_seconds()


def _get_timeout_seconds() -> float:
    try:
        lease = shortest_lease(QueueSelection())
    except ImproperlyConfigured:
        # Use a default instead of raising. The system checks report the invalid
        # setting, and they may be the caller of this function.
        return _MAX_TIMEOUT_SECONDS
    return min(
        max(lease / _LEASE_TO_TIMEOUT_RATIO, _MIN_TIMEOUT_SECONDS), _MAX_TIMEOUT_SECONDS
    )


@contextmanager
def temporary_statement_timeout(database: str) -> Iterator[None]:
    """Apply a StatementTimeout to a block, and then restore the connection's settings."""
    try:
        with StatementTimeout(database):
            yield
    finally:
        remove_statement_timeout(database)


def remove_statement_timeout(database: str) -> None:
    """Restore the normal settings of this thread's connection, so that other code can use it."""
    connection = connections[database]
    if connection in _connection_timeouts and not connection.in_atomic_block:
        del _connection_timeouts[connection]
        # Close first, because close() reads the settings to find out whether the
        # connection is pooled.
        connection.close()
        connection.settings_dict = connections.settings[database]


def _configure_timeouts(connection: Any, seconds: float) -> None:
    """Close this thread's connection and configure it to reopen with timeouts."""
    options = get_timeout_options(connection, int(seconds))
    # Close first, because close() reads the settings to find out whether the connection is pooled.
    connection.close()
    connection.settings_dict = DerivedSettings(connection, **options)
    connection_created.connect(_set_session_timeouts)
    _connection_timeouts[connection] = seconds


def _set_session_timeouts(connection: Any, **_: Any) -> None:
    """Set the server-side timeouts of a new worker connection. Receives connection_created."""
    seconds = _connection_timeouts.get(connection)
    if seconds is None:
        return
    if connection.vendor == "mysql":
        sql = "SET SESSION wait_timeout = %s, innodb_lock_wait_timeout = %s"
        with connection.cursor() as cursor:
            cursor.execute(
                sql, [int(_IDLE_TIMEOUT_FACTOR * seconds), max(int(seconds), 1)]
            )
    elif (
        not is_configured_for_pooler(connection)
        and get_pool_mode(connection) == "session"
    ):
        # In a shared session, the timeouts would affect other clients.
        limits = {
            "lock_timeout": seconds,
            # The server doesn't notice by itself that the client of a running statement has died.
            "statement_timeout": _SERVER_TIMEOUT_FACTOR * seconds,
            "idle_in_transaction_session_timeout": _SERVER_TIMEOUT_FACTOR * seconds,
            # Override the project's value, which may be shorter than an idle worker's
            # poll interval.
            "idle_session_timeout": _IDLE_TIMEOUT_FACTOR * seconds,
        }
        parameters = {name: f"{int(value * 1000)}ms" for name, value in limits.items()}
        # In a large backlog, the planner overestimates the cost of a poll that reads a few
        # rows. Compiling that poll would take over a second each time.
        parameters["jit"] = "off"
        sql = "SELECT " + ", ".join("SET_CONFIG(%s, %s, FALSE)" for _ in parameters)
        with connection.cursor() as cursor:
            cursor.execute(sql, [part for item in parameters.items() for part in item])
        db.enable_prepared_statements(connection)


def _start_watchdog() -> None:
    """Start the watchdog thread unless it is running. The caller must hold the lock."""
    global _watchdog
    if _watchdog is None:
        name = "leasequeue-watchdog"
        thread = threading.Thread(target=_abort_overdue_calls, name=name, daemon=True)
        thread.start()
        _watchdog = thread


def stop_watchdog_when_idle() -> None:
    """Let the watchdog thread exit once no call is in progress. A later call restarts it."""
    global _watchdog_should_exit
    with _lock:
        _watchdog_should_exit = _watchdog is not None


def stop_watchdog() -> None:
    """Stop the watchdog thread and wait for it, so that a forked process starts its own."""
    if (thread := _watchdog) is not None:
        stop_watchdog_when_idle()
        thread.join()


def _abort_overdue_calls() -> None:
    global _watchdog, _watchdog_should_exit
    pause = threading.Event()
    while True:
        pause.wait(_WATCHDOG_INTERVAL_SECONDS)
        now = clock.now()
        with _lock:
            if _watchdog_should_exit and not _active_database_calls:
                _watchdog, _watchdog_should_exit = None, False
                return
            overdue = [
                key
                for key, (_, deadline) in _active_database_calls.items()
                if deadline <= now
            ]
            overdue_connections = [
                _active_database_calls.pop(key)[0] for key in overdue
            ]
        for connection in overdue_connections:
            shut_down_socket(connection.connection)
