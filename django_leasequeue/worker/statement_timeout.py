"""Limit how long the worker's own database calls may take.

Behind a broken line a driver may wait for hours: neither end is told. So each call gets some
seconds, well below the shortest lease, and then its connection is cut. On the server's side the
session ends as soon, so that a worker whose machine has vanished does not keep rows locked.
Tasks' connections are the project's own and are left alone.
"""

import contextlib
import socket
import threading
import weakref
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import (
    Error,
    connections,
)
from django.db.backends.signals import connection_created

from django_leasequeue import clock, db
from django_leasequeue.jobs.queues import QueueSelection, shortest_lease

# The part of the shortest lease that a call may take, so that there is time for a second renewal,
# and the bounds of that, in seconds.
_PART = 6
_SHORTEST, _LONGEST = 1.0, 30.0
# After so many times as long the server ends a statement whose worker is gone.
_ABANDONED = 2
# After so many times as long it ends a session that sends nothing.
_UNUSED = 4
# How PostgreSQL's driver finds out that the line of a session is dead which only listens.
_KEEPALIVES = {"keepalives_idle": 10, "keepalives_interval": 5, "keepalives_count": 3}
# Seconds between two looks for calls that are over their time.
_LOOK_EVERY = 0.5
# The calls that are under way: their connections, and when to cut each.
_calls: dict[int, tuple[Any, float]] = {}
_prepared: weakref.WeakKeyDictionary[Any, float] = weakref.WeakKeyDictionary()
_lock = threading.Lock()
_watching = False


class TimeLimit:
    """A block of statements on this thread's connection to `database`, with a time limit.

    One that takes too long fails with the error of a lost connection. Does nothing on SQLite,
    whose files answer, and in a transaction of the caller's.
    """

    def __init__(self, database: str) -> None:
        self._database = database
        self._seconds: float | None = None
        self._used_at = clock.now()

    def __enter__(self) -> None:
        connection = connections[self._database]
        if connection.vendor == "sqlite" or connection.in_atomic_block:
            return
        if self._seconds is None:
            self._seconds = _patience()
        if connection not in _prepared:
            _prepare(connection, self._seconds)
        elif clock.now() - self._used_at > self._seconds:
            # The server may have ended it by now, see _limit_session.
            connection.close()
        _watch()
        due_at = clock.now() + self._seconds
        with _lock:
            _calls[id(self)] = connection, due_at

    def __exit__(self, *_: object) -> None:
        with _lock:
            _calls.pop(id(self), None)
        self._used_at = clock.now()

    def is_away(self, error: Error) -> bool:
        """Whether the database, not what it was sent, is the likely cause of its error.

        An error that does not say so itself counts if the server no longer answers.
        """
        connection = connections[self._database]
        if db.is_transient(error, connection):
            return True
        # A full disk, or a server that is read-only after a failover, refuses them all.
        if db.is_unwritable(error, connection):
            return True
        connection.close()
        try:
            with self, connection.cursor() as cursor:
                cursor.execute("SELECT 1")
        except Error:
            return True
        return False


def longest_statement() -> float:
    """Return the seconds within which the server ends a statement whose client has gone."""
    return _ABANDONED * _patience()


def _patience() -> float:
    try:
        lease = shortest_lease(QueueSelection())
    except ImproperlyConfigured:
        # The system checks report the wrong setting, and may be what calls this.
        return _LONGEST
    return min(max(lease / _PART, _SHORTEST), _LONGEST)


def lift_time_limit(database: str) -> None:
    """Give this thread's connection back without limits, for other uses of the thread."""
    connection = connections[database]
    if connection in _prepared and not connection.in_atomic_block:
        del _prepared[connection]
        # Before: by its settings a connection knows whether it belongs to a pool.
        connection.close()
        connection.settings_dict = connections.settings[database]


def _prepare(connection: Any, seconds: float) -> None:
    """Have this thread's connection opened anew, with time limits."""
    usual = connection.settings_dict
    # The wrapper's own copy: other threads, which are the tasks', share the original.
    options = {**usual.get("OPTIONS", {})}
    # A pool is for the tasks. This one is kept, and has limits that theirs must not have.
    options.pop("pool", None)
    limits = {"connect_timeout": max(int(seconds), 2)}
    if connection.vendor == "mysql":
        # Its driver keeps the socket to itself while a statement is under way.
        limits |= {"read_timeout": int(seconds), "write_timeout": int(seconds)}
    else:
        limits |= _KEEPALIVES
    # Before: by its settings a connection knows whether it belongs to a pool.
    connection.close()
    connection.settings_dict = {**usual, "OPTIONS": {**limits, **options}}
    connection_created.connect(_limit_session)
    _prepared[connection] = seconds


def _limit_session(connection: Any, **_: Any) -> None:
    """Tell the server how long to wait for this worker: for a lock, and in a transaction."""
    seconds = _prepared.get(connection)
    if seconds is None:
        return
    if connection.vendor == "mysql":
        sql = "SET SESSION wait_timeout = %s, innodb_lock_wait_timeout = %s"
        with connection.cursor() as cursor:
            cursor.execute(sql, [int(_UNUSED * seconds), max(int(seconds), 1)])
    elif not connection.settings_dict.get("DISABLE_SERVER_SIDE_CURSORS"):
        # Projects behind a pooler that shares sessions disable these cursors, as Django's docs
        # ask for.
        limits = {
            "lock_timeout": seconds,
            # The server does not notice by itself that a statement's client has gone.
            "statement_timeout": _ABANDONED * seconds,
            "idle_in_transaction_session_timeout": _ABANDONED * seconds,
            # The project's own may be shorter than an idle worker's pauses.
            "idle_session_timeout": _UNUSED * seconds,
        }
        if db.set_on_own_session(
            connection,
            {name: f"{int(value * 1000)}ms" for name, value in limits.items()},
        ):
            db.prepare_statements(connection)


def _watch() -> None:
    global _watching
    with _lock:
        if not _watching:
            name = "leasequeue-watchdog"
            threading.Thread(target=_cut_overdue, name=name, daemon=True).start()
            _watching = True


def _cut_overdue() -> None:
    pause = threading.Event()
    while True:
        pause.wait(_LOOK_EVERY)
        now = clock.now()
        with _lock:
            overdue = [key for key, (_, due_at) in _calls.items() if due_at <= now]
            to_cut = [_calls.pop(key)[0] for key in overdue]
        for connection in to_cut:
            _cut(connection)


def _cut(connection: Any) -> None:
    """Shut the socket down under the thread that waits for it, which then gets an error."""
    # It may be about to be opened, or be closed by now.
    with contextlib.suppress(Exception):
        descriptor = connection.connection.fileno()
        # os.dup() refuses a socket on Windows. shutdown() ignores the family and the type.
        with socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as duplicate:
            duplicate.shutdown(socket.SHUT_RDWR)
