"""Cleans up a thread's database connections around each job.

A transaction that the task left open is rolled back, however it was begun. Then each connection
that the job used is closed, or reset and kept for the next job: see sessions.py. A job that uses
no connection costs no statement.
"""

import contextlib
import threading
from collections.abc import Callable, Sequence
from queue import Empty, SimpleQueue
from typing import Any, Self, TypeVar

from django.db import connections
from django.db.backends.signals import connection_created

from django_leasequeue import clock
from django_leasequeue.conf import conf
from django_leasequeue.db import transactions
from django_leasequeue.private_api.connections import has_had_errors
from django_leasequeue.private_api.postgresql import get_pools_by_alias
from django_leasequeue.private_api.transactions import (
    get_atomic_depth,
    roll_back_to_depth,
)
from django_leasequeue.worker.liveness import Paused
from django_leasequeue.worker.log import logger
from django_leasequeue.worker.run import (
    connection_pools,
    forks,
    sessions,
    transaction_renewal,
)

_Item = TypeVar("_Item")
# Seconds after which a thread asks Django for its connections again.
_ASK_EVERY = 10.0
# For each thread: `connections`, those that Django has created; `block`, the outermost open
# JobConnections; and `keeps`, whether it reuses connections although CONN_MAX_AGE is 0.
_thread = threading.local()


class JobConnections:
    """This thread's connections, for the length of the `with` block around a job.

    A transaction that is open at the start is left alone, so that a job can be run inside
    one. Neither start nor end raises.

    Blocks may be nested, as a task's is in that of its middleware. They share their sessions,
    which end with the outermost block.

    `before_task`: whether the task follows in this thread. It then sees the attributes and execute
    wrappers that were set in the block, and they are removed after the task.
    """

    def __init__(self, *, before_task: bool = False) -> None:
        self._before_task = before_task
        #: Set by the end of the block: aliases on which a transaction was left open.
        self.left_open: list[str] = []
        self._distrusted = False
        self._is_outermost = False
        self._before: dict[Any, _Before] = {}

    def __enter__(self) -> Self:
        guard()
        self._is_outermost = getattr(_thread, "block", None) is None
        if self._is_outermost:
            _thread.block = self
        for connection in _of_this_thread():
            transaction_renewal.watch(connection)
            if connection.connection is not None or connection.in_atomic_block:
                before = _or_drop(connection, _Before) or _Before(connection)
                self._before[connection] = before
                if before.in_transaction:
                    continue
            if self._is_outermost:
                if connection.connection is not None:
                    # Other code has used it since the last job, such as a log handler.
                    _or_drop(connection, _release)
                sessions.of(connection).begin_job(keep=getattr(_thread, "keeps", False))
        return self

    def distrust(self) -> None:
        """Close the connections at the end: the job may have left them in any state."""
        self._distrusted = True

    def __exit__(self, *_: object) -> None:
        if self._is_outermost:
            _thread.block = None
        for connection in _of_this_thread():
            if connection.connection is not None or connection.in_atomic_block:
                self._clean_up(connection, self._before.get(connection, _NEW))
            if self._is_outermost and not self._before_task:
                sessions.of(connection).end_job()

    def _clean_up(self, connection: Any, before: "_Before") -> None:
        if self._distrusted and not before.in_transaction:
            _drop(connection)
        elif _or_drop(connection, before.has_left_open):
            self.left_open.append(connection.alias)
        elif connection.connection is not None and not before.in_transaction:
            _or_drop(connection, _release if self._is_outermost else _end_if_broken)


def keep_connections() -> None:
    """Have this thread keep its connections from job to job, if KEEP_CONNECTIONS says so.

    The caller closes them once the thread has had no job for a moment, as next_job() does.
    """
    # Before the first job, whose start may already be logged to a database.
    guard()
    for alias in connections:
        # Create Django's wrapper now, to know its attributes before a task changes them. A
        # backend that can't be loaded is an error only for the tasks that use it.
        with contextlib.suppress(Exception):
            connections[alias]
    _of_this_thread()
    _thread.keeps = conf.keep_connections


def next_job(queue: SimpleQueue[_Item]) -> _Item:
    """Wait for what is next in the queue of a thread that keeps its connections.

    If nothing comes for a moment, those that CONN_MAX_AGE does not keep are closed.
    """
    try:
        return queue.get_nowait()
    except Empty:
        pass
    to_close = [
        connection
        for connection in _of_this_thread()
        if connection.settings_dict["CONN_MAX_AGE"] == 0
        and sessions.driver_of(connection) is not None
    ]
    if to_close:
        with contextlib.suppress(Empty), Paused():
            return queue.get(timeout=sessions.IDLE)
        for connection in to_close:
            _or_drop(connection, _close)
    with Paused():
        return queue.get()


def close_all() -> None:
    """Close this thread's connections, in whatever state they are."""
    for connection in connections.all(initialized_only=True):
        _or_drop(connection, _close)


def distrust_idle() -> None:
    """Have each thread open new connections for its next job instead of those that it kept."""
    sessions.distrust_idle()
    for pool in list(get_pools_by_alias().values()):
        if hasattr(pool, "drain"):  # since psycopg_pool 3.3
            pool.drain()


def close_idle() -> None:
    """Close this thread's connections, but for one on which the caller has a transaction.

    That is so if a worker is run from code that is in one, as in a test.
    """
    for connection in connections.all(initialized_only=True):
        if not connection.in_atomic_block:
            connection.close()


def _of_this_thread() -> Sequence[Any]:
    """Return this thread's connections that may be open.

    Django looks at every alias when it is asked, which takes longer than all else that is done
    around a job without connections. So it is asked now and then, and connection_created adds
    each that is opened meanwhile. That signal does not come if the last step of opening one fails.
    """
    now = clock.now()
    if now - getattr(_thread, "asked_at", -_ASK_EVERY) >= _ASK_EVERY:
        _thread.connections = connections.all(initialized_only=True)
        _thread.asked_at = now
    return _thread.connections


def _opened(connection: Any, **_: Any) -> None:
    """Take note of a new connection: the receiver of connection_created."""
    forks.track(connection)
    transaction_renewal.watch(connection)
    if connection_pools.is_pooled(connection, connection.connection):
        connection_pools.used.add(connection.connection)
    known = getattr(_thread, "connections", None)
    if known is None:
        return  # no job has run in this thread
    if connection not in known:
        known.append(connection)
        if getattr(_thread, "block", None) is not None:
            sessions.of(connection).begin_job(keep=False)
    sessions.of(connection).connected()


class _Before:
    """The state of a connection at the start of a job."""

    def __init__(self, connection: Any) -> None:
        self.in_transaction = False
        if connection is None:
            return
        self.depth = get_atomic_depth(connection)
        self.in_transaction = connection.in_atomic_block or _is_manual(connection)

    def has_left_open(self, connection: Any) -> bool:
        """Roll back a transaction that the job left open; return whether there was one."""
        if self.in_transaction:
            return roll_back_to_depth(connection, self.depth)
        if not connection.settings_dict["AUTOCOMMIT"]:
            # By the project's own choice there is always one.
            _roll_back(connection)
            return False
        if connection.in_atomic_block or transactions.open_transaction(connection):
            _roll_back(connection)
            return True
        return False


# That of a connection that the job itself was the first to use.
_NEW = _Before(None)


def _release(connection: Any) -> None:
    """End the connection's session: reset the connection and keep it, or close it."""
    sessions.of(connection).release()


def _end_if_broken(connection: Any) -> None:
    """Close a connection that middleware could not go on using after the task."""
    is_broken = has_had_errors(connection) and not connection.is_usable()
    if is_broken or not connection.autocommit:
        _end(connection)


def _is_manual(connection: Any) -> bool:
    """Whether the caller manages a transaction by hand, without an atomic block."""
    if connection.connection is None:
        return False
    if connection.autocommit != connection.settings_dict["AUTOCOMMIT"]:
        return True
    tells = transactions.tells_open_transaction(connection)
    return tells and transactions.open_transaction(connection)


def _roll_back(connection: Any) -> None:
    """Roll back and close: the job may have changed other things of the session, too."""
    driver = connection.connection
    sessions.forget(connection)
    connection.connection = driver
    with contextlib.suppress(Exception):
        connection.rollback()
        connection.set_autocommit(connection.settings_dict["AUTOCOMMIT"])
    _end(connection)


def _end(connection: Any) -> None:
    """Close a connection that no other job may have."""
    # A pool would only take it back, and hand it to another task as it is.
    is_pooled = connection_pools.is_pooled(connection, connection.connection)
    _or_drop(connection, _drop if is_pooled else _close)


def _close(connection: Any) -> None:
    connection.close()


def _or_drop(connection: Any, step: Callable[[Any], Any]) -> Any:
    """Return step(connection); if that fails, drop the connection and return None."""
    try:
        return step(connection)
    except Exception as error:
        logger.debug(
            "Dropped connection %r: %s",
            connection.alias,
            error,
            extra={"database": connection.alias},
        )
        _drop(connection)
        return None


def _drop(connection: Any) -> None:
    """Close a connection that may be broken, without a statement."""
    driver = connection.connection
    sessions.forget(connection)
    with contextlib.suppress(Exception):
        if connection_pools.is_pooled(connection, driver):
            connection_pools.discard_pooled(connection, driver)
        else:
            driver.close()


_guarding = False


def guard() -> None:
    """From now on, give up inherited connections in every forked process, and test pooled ones.

    Covers those that are opened after this call. Calling it again does nothing.
    """
    global _guarding
    if not _guarding:
        # Only now, so that it is called after the project's own receivers.
        connection_created.connect(_opened)
        connection_pools.check_pools(sessions.is_doubtful)
        forks.register_handler()
        # Last, for other threads; that two of them may come here does no harm.
        _guarding = True
