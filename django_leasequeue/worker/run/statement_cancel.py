"""Tracks the database connections of a run with a time limit, and cancels their statements.

A thread that waits for the database can't be interrupted, and a server finishes a statement even
after its client has died. So a timeout has to cancel the statement too.

A cancel request hits whichever statement is running when it arrives. Until the server has
confirmed the request, the run therefore can't send another statement, return the connection to a
pool, or hand its thread to the next job.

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
from django_leasequeue.worker.log import logger
from django_leasequeue.worker.progress import Paused
from django_leasequeue.worker.threads import call_untraced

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
        # Connections whose threads have left the driver since the last cancel() began.
        self._idle: set[Any] = set()
        # For each guarded connection, the function that removes the guard.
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

        `interrupt()` is called first, so that the task sees its timeout rather than the driver's
        error. The statements of its cleanup are held back by then.
        """
        with self._lock:
            targets = self._open()
            for connection in targets:
                self._guard(connection)
            if self._is_cancelling:
                targets = []  # their next statements are still held back
            elif targets:
                self._is_cancelling, self._idle = True, set()
        if interrupt is not None:
            interrupt()
        if not targets:
            return
        arguments = (self._send_cancels, targets)
        try:
            threading.Thread(
                target=call_untraced,
                args=arguments,
                name="leasequeue-cancel",
                daemon=True,
            ).start()
        except RuntimeError:  # the system has no more threads
            self._is_cancelling = False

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
        if self._refuses_statements:
            self._guard(connection)
        try:
            session = session_id(connection)
        except connection.Database.Error:
            return  # the connection is broken, so it runs no statement
        if session is not None and self._sessions.get(connection) != session:
            self._sessions[connection] = session
            self._on_session()

    def _guard(self, connection: Any) -> None:
        """Make the connection's execute() and close() wait while a cancel is under way."""
        own_close = vars(connection).get("close")
        remove = partial(self._remove_guard, connection, own_close)
        if self._guards.setdefault(connection, remove) is not remove:
            return
        connection.close = partial(self._close, connection, connection.close)
        # Not appended: Django's execute_wrapper() pops the last one when its block ends.
        connection.execute_wrappers.insert(0, self._execute)

    def _remove_guard(self, connection: Any, own_close: Any) -> None:
        vars(connection).pop("close", None)
        if own_close is not None:
            connection.close = own_close
        with contextlib.suppress(ValueError):
            connection.execute_wrappers.remove(self._execute)

    def _execute(
        self,
        execute: Callable[..., Any],
        sql: Any,
        params: Any,
        many: bool,
        context: dict[str, Any],
    ) -> Any:
        self._wait_for_cancel(context["connection"])
        if self._refuses_statements:
            raise JobTimeout
        return execute(sql, params, many, context)

    def _close(self, connection: Any, close: Callable[[], None]) -> None:
        self._wait_for_cancel(connection)
        close()

    def _wait_for_cancel(self, connection: Any) -> None:
        until = clock.now() + _MAX_CANCEL_WAIT
        while self._is_cancelling and clock.now() < until:
            self._idle.add(connection)
            time.sleep(_POLL_INTERVAL)

    def _send_cancels(self, targets: list[Any]) -> None:
        errors = {}
        time.sleep(_CANCEL_DELAY)
        for connection in targets:
            session = self._sessions.get(connection)
            try:
                cancel_statement(connection, session, connection in self._idle)
            except Exception as error:
                errors[connection.alias] = error
        # Before logging, which may have to wait for a lock of the interrupted thread.
        self._is_cancelling = False
        for alias, failure in errors.items():
            log_cancel_failure(alias, failure)


def log_cancel_failure(alias: str, error: Exception) -> None:
    """Warn that a statement of a timed-out run may still be running."""
    logger.warning(
        "Could not cancel the statement of a timed-out run on database %r. It may still be "
        "running: %s",
        alias,
        error,
        extra={"database": alias},
    )
