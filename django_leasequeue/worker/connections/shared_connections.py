"""Let a process's own threads share two database connections.

Several threads claim jobs, store outcomes, steps, progress and run counts, and
check for schedules and maintenance. Each needs a connection only briefly. So a thread
inside share_connections() borrows one for each StatementTimeout block, and
`connections[alias]` is the borrowed connection until the block ends. Such a block must
leave no session state behind.

The threads that renew leases and listen for notifications don't share their connections.
"""

import os
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any
from weakref import WeakSet

from django.db import connections

from django_leasequeue import clock
from django_leasequeue.utils.private_api.connections import (
    allow_thread_sharing,
    clear_query_log,
)
from django_leasequeue.worker.connections.job_connections import (
    close_connections_outside_atomic,
)
from django_leasequeue.worker.connections.thread_connections import (
    stop_tracking_thread_connections,
)
from django_leasequeue.worker.liveness import StallDetectionPause

# With one connection, claims and outcomes could not overlap, and any blocked statement
# would hold up both.
MAX_SHARED_CONNECTIONS = 2
# The second connection is closed after this many seconds without use.
_MAX_SPARE_IDLE_SECONDS = 5.0


class SharedConnections:
    """A pool of Django connections to one database, which are lent in order of request."""

    def __init__(self, database: str) -> None:
        self._database = database
        self._condition = threading.Condition()
        # Each idle connection with the time of its return. The latest is lent first, so
        # that an idle worker needs only one.
        self._idle: list[tuple[Any, float]] = []
        # The time by which each borrowed connection must be returned.
        self._deadlines: dict[Any, float] = {}
        self._created: WeakSet[Any] = WeakSet()
        self._waiting_threads: deque[threading.Thread] = deque()

    def borrow(self, seconds: float) -> Any:
        """Wait for a connection and return it, for use during `seconds`. It may be unopened."""
        with self._condition:
            if self._waiting_threads or not self._has_room():
                self._wait_for_turn()
            # The server closes idle sessions of a worker, after a multiple of `seconds`.
            self._close_idle(seconds)
            self._close_idle(_MAX_SPARE_IDLE_SECONDS, keep=0 if self._deadlines else 1)
            if self._idle:
                connection, _ = self._idle.pop()
            else:
                connection = connections.create_connection(self._database)
                allow_thread_sharing(connection)
                self._created.add(connection)
            self._deadlines[connection] = clock.now() + seconds
            return connection

    def release(self, connection: Any, *, is_reusable: bool) -> None:
        """Return a borrowed connection. It is closed if it is overdue or not reusable."""
        clear_query_log(connection)
        with self._condition:
            now = clock.now()
            if self._deadlines.pop(connection, now) > now and is_reusable:
                self._idle.append((connection, now))
            else:
                _close(connection)
                # Whatever broke this connection has probably broken the other too.
                self.close_idle()
            self._condition.notify_all()

    def is_borrowed(self, connection: Any) -> bool:
        """Return whether a thread's current connection is borrowed rather than its own."""
        return connection in self._created

    def close_idle(self) -> None:
        """Close the connections that no thread has borrowed."""
        with self._condition:
            while self._idle:
                _close(self._idle.pop()[0])

    def _has_room(self) -> bool:
        # Stop counting an overdue connection. Its statement is being aborted, and its
        # thread may never return it, for example if an execute wrapper hangs.
        now = clock.now()
        self._deadlines = {
            connection: deadline
            for connection, deadline in self._deadlines.items()
            if deadline > now
        }
        return len(self._deadlines) < MAX_SHARED_CONNECTIONS

    def _wait_for_turn(self) -> None:
        # Without a queue, a thread that borrows in a loop could starve the others.
        thread = threading.current_thread()
        self._waiting_threads.append(thread)
        try:
            # If there is a stall, it is in the threads that hold the connections.
            with StallDetectionPause():
                while not self._has_room() or self._waiting_threads[0] is not thread:
                    deadline = min(self._deadlines.values(), default=None)
                    self._condition.wait(deadline and deadline - clock.now())
        finally:
            self._waiting_threads.remove(thread)
            self._condition.notify_all()

    def _close_idle(self, max_idle_seconds: float, keep: int = 0) -> None:
        cutoff = clock.now() - max_idle_seconds
        while len(self._idle) > keep and self._idle[0][1] < cutoff:
            _close(self._idle.pop(0)[0])


def _close(connection: Any) -> None:
    # The connection may be broken.
    with suppress(Exception):
        connection.close()


class _ThreadState(threading.local):
    # The alias whose connections this thread shares, if any.
    database: str | None = None


_thread_state = _ThreadState()
_pools_by_alias: dict[str, SharedConnections] = {}
_inherited_pools: list[SharedConnections] = []


def _forget_inherited_pools() -> None:
    # Keep a reference, since a driver that is garbage-collected ends the parent's session.
    _inherited_pools.extend(_pools_by_alias.values())
    _pools_by_alias.clear()


if hasattr(os, "register_at_fork"):  # Windows cannot fork.
    os.register_at_fork(after_in_child=_forget_inherited_pools)


def get_shared_connections(database: str) -> SharedConnections | None:
    """Return the pool from which this thread borrows, or None if it uses its own connection."""
    if _thread_state.database != database:
        return None
    return _pools_by_alias.get(database) or _pools_by_alias.setdefault(
        database, SharedConnections(database)
    )


@contextmanager
def share_connections(database: str) -> Iterator[None]:
    """Make this thread's StatementTimeout blocks borrow a shared connection.

    Any other query still opens the thread's own connection, which is closed on entry
    and on exit. The idle shared connections are closed on exit too.
    """
    # The project's code may have run in this thread, on import or in a receiver.
    close_connections_outside_atomic()
    stop_tracking_thread_connections()
    with _set_shared_database(database):
        try:
            yield
        finally:
            if pool := get_shared_connections(database):
                pool.close_idle()
            close_connections_outside_atomic()


def use_own_connection() -> AbstractContextManager[None]:
    """Suspend sharing in this thread, for the project's code, which may change its session."""
    return _set_shared_database(None)


@contextmanager
def _set_shared_database(database: str | None) -> Iterator[None]:
    """Make this thread borrow shared connections of `database` in the block, or none."""
    previous, _thread_state.database = _thread_state.database, database
    try:
        yield
    finally:
        _thread_state.database = previous
