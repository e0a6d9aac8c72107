"""Track the database connections of a run with a time limit, and cancel their statements.

A thread that waits for the database can't be interrupted, and a server finishes a
statement even after its client has died. So a timeout has to cancel the statement too.

A cancel request hits whichever statement is running when it arrives. Until the server
has confirmed the request, the run therefore must not send another statement, return the
connection to a pool, or pass its thread to the next job.

An exception inside the driver leaves a result unread, and the connection then rejects
the statements of the task's cleanup code. So the interrupt waits until the thread has
left the driver.

JobTimeout can be raised at any line that the task's thread executes here, so those
lines take no lock.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from django.db import connections
from django.db.backends.signals import connection_created

from django_leasequeue import clock
from django_leasequeue.db.statement_cancel import cancel_statement, session_id
from django_leasequeue.exceptions import JobTimeout
from django_leasequeue.private_api.connections import get_execute_wrappers
from django_leasequeue.worker.liveness import PauseWatch
from django_leasequeue.worker.log import logger
from django_leasequeue.worker.threads import call_untraced

# Delay before the task is interrupted, which lets a short statement, commit or fetch finish.
_INTERRUPT_DELAY_SECONDS = 0.05
# Maximum time that an interrupt waits for a cancelled statement to return.
_MAX_RETURN_WAIT_SECONDS = 1.0
# Delay before the cancel request is sent. By then most interrupted threads are known
# not to be in a statement. Skipping their cancel saves a connection on MySQL and keeps
# open cursors intact on SQLite.
_CANCEL_DELAY_SECONDS = 0.05
# Maximum time that a run waits for a cancel request, which older drivers send without a timeout.
_MAX_CANCEL_WAIT_SECONDS = 10.0
_POLL_INTERVAL = 0.005


class _ThreadState(threading.local):
    # A function that registers a new connection with the run that this thread is working for.
    register: Callable[[Any], None] | None = None


_thread_state = _ThreadState()


def _register_new_connection(connection: Any, **_: Any) -> None:
    if _thread_state.register is not None:
        _thread_state.register(connection)


class StatementCanceller:
    """Cancels the statements of one run. `on_session()` is called when `sessions` has changed."""

    def __init__(self, on_session: Callable[[], None]) -> None:
        self._on_session = on_session
        # The server-side session id of each connection that the run has used.
        self._session_ids: dict[Any, int] = {}
        # The connections of each thread that is inside track(), by thread id.
        self._connections_by_thread: dict[int, list[Any]] = {}
        # Serializes cancel() and the end of track(). JobTimeout can't be raised in either of them.
        self._lock = threading.Lock()
        self._is_cancelling = self._refuses_statements = False
        #: Whether cancel() has yet to call its `interrupt()`.
        self.is_interrupt_delayed = False
        # Connections whose threads have left the driver since the last cancel() began.
        self._idle_connections: set[Any] = set()
        # Connections whose threads are currently inside _execute().
        self._executing_connections: set[Any] = set()
        # For each connection whose close() is patched, the function that restores the original.
        self._close_restorers: dict[Any, Callable[[], None]] = {}

    @contextlib.contextmanager
    def track(self) -> Iterator[None]:
        """Track this thread's connections as part of the run until the `with` block exits."""
        if _thread_state.register is not None:
            # The thread is already tracked, as for a step in the task's own thread.
            yield
            return
        connection_created.connect(_register_new_connection)
        thread_connections = self._connections_by_thread[threading.get_ident()] = []
        _thread_state.register = partial(self._register, thread_connections)
        try:
            for connection in connections.all(initialized_only=True):
                if connection.connection is not None:
                    self._register(thread_connections, connection)
            yield
        finally:
            _thread_state.register = None
            with self._lock:
                del self._connections_by_thread[threading.get_ident()]
            for connection in thread_connections:
                if connection in self._close_restorers:
                    with PauseWatch():
                        self._wait_for_cancel(connection)
                    self._close_restorers.pop(connection)()
                with contextlib.suppress(ValueError):
                    get_execute_wrappers(connection).remove(self._execute)

    @property
    def sessions(self) -> list[tuple[str, int]]:
        """The alias and server-side session id of each connection that the run has used."""
        return [
            (connection.alias, session)
            for connection, session in self._session_ids.copy().items()
        ]

    @property
    def has_transaction(self) -> bool:
        """Whether the run has a transaction open, and so may hold locks."""
        return any(
            not connection.autocommit or connection.in_atomic_block
            for connection in self._open_connections()
        )

    def cancel(self, interrupt: Callable[[], None] | None = None) -> None:
        """Cancel the running statements from a new thread. Never waits for the database.

        New statements and the driver's errors are delayed until `interrupt()` has been
        called, so that the task sees JobTimeout rather than a database error.
        """
        with self._lock:
            targets = self._open_connections()
            for connection in targets:
                self._guard_close(connection)
            if self._is_cancelling:
                # A cancel is in progress, and is still blocking new statements.
                targets = []
            elif targets:
                self._is_cancelling, self._idle_connections = True, set()
        if targets:
            self.is_interrupt_delayed = interrupt is not None
            try:
                threading.Thread(
                    target=call_untraced,
                    args=(self._send_cancels, targets, interrupt),
                    name="leasequeue-cancel",
                    daemon=True,
                ).start()
                return
            except RuntimeError:  # The system is out of threads.
                self._is_cancelling = self.is_interrupt_delayed = False
        if interrupt is not None:
            interrupt()

    def refuse_statements(self) -> None:
        """Cancel the running statements, and raise JobTimeout for every further one."""
        if not self._refuses_statements:
            self._refuses_statements = True
            self.cancel()

    def _open_connections(self) -> list[Any]:
        tracked = [
            connection
            for thread_connections in list(self._connections_by_thread.values())
            for connection in list(thread_connections)
        ]
        return [
            connection for connection in tracked if connection.connection is not None
        ]

    def _register(self, thread_connections: list[Any], connection: Any) -> None:
        if connection not in thread_connections:
            thread_connections.append(connection)
        if self._execute not in get_execute_wrappers(connection):
            get_execute_wrappers(connection).insert(0, self._execute)
        try:
            session = session_id(connection)
        except connection.Database.Error:
            return  # The connection is broken, so it has no statement to cancel.
        if session is not None and self._session_ids.get(connection) != session:
            self._session_ids[connection] = session
            self._on_session()

    def _guard_close(self, connection: Any) -> None:
        """Patch the connection's close() to wait while a cancel request is in progress."""
        if connection not in self._close_restorers:
            original_close = vars(connection).get("close")
            self._close_restorers[connection] = partial(
                _restore_close, connection, original_close
            )
            connection.close = partial(self._close, connection, connection.close)

    def _execute(
        self,
        execute: Callable[..., Any],
        sql: Any,
        params: Any,
        many: bool,
        context: dict[str, Any],
    ) -> Any:
        connection = context["connection"]
        try:
            self._executing_connections.add(connection)
            self._wait_for_cancel(connection)
            if self._refuses_statements:
                raise JobTimeout
            try:
                return execute(sql, params, many, context)
            finally:
                self._wait_for_cancel(connection)
        finally:
            self._executing_connections.discard(connection)

    def _close(self, connection: Any, close: Callable[[], None]) -> None:
        self._wait_for_cancel(connection)
        close()

    def _wait_for_cancel(self, connection: Any) -> None:
        deadline = clock.now() + _MAX_CANCEL_WAIT_SECONDS
        while self._is_cancelling and clock.now() < deadline:
            self._idle_connections.add(connection)
            time.sleep(_POLL_INTERVAL)

    def _send_cancels(
        self, targets: list[Any], interrupt: Callable[[], None] | None
    ) -> None:
        if interrupt is not None:
            time.sleep(_INTERRUPT_DELAY_SECONDS)
            if not self._is_in_statement:
                self._send_interrupt(interrupt)
                interrupt = None
        errors = {}
        time.sleep(_CANCEL_DELAY_SECONDS)
        for connection in targets:
            session = self._session_ids.get(connection)
            try:
                cancel_statement(
                    connection, session, connection in self._idle_connections
                )
            except Exception as error:
                errors[connection.alias] = error
        if interrupt is not None:
            deadline = clock.now() + _MAX_RETURN_WAIT_SECONDS
            while self._is_in_statement and clock.now() < deadline:
                time.sleep(_POLL_INTERVAL)
            self._send_interrupt(interrupt)
        # Clear the flag before logging, which may block on a lock that the interrupted
        # thread holds.
        self._is_cancelling = False
        for alias, failure in errors.items():
            log_cancel_failure(alias, failure)

    @property
    def _is_in_statement(self) -> bool:
        return not self._executing_connections.copy() <= self._idle_connections.copy()

    def _send_interrupt(self, interrupt: Callable[[], None]) -> None:
        interrupt()
        self.is_interrupt_delayed = False


def _restore_close(connection: Any, original_close: Any) -> None:
    vars(connection).pop("close", None)
    if original_close is not None:
        connection.close = original_close


def log_cancel_failure(alias: str, error: Exception) -> None:
    """Warn that a statement of a timed-out run may still be running."""
    logger.warning(
        "Could not cancel the statement of a timed-out run on database %r. It may still be "
        "running: %s",
        alias,
        error,
        extra={"database": alias},
    )
