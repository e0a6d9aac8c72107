"""Tracks the database connections of a run with a time limit, and cancels their statements.

A thread that waits for the database can't be interrupted, and a server finishes a statement even
after its client has died. So a timeout has to cancel the statement too.

A cancel request hits whichever statement is running when it arrives. Until the server has
confirmed the request, the run therefore can't send another statement, return the connection to a
pool, or hand its thread to the next job.

An exception inside the driver leaves a result unread, and the connection then refuses the
statements of the task's cleanup. So the interrupt waits until the thread has left the driver.

JobTimeout can be raised at any line that the task's thread executes here, so those lines take no
lock.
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
from django_leasequeue.worker.liveness import Paused
from django_leasequeue.worker.log import logger
from django_leasequeue.worker.threads import call_untraced

# Seconds before an interrupt, in which a short statement, commit or fetch can finish.
_INTERRUPT_DELAY = 0.05
# Seconds that an interrupt waits for a cancelled statement to return.
_MAX_RETURN_WAIT = 1.0
# Seconds before a cancel is sent. Most interrupted threads show by then that they are not in a
# statement, which saves a connection on MySQL and spares their open cursors on SQLite.
_CANCEL_DELAY = 0.05
# Seconds that a run waits for a cancel, because older drivers send it without a timeout.
_MAX_CANCEL_WAIT = 10.0
_POLL_INTERVAL = 0.005


class _ThreadState(threading.local):
    # Registers a new connection with the run that this thread works for.
    register: Callable[[Any], None] | None = None


_thread = _ThreadState()


def _register_new(connection: Any, **_: Any) -> None:
    if _thread.register is not None:
        _thread.register(connection)


class StatementCanceller:
    """Cancels the statements of one run. `on_session()` is called when `sessions` has changed."""

    def __init__(self, on_session: Callable[[], None]) -> None:
        self._on_session = on_session
        # The server's id of each connection that the run has used.
        self._sessions: dict[Any, int] = {}
        # The connections of each thread that is in track().
        self._tracked: dict[int, list[Any]] = {}
        # Orders cancel() and the end of track(). Neither can be interrupted.
        self._lock = threading.Lock()
        self._is_cancelling = self._refuses_statements = False
        #: Whether cancel() has yet to call its `interrupt()`.
        self.is_interrupt_delayed = False
        # Connections whose threads have left the driver since the last cancel() began.
        self._idle: set[Any] = set()
        # Connections whose threads are in _execute().
        self._executing: set[Any] = set()
        # For each connection whose close() is guarded, the function that removes the guard.
        self._guards: dict[Any, Callable[[], None]] = {}

    @contextlib.contextmanager
    def track(self) -> Iterator[None]:
        """Count this thread's connections as the run's until the block ends."""
        if _thread.register is not None:
            yield  # a step in the task's own thread
            return
        connection_created.connect(_register_new)
        own = self._tracked[threading.get_ident()] = []
        _thread.register = partial(self._register, own)
        try:
            for connection in connections.all(initialized_only=True):
                if connection.connection is not None:
                    self._register(own, connection)
            yield
        finally:
            _thread.register = None
            with self._lock:
                del self._tracked[threading.get_ident()]
            for connection in own:
                if connection in self._guards:
                    with Paused():
                        self._wait_for_cancel(connection)
                    self._guards.pop(connection)()
                with contextlib.suppress(ValueError):
                    get_execute_wrappers(connection).remove(self._execute)

    @property
    def sessions(self) -> list[tuple[str, int]]:
        """The alias and the server's id of each connection that the run has used."""
        return [(one.alias, session) for one, session in self._sessions.copy().items()]

    @property
    def has_transaction(self) -> bool:
        """Whether the run has a transaction open, and so may hold locks."""
        return any(not one.autocommit or one.in_atomic_block for one in self._open())

    def cancel(self, interrupt: Callable[[], None] | None = None) -> None:
        """Cancel the running statements in a new thread. Never waits for the database.

        Further statements and the driver's errors are held back until `interrupt()` has been
        called, so that the task sees its timeout instead.
        """
        with self._lock:
            targets = self._open()
            for connection in targets:
                self._guard_close(connection)
            if self._is_cancelling:
                targets = []  # their next statements are still held back
            elif targets:
                self._is_cancelling, self._idle = True, set()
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
            except RuntimeError:  # the system has no more threads
                self._is_cancelling = self.is_interrupt_delayed = False
        if interrupt is not None:
            interrupt()

    def refuse_statements(self) -> None:
        """Cancel the running statements, and raise JobTimeout for every further one."""
        if not self._refuses_statements:
            self._refuses_statements = True
            self.cancel()

    def _open(self) -> list[Any]:
        tracked = [one for own in list(self._tracked.values()) for one in list(own)]
        return [one for one in tracked if one.connection is not None]

    def _register(self, own: list[Any], connection: Any) -> None:
        if connection not in own:
            own.append(connection)
        if self._execute not in get_execute_wrappers(connection):
            get_execute_wrappers(connection).insert(0, self._execute)
        try:
            session = session_id(connection)
        except connection.Database.Error:
            return  # the connection is broken, so it runs no statement
        if session is not None and self._sessions.get(connection) != session:
            self._sessions[connection] = session
            self._on_session()

    def _guard_close(self, connection: Any) -> None:
        """Make the connection's close() wait while a cancel is under way."""
        if connection not in self._guards:
            own_close = vars(connection).get("close")
            self._guards[connection] = partial(_restore_close, connection, own_close)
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
            self._executing.add(connection)
            self._wait_for_cancel(connection)
            if self._refuses_statements:
                raise JobTimeout
            try:
                return execute(sql, params, many, context)
            finally:
                self._wait_for_cancel(connection)
        finally:
            self._executing.discard(connection)

    def _close(self, connection: Any, close: Callable[[], None]) -> None:
        self._wait_for_cancel(connection)
        close()

    def _wait_for_cancel(self, connection: Any) -> None:
        until = clock.now() + _MAX_CANCEL_WAIT
        while self._is_cancelling and clock.now() < until:
            self._idle.add(connection)
            time.sleep(_POLL_INTERVAL)

    def _send_cancels(
        self, targets: list[Any], interrupt: Callable[[], None] | None
    ) -> None:
        if interrupt is not None:
            time.sleep(_INTERRUPT_DELAY)
            if not self._is_in_statement:
                self._send_interrupt(interrupt)
                interrupt = None
        errors = {}
        time.sleep(_CANCEL_DELAY)
        for connection in targets:
            session = self._sessions.get(connection)
            try:
                cancel_statement(connection, session, connection in self._idle)
            except Exception as error:
                errors[connection.alias] = error
        if interrupt is not None:
            until = clock.now() + _MAX_RETURN_WAIT
            while self._is_in_statement and clock.now() < until:
                time.sleep(_POLL_INTERVAL)
            self._send_interrupt(interrupt)
        # Before logging, which may have to wait for a lock of the interrupted thread.
        self._is_cancelling = False
        for alias, failure in errors.items():
            log_cancel_failure(alias, failure)

    @property
    def _is_in_statement(self) -> bool:
        return not self._executing.copy() <= self._idle.copy()

    def _send_interrupt(self, interrupt: Callable[[], None]) -> None:
        interrupt()
        self.is_interrupt_delayed = False


def _restore_close(connection: Any, own_close: Any) -> None:
    vars(connection).pop("close", None)
    if own_close is not None:
        connection.close = own_close


def log_cancel_failure(alias: str, error: Exception) -> None:
    """Warn that a statement of a timed-out run may still be running."""
    logger.warning(
        "Could not cancel the statement of a timed-out run on database %r. It may still be "
        "running: %s",
        alias,
        error,
        extra={"database": alias},
    )
