"""Cancel the SQL statements of a task that has timed out, or is interrupted or terminated.

Raising JobTimeout in the task is not enough. A thread that waits for the database can't
be interrupted, and the server finishes a statement even after its client has died.

Three things need care:

- A cancel request hits whichever statement is running when it arrives. So until the
  server confirms the request, the connection must not run another statement, return to
  a pool or be used by the next job.
- Raising JobTimeout inside the database driver would leave a result unread, and the
  task's cleanup code could no longer use the connection. So the exception is delayed
  until the driver returns.
- JobTimeout can be raised at any line that the task executes in this module, so those
  lines take no lock.
"""

import contextlib
import re
import threading
import time
from collections.abc import Callable
from functools import cache, partial
from typing import Any

from django.db import OperationalError, connections
from django.db.backends.signals import connection_created

from django_leasequeue import clock
from django_leasequeue.exceptions import JobTimeout
from django_leasequeue.utils.private_api.connections import get_execute_wrappers
from django_leasequeue.utils.private_api.transactions import set_needs_rollback
from django_leasequeue.worker.connections.cancel_requests import (
    Session,
    cancel_statement,
    identify_session,
    tag_statement,
)
from django_leasequeue.worker.connections.thread_connections import (
    get_cached_connections,
)
from django_leasequeue.worker.liveness import StallDetectionPause
from django_leasequeue.worker.reporting.log import logger
from django_leasequeue.worker.threads import create_thread

# Delay before JobTimeout is raised in the task, which lets a short statement, commit or
# fetch finish.
_INTERRUPT_DELAY_SECONDS = 0.05
# Maximum time to wait for a cancelled statement to return before raising JobTimeout in
# the task anyway.
_MAX_STATEMENT_WAIT_SECONDS = 1.0
# Wait this long before asking the database to cancel a statement. The connection may
# turn out to be idle in that time, and the request can then be skipped. Skipping it
# saves opening a connection on MySQL, and keeps open cursors intact on SQLite.
_CANCEL_DELAY_SECONDS = 0.05
# Maximum time that a run waits for a cancel request to complete. Older drivers send the
# request without a timeout.
_MAX_CANCEL_WAIT_SECONDS = 10.0
_POLL_INTERVAL_SECONDS = 0.005
# In a PostgreSQL transaction, SET TRANSACTION and LOCK must come before the first query.
_BEFORE_SNAPSHOT_RE = re.compile(
    r"\b(SET\s+TRANSACTION|transaction_isolation|LOCK)\b", re.IGNORECASE
)


class _ThreadState(threading.local):
    # The canceller that tracks this thread's connections. None outside track_connections().
    canceller: "StatementCanceller | None" = None


_thread_state = _ThreadState()


def _register_new_connection(connection: Any, **_: Any) -> None:
    if _thread_state.canceller is not None:
        _thread_state.canceller.register_connection(connection)


@cache
def _connect_receiver() -> None:
    connection_created.connect(_register_new_connection)


def inherit_connection_tracking() -> contextlib.AbstractContextManager[None]:
    """Return a block in which another thread's statements are cancelled with this thread's."""
    canceller = _thread_state.canceller
    return canceller.track_connections() if canceller else contextlib.nullcontext()


class StatementCanceller:
    """Cancels the SQL statements of one run when it times out or is terminated.

    `on_session()` is called whenever the run starts using another database session.
    `may_query` must be false if tracking begins while the task may be using a connection.
    """

    #: Whether to send only the task's own SQL: no query for a session's id, and no tags.
    is_passive = False

    def __init__(
        self, on_session: Callable[[], None] = lambda: None, may_query: bool = True
    ) -> None:
        self._on_new_session, self._may_query = on_session, may_query
        # The server-side session of each connection that the run has used.
        self._sessions: dict[Any, Session] = {}
        # Connections that couldn't be queried yet, and are identified at their next statement.
        self._unidentified_connections: set[Any] = set()
        # The connections of each thread that is inside track_connections(), by thread id.
        self._connections_by_thread: dict[int, list[Any]] = {}
        # Keeps cancel() from running at the same time as stop_tracking(). JobTimeout
        # can't be raised in either place, so it can't leave this lock held.
        self._lock = threading.Lock()
        self._is_cancel_in_progress = False
        # Once statements are rejected, the function that returns the exception to raise.
        self._make_rejection: Callable[[], BaseException] | None = None
        #: Whether cancel() has put off interrupting the task, to let a statement return first.
        self.is_interrupt_delayed = False
        # Connections whose threads are waiting for the current cancel request, and so
        # are not executing a statement.
        self._connections_awaiting_cancel: set[Any] = set()
        # Connections whose threads are currently inside the execute wrapper.
        self._executing_connections: set[Any] = set()
        # For each connection whose close() is patched, the function that restores the original.
        self._unpatch_close_callbacks: dict[Any, Callable[[], None]] = {}

    def track_connections(self) -> contextlib.AbstractContextManager[None]:
        """Make this thread's statements cancellable by cancel() for the duration of the block."""
        return _ConnectionTracking(self)

    def start_tracking(self) -> None:
        """Track the connections that this thread has opened or will open."""
        _connect_receiver()
        self._connections_by_thread[threading.get_ident()] = []
        _thread_state.canceller = self
        try:
            cached = get_cached_connections()
            for connection in cached or connections.all(initialized_only=True):
                if connection.connection is not None:
                    self.register_connection(connection)
        except BaseException:
            self.stop_tracking()
            raise

    def stop_tracking(self) -> None:
        """Restore this thread's connections, once no cancel request can reach them."""
        _thread_state.canceller = None
        with self._lock:
            thread_connections = self._connections_by_thread.pop(threading.get_ident())
        for connection in thread_connections:
            if connection in self._unpatch_close_callbacks:
                with StallDetectionPause():
                    self._wait_for_cancel_request(connection)
                self._unpatch_close_callbacks.pop(connection)()
            self._unidentified_connections.discard(connection)
            with contextlib.suppress(ValueError):
                get_execute_wrappers(connection).remove(self._execute_wrapper)

    @property
    def database_sessions(self) -> list[Session]:
        """The session of each connection that the run has used."""
        return list(self._sessions.copy().values())

    @property
    def has_open_transaction(self) -> bool:
        """Whether the run has a transaction open, and so may hold locks."""
        return any(
            not connection.autocommit or connection.in_atomic_block
            for connection in self._get_open_connections()
        )

    def cancel(self, interrupt: Callable[[], object] | None = None) -> None:
        """Cancel the task's running SQL statements in the background, without blocking.

        `interrupt()`, if given, is called to interrupt the task itself. The task should
        see JobTimeout rather than a database error. So until that call, its new
        statements and any errors from the driver are held back.
        """
        with self._lock:
            targets = self._get_open_connections()
            for connection in targets:
                self._patch_connection_close(connection)
            if self._is_cancel_in_progress:
                # An earlier cancel request is still in progress and blocks new
                # statements, so there is nothing new to cancel.
                targets = []
            elif targets:
                self._is_cancel_in_progress, self._connections_awaiting_cancel = (
                    True,
                    set(),
                )
        if targets:
            self.is_interrupt_delayed = interrupt is not None
            try:
                create_thread(
                    self._send_cancel_requests,
                    targets,
                    interrupt,
                    name="leasequeue-cancel",
                ).start()
                return
            except RuntimeError:  # The system is out of threads.
                self._is_cancel_in_progress = self.is_interrupt_delayed = False
        if interrupt is not None:
            interrupt()

    def reject_new_statements(
        self, make_error: Callable[[], BaseException] = JobTimeout
    ) -> None:
        """Cancel the running statements. They and all further ones raise `make_error()`."""
        if self._make_rejection is None:
            self._make_rejection = make_error
            self.cancel()

    def cancel_and_wait(self) -> None:
        """Cancel the running statements, and wait until the server has the request."""
        self.cancel()
        self._wait_for_cancel_request(None)

    def _get_open_connections(self) -> list[Any]:
        tracked = [
            connection
            for thread_connections in list(self._connections_by_thread.values())
            for connection in list(thread_connections)
        ]
        return [
            connection for connection in tracked if connection.connection is not None
        ]

    def register_connection(self, connection: Any) -> None:
        """Track a connection that this thread has opened."""
        thread_connections = self._connections_by_thread[threading.get_ident()]
        if connection not in thread_connections:
            thread_connections.append(connection)
        if self._execute_wrapper not in get_execute_wrappers(connection):
            get_execute_wrappers(connection).insert(0, self._execute_wrapper)
        # A query must not begin or disturb the project's transaction.
        self._identify(connection, self._may_query and connection.autocommit)

    def _identify(self, connection: Any, may_query: bool) -> None:
        self._unidentified_connections.discard(connection)
        may_query = may_query and not self.is_passive
        session = identify_session(connection, may_query)
        if session is None and not may_query:
            self._unidentified_connections.add(connection)
        if session is not None and self._sessions.get(connection) != session:
            self._sessions[connection] = session
            self._on_new_session()

    def _patch_connection_close(self, connection: Any) -> None:
        """Patch the connection's close() to wait while a cancel request is in progress."""
        if connection not in self._unpatch_close_callbacks:
            original_close = vars(connection).get("close")
            self._unpatch_close_callbacks[connection] = partial(
                _unpatch_connection_close, connection, original_close
            )
            connection.close = partial(
                self._close_after_cancel, connection, connection.close
            )

    def _execute_wrapper(
        self,
        execute: Callable[..., Any],
        sql: Any,
        params: Any,
        many: bool,
        context: dict[str, Any],
    ) -> Any:
        connection = context["connection"]
        if (
            not self.is_passive
            and connection in self._unidentified_connections
            and (
                connection.vendor == "mysql" or not _BEFORE_SNAPSHOT_RE.search(str(sql))
            )
        ):
            self._identify(connection, may_query=True)
        try:
            self._executing_connections.add(connection)
            self._wait_for_cancel_request(connection)
            self._raise_if_rejected(connection)
            try:
                sql = sql if self.is_passive else tag_statement(connection, sql)
                return execute(sql, params, many, context)
            finally:
                self._wait_for_cancel_request(connection)
        except OperationalError:
            self._raise_if_rejected(connection)
            raise
        finally:
            self._executing_connections.discard(connection)

    def _raise_if_rejected(self, connection: Any) -> None:
        if self._make_rejection is not None:
            # ROLLBACK TO SAVEPOINT is rejected too. So a task that catches the exception
            # could otherwise commit half of an inner atomic() block.
            set_needs_rollback(connection, connection.in_atomic_block)
            raise self._make_rejection()

    def _close_after_cancel(self, connection: Any, close: Callable[[], None]) -> None:
        self._wait_for_cancel_request(connection)
        close()

    def _wait_for_cancel_request(self, connection: Any) -> None:
        deadline = clock.now() + _MAX_CANCEL_WAIT_SECONDS
        while self._is_cancel_in_progress and clock.now() < deadline:
            self._connections_awaiting_cancel.add(connection)
            time.sleep(_POLL_INTERVAL_SECONDS)

    def _send_cancel_requests(
        self, targets: list[Any], interrupt: Callable[[], object] | None
    ) -> None:
        if interrupt is not None:
            time.sleep(_INTERRUPT_DELAY_SECONDS)
            if not self._is_executing_statement:
                self._interrupt_task(interrupt)
                interrupt = None
        errors = {}
        time.sleep(_CANCEL_DELAY_SECONDS)
        for connection in targets:
            if (
                connection.vendor == "mysql"
                and connection in self._unidentified_connections
                and connection not in self._executing_connections
            ):
                continue  # The connection has no statement to cancel.
            try:
                cancel_statement(
                    connection, connection in self._connections_awaiting_cancel
                )
            except Exception as error:
                errors[connection.alias] = error
        if interrupt is not None:
            deadline = clock.now() + _MAX_STATEMENT_WAIT_SECONDS
            while self._is_executing_statement and clock.now() < deadline:
                time.sleep(_POLL_INTERVAL_SECONDS)
            self._interrupt_task(interrupt)
        # Clear the flag first, so that the task's thread can continue. Logging may
        # block on a lock that the task's thread holds.
        self._is_cancel_in_progress = False
        for alias, failure in errors.items():
            log_cancel_failure(alias, failure)

    @property
    def _is_executing_statement(self) -> bool:
        return (
            not self._executing_connections.copy()
            <= self._connections_awaiting_cancel.copy()
        )

    def _interrupt_task(self, interrupt: Callable[[], object]) -> None:
        interrupt()
        self.is_interrupt_delayed = False


class _ConnectionTracking:
    """The block of track_connections(). Every run enters one, and a generator would be slower."""

    def __init__(self, canceller: StatementCanceller) -> None:
        self._canceller, self._has_started = canceller, False

    def __enter__(self) -> None:
        # Blocks are nested when a task calls `context.step()` directly.
        if _thread_state.canceller is None:
            self._canceller.start_tracking()
            self._has_started = True

    def __exit__(self, *_: object) -> None:
        if self._has_started:
            self._canceller.stop_tracking()


def _unpatch_connection_close(connection: Any, original_close: Any) -> None:
    vars(connection).pop("close", None)
    if original_close is not None:
        connection.close = original_close


def log_cancel_failure(alias: str, error: Exception) -> None:
    """Warn that a statement of an interrupted run may still be running."""
    logger.warning(
        "Could not cancel the statement of an interrupted run on database %r. It may still be "
        "running: %s",
        alias,
        error,
        extra={"database": alias},
    )
