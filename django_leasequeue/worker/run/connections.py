"""Looks after the database connections of a job's thread, which the next job gets.

Before and after the job, connections that broke or are too old are closed, and after it those
whose session the task may have changed: see sessions.py. A transaction that the task left open
is rolled back, however it was begun. A job that leaves its connections alone costs no statement.
On PostgreSQL and SQLite none ever does; MySQL and MariaDB are asked after a job that sent other
than plain statements.

A thread of a worker keeps its connections while it has jobs to run, though Django's default, a
CONN_MAX_AGE of 0, has a connection closed after each. Opening one takes longer than most jobs.

A process that a task forks shares no connection with the worker, and is no second worker.
"""

import contextlib
import os
import select
import threading
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Self, TypeVar

from django.db import Error, connections
from django.db.backends.signals import connection_created

from django_leasequeue import clock
from django_leasequeue.conf import conf
from django_leasequeue.db import transactions
from django_leasequeue.worker import threads
from django_leasequeue.worker.log import logger
from django_leasequeue.worker.progress import Paused, ProjectCode
from django_leasequeue.worker.run import own_lease, sessions

_Item = TypeVar("_Item")
# A connection unused for so many seconds is closed, or, if there is a job or CONN_MAX_AGE keeps it,
# tested by its next use: servers and firewalls drop idle ones, and neither the first job after a
# quiet night nor one that needs its connection late must fail for that.
IDLE = 1.0
# Seconds after which a busy thread opens a new connection where CONN_MAX_AGE is 0. It costs next
# to nothing, and the server gets back what memory a session has gathered.
_MAX_AGE = 60.0
# Seconds after which a thread asks Django for its connections again.
_ASK_EVERY = 10.0
# For each thread its connections that are open or have been, once they were asked for.
_thread = threading.local()
# When distrust_idle() was called: connections idle since before are not used again.
_distrusted_until = -1.0


class JobConnections:
    """This thread's connections, for the length of the `with` block around a job.

    A transaction that is open at the start is left alone, so that a job can be run inside
    one. Neither start nor end raises.

    `in_middleware`: whether this is within the block around middleware, which leaves the task the
    sessions that it has changed.
    """

    def __init__(self, *, in_middleware: bool = False) -> None:
        self._in_middleware = in_middleware
        #: Set by the end of the block: aliases on which a transaction was left open.
        self.left_open: list[str] = []
        self._distrusted = False
        self._before: dict[Any, _Before] = {}

    def __enter__(self) -> Self:
        guard()
        for connection in _of_this_thread():
            own_lease.watch(connection)
            before = _or_drop(connection, _Before) or _Before(connection)
            before.is_changed &= self._in_middleware
            is_ready = before.in_transaction or before.is_changed
            if not is_ready and connection.connection is not None:
                _or_drop(connection, _refresh)
            self._before[connection] = before
        return self

    def distrust(self) -> None:
        """Close the connections at the end: the job may have left them in any state."""
        self._distrusted = True

    def __exit__(self, *_: object) -> None:
        for connection in _of_this_thread():
            if connection.connection is None and not connection.in_atomic_block:
                continue
            before = self._before.get(connection, _NEW)
            if self._distrusted and not before.in_transaction:
                _drop(connection)
            elif _or_drop(connection, before.has_left_open):
                self.left_open.append(connection.alias)


def keep_connections() -> None:
    """Have this thread keep its connections from job to job, if KEEP_CONNECTIONS says so.

    The caller closes them once the thread has had no job for a moment, as next_job() does.
    """
    # Before the first job, whose start may already be logged to a database.
    guard()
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
        if connection.connection is not None
        and connection.settings_dict["CONN_MAX_AGE"] == 0
    ]
    if to_close:
        with contextlib.suppress(Empty), Paused():
            return queue.get(timeout=IDLE)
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
    global _distrusted_until
    _distrusted_until = clock.now()
    for pool in list(sessions.pools_by_alias().values()):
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
    _known.add(connection)
    own_lease.watch(connection)
    known = getattr(_thread, "connections", None)
    if known is None:
        return  # no job has run in this thread
    if connection not in known:
        known.append(connection)
    _session(connection).changed = False
    _session(connection).idle_since = clock.now()
    if (
        getattr(_thread, "keeps", False)
        and connection.settings_dict["CONN_MAX_AGE"] == 0
        # A pool keeps its connections itself, for all threads.
        and not sessions.is_pooled(connection.connection)
    ):
        connection.close_at += _MAX_AGE


def _session(connection: Any) -> sessions.SessionWatch:
    """Return what is known of the connection's session, which is watched from now on."""
    session = getattr(connection, "leasequeue_session", None)
    if session is None:
        session = connection.leasequeue_session = sessions.SessionWatch()
        # As the first: a block that adds another takes away the last one at its end.
        connection.execute_wrappers.insert(0, session)
    return session


class _Before:
    """The state of a connection at the start of a job."""

    def __init__(self, connection: Any) -> None:
        self.in_transaction = self.is_changed = False
        if connection is None:
            return
        self.atomic = connection.in_atomic_block
        self.blocks = len(connection.atomic_blocks)
        self.savepoints = len(connection.savepoint_ids)
        self.in_transaction = self.atomic or _is_manual(connection)
        # If by middleware, for this job: the block around both closes it.
        self.is_changed = (
            connection.connection is not None and _session(connection).changed
        )

    def has_left_open(self, connection: Any) -> bool:
        """Whether the job left a transaction open; by then it is rolled back.

        A connection that the next job must not get is closed.
        """
        if self.in_transaction:
            return self._unwind(connection)
        if not connection.settings_dict["AUTOCOMMIT"]:
            # By the project's own choice there is always one.
            _roll_back(connection)
            return False
        if connection.in_atomic_block or self._is_open(connection):
            _roll_back(connection)
            return True
        if _session(connection).changed:
            if not self.is_changed or _is_spoilt(connection):
                _end(connection)
            return False
        connection.health_check_enabled = connection.settings_dict["CONN_HEALTH_CHECKS"]
        connection.close_if_unusable_or_obsolete()
        _session(connection).idle_since = clock.now()
        return False

    def _is_open(self, connection: Any) -> bool:
        ask = _session(connection).changed or not connection.autocommit
        if ask or transactions.tells_open_transaction(connection):
            return transactions.open_transaction(connection)
        return False

    def _unwind(self, connection: Any) -> bool:
        """Roll back the atomic blocks that the job entered and did not leave.

        The transaction that was open before the job stays; returns whether there were any.
        """
        blocks, savepoints = connection.atomic_blocks, connection.savepoint_ids
        if len(blocks) <= self.blocks:
            return False
        inner = savepoints[self.savepoints :]
        del blocks[self.blocks :], savepoints[self.savepoints :]
        connection.in_atomic_block = connection.needs_rollback = self.atomic
        if inner and inner[0] is not None:
            connection.needs_rollback = False
            try:
                connection.savepoint_rollback(inner[0])
            except Error:
                connection.needs_rollback = True
        return True


# That of a connection that the job itself was the first to use.
_NEW = _Before(None)


def _is_spoilt(connection: Any) -> bool:
    """Whether middleware that has set a connection up can't go on with it after the task."""
    is_broken = connection.errors_occurred and not connection.is_usable()
    return is_broken or not connection.autocommit


def _is_manual(connection: Any) -> bool:
    """Whether the caller manages a transaction by hand, without an atomic block."""
    if connection.connection is None:
        return False
    if connection.autocommit != connection.settings_dict["AUTOCOMMIT"]:
        return True
    tells = transactions.tells_open_transaction(connection)
    return tells and transactions.open_transaction(connection)


def _refresh(connection: Any) -> None:
    """Prepare a connection that was kept since the last job of this thread."""
    if not connection.force_debug_cursor:
        # With DEBUG on, Django keeps every statement, and forgets them at each request.
        connection.queries_log.clear()
    since = _session(connection).idle_since
    if since <= _distrusted_until or _was_cut(connection.connection):
        connection.close()
    connection.close_if_unusable_or_obsolete()
    # Django's own health check, before the job's first statement, which may come late or never.
    connection.health_check_enabled, connection.health_check_done = True, False
    if "is_usable" not in vars(connection):
        connection.is_usable = partial(_is_usable, connection.is_usable, connection)


def _is_usable(ask: Callable[[], bool], connection: Any) -> bool:
    """Whether a connection answers. `ask()` sends it a statement, needless if it was just used."""
    is_sure = not (
        connection.errors_occurred
        or connection.settings_dict["CONN_HEALTH_CHECKS"]
        or _is_doubtful(_session(connection).idle_since)
    )
    return is_sure or ask()


def _was_cut(driver: Any) -> bool:
    """Whether the server has ended the session since its last answer, as far as it said so.

    An idle connection has nothing to read before that. To look takes some microseconds.
    """
    if not hasattr(driver, "fileno") or not hasattr(select, "poll"):
        return False  # SQLite has no server, and Windows no such look
    poll = select.poll()
    poll.register(driver.fileno(), select.POLLIN)
    return bool(poll.poll(0))


def _is_doubtful(since: float) -> bool:
    """Whether what was idle `since` then has to be tested before it is used."""
    return clock.now() - since > IDLE or since <= _distrusted_until


def _roll_back(connection: Any) -> None:
    """Roll back and close: the job may have changed other things of the session, too."""
    driver = connection.connection
    forget(connection)
    connection.connection = driver
    with contextlib.suppress(Exception):
        connection.rollback()
        connection.set_autocommit(connection.settings_dict["AUTOCOMMIT"])
    _end(connection)


def _end(connection: Any) -> None:
    """Close a connection that no other job may have."""
    # A pool would only take it back, and hand it to another task as it is.
    is_pooled = sessions.is_pooled(connection.connection)
    _or_drop(connection, _drop if is_pooled else _close)


def _close(connection: Any) -> None:
    connection.close()


def _or_drop(connection: Any, step: Callable[[Any], Any]) -> Any:
    """Return step(connection); if that fails, drop the connection and return None."""
    try:
        return step(connection)
    except Exception as error:
        logger.debug(
            "Connection %r is dropped: %s",
            connection.alias,
            error,
            extra={"database": connection.alias},
        )
        _drop(connection)
        return None


def _drop(connection: Any) -> None:
    """Close a connection that may be broken, without a statement."""
    driver = connection.connection
    forget(connection)
    with contextlib.suppress(Exception):
        if sessions.is_pooled(driver):
            sessions.discard_pooled(driver)
        else:
            driver.close()


# --- Processes that a task forks
#
# A forked process inherits the sockets of every thread. One query or one close there, even
# the one that Python makes at its end, breaks the connection for its owner: on MySQL a single
# `os.fork()` that ends by `sys.exit()` cuts off every thread of the worker [tried].

_known: weakref.WeakSet[Any] = weakref.WeakSet()
# Kept for ever in a forked process: a driver's connection that is garbage-collected takes leave
# of the server, which ends the worker's own.
_inherited: list[Any] = []
_guarding = False


def guard() -> None:
    """From now on, give up inherited connections in every forked process, and test pooled ones.

    Covers those that are opened after this call. Calling it again does nothing.
    """
    global _guarding
    if not _guarding:
        # Only now, after the project's own receivers: what these set in each new session is no
        # change of it.
        connection_created.connect(_opened)
        sessions.check_pools(_is_doubtful)
        if hasattr(os, "register_at_fork"):  # Windows forks nothing
            os.register_at_fork(after_in_child=_give_up_connections)
        # Last, for other threads; that two of them may come here does no harm.
        _guarding = True


class ForkBarrier(ProjectCode):
    """A block for code of the project's, at whose end a process that was forked in it ends.

    It must not go on as a second worker with the first one's jobs.
    """

    __slots__ = ("_process",)

    def __enter__(self) -> None:
        self._process = os.getpid()
        ProjectCode.__enter__(self)

    def __exit__(
        self, kind: object, error: BaseException | None, trace: object
    ) -> None:
        if os.getpid() == self._process:
            ProjectCode.__exit__(self, kind, error, trace)
            return
        # The exit status is what Python would give for the exception, if any.
        status: Any = 0 if error is None else 1
        if isinstance(error, SystemExit):
            status = 0 if error.code is None else error.code
        threads.exit_now(status if isinstance(status, int) else 1)


def _give_up_connections() -> None:
    # Pools lead to the worker's sockets, and their threads are not here: new ones are opened.
    pools = sessions.pools_by_alias()
    _inherited.append(dict(pools))
    pools.clear()
    nowhere = os.open(os.devnull, os.O_RDWR)
    for connection in list(_known):
        driver = connection.connection
        if driver is None:
            continue
        _inherited.append(driver)
        # SQLite has no socket, and a closed connection has none any more.
        with contextlib.suppress(Exception):
            # What the driver still sends goes to /dev/null.
            os.dup2(nowhere, driver.fileno(), inheritable=False)
        forget(connection)
    os.close(nowhere)


def forget(connection: Any) -> None:
    """Reset Django's wrapper to a connection that was never opened; the server is not told."""
    connection.connection = None
    connection.in_atomic_block = False
    connection.closed_in_transaction = False
    connection.needs_rollback = False
    connection.savepoint_ids = []
    connection.atomic_blocks = []
    connection.run_on_commit = []
