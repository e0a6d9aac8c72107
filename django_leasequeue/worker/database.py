"""Bounds the worker's own statements in time, and retries them through outages.

Behind a broken line a driver may wait for hours: neither end is told. So each call gets some
seconds, well below the shortest lease, and then its connection is cut. On the server's side the
session ends as soon, so that a worker whose machine has vanished does not keep rows locked.
Tasks' connections are the project's own and are left alone.
"""

import contextlib
import logging
import os
import random
import socket
import threading
import weakref
from typing import Any

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import (
    Error,
    InterfaceError,
    OperationalError,
    connections,
    reset_queries,
)
from django.db.backends.signals import connection_created
from django.db.migrations.executor import MigrationExecutor

from django_leasequeue import clock, db
from django_leasequeue.conf import conf
from django_leasequeue.jobs.queues import QueueSelection, shortest_lease
from django_leasequeue.models import Job
from django_leasequeue.worker import liveness
from django_leasequeue.worker.log import logger, plural
from django_leasequeue.worker.run.connections import distrust_idle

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


# --- Outages

_FIRST_PAUSE = 0.1
# Long enough to leave a server that starts up alone, short enough that work goes on within
# seconds of its return.
_LONGEST_PAUSE = 5.0
# Between two lines about the same outage, in seconds.
_LOG_EVERY = 60.0


class DatabaseRetry:
    """Growing, jittered pauses while statements fail, and few lines in the log.

    `doing`: what fails, as in "Cannot … now". For one thread, whose connection it closes. As a
    block around the statements it raises none of their errors, but sets `pause`.
    """

    def __init__(self, doing: str, database: str) -> None:
        self.doing, self.database = doing, database
        self._failures = 0
        self._logged_at = 0.0
        # After a block: seconds to wait before the next try; 0 if it has worked.
        self.pause = 0.0

    def __enter__(self) -> None:
        self.pause = 0.0

    def __exit__(self, _: object, error: BaseException | None, trace: object) -> bool:
        if error is None:
            self.worked()
        elif isinstance(error, Exception):
            self.pause = self.failed(error)
        return isinstance(error, Exception)

    def failed(self, error: Exception) -> float:
        """Note a failure; return the seconds to wait before the next try."""
        self._failures += 1
        connection = connections[self.database]
        is_transient = db.is_transient(error, connection)
        if is_transient:
            logger.debug("Failed to %s, will retry: %s", self.doing, error)
        else:
            self._log(error)
        # A connection that is broken says so at its first use only; a new one is cheap.
        with contextlib.suppress(Exception):
            connection.close()
        pause = min(_FIRST_PAUSE * 2 ** min(self._failures - 1, 16), _LONGEST_PAUSE)
        return random.uniform(pause / 2, pause) / (10 if is_transient else 1)

    def worked(self) -> None:
        """Note that the statement got through."""
        # With DEBUG on, Django keeps every statement of the thread's connections.
        reset_queries()
        if self._logged_at:
            logger.warning(
                "The database is available again, after %s to %s.",
                plural(self._failures, "try", "tries"),
                self.doing,
                extra={"database": self.database},
            )
        self._failures, self._logged_at = 0, 0.0

    def _log(self, error: Exception) -> None:
        now = clock.now()
        if self._logged_at and now - self._logged_at < _LOG_EVERY:
            return
        self._logged_at = now
        logger.log(
            logging.WARNING,
            "Cannot %s, retrying until it succeeds: %s: %s",
            self.doing,
            type(error).__name__,
            str(error).strip(),
            extra={"database": self.database, "failures": self._failures},
        )


class EssentialRetry(DatabaseRetry):
    """Retries claims or settles, and reports a stall if this process causes the failures.

    A database outage ends by itself. But a process must be replaced if it has run out of file
    descriptors or memory, or if a hook of the project raises for every statement.
    """

    def __init__(self, doing: str, database: str) -> None:
        super().__init__(doing, database)
        # For how long all tries have failed because of this process, and when the last one did.
        self._failing_seconds = 0.0
        self._failed_at: float | None = None

    def failed(self, error: Exception) -> float:
        connection: Any = connections[self.database]
        if isinstance(error, Error | connection.Database.Error) and _can_open_file():
            self._reset()
        else:
            now = clock.now()
            if self._failed_at is not None:
                # A longer gap is time in which the thread didn't try.
                self._failing_seconds += min(now - self._failed_at, _LONGEST_PAUSE)
            self._failed_at = now
            if conf.stall_timeout and self._failing_seconds >= conf.stall_timeout:
                liveness.set_failing(True)
        return super().failed(error)

    def worked(self) -> None:
        self._reset()
        super().worked()

    def _reset(self) -> None:
        if self._failed_at is not None:
            self._failing_seconds, self._failed_at = 0.0, None
            liveness.set_failing(False)


def _can_open_file() -> bool:
    """Return whether a file descriptor is free. Without one, drivers raise connection errors."""
    try:
        os.close(os.open(os.devnull, os.O_RDONLY))
    except OSError:
        return False
    return True


# --- What must hold before a worker starts

IN_TRANSACTION = (
    "can't be called in a transaction: jobs run on other connections, which can't see "
    "uncommitted data. In a test, use run_jobs() of django_leasequeue.testing, which runs jobs "
    "in the test's transaction. Or use a TransactionTestCase, where runjobs needs --in-process."
)


def missing_migrations(database: str) -> list[str]:
    """Return the names of this app's migrations that the database lacks.

    The list is empty if the database does not answer, since the worker then waits for it. It is
    also empty for a test database that Django has created from the models, without migrations.
    """
    label = Job._meta.app_label
    connection = connections[database]
    try:
        with TimeLimit(database):
            executor = MigrationExecutor(connection)
            applied = executor.loader.applied_migrations
            if not any(app == label for app, _ in applied) and _has_all_columns(
                connection
            ):
                return []
    except (InterfaceError, OperationalError) as error:
        logger.warning(
            "Waiting for the database: %s", error, extra={"database": database}
        )
        connection.close()
        return []
    finally:
        lift_time_limit(database)
    targets = [key for key in executor.loader.graph.leaf_nodes() if key[0] == label]
    plan = executor.migration_plan(targets)
    return [migration.name for migration, _ in plan if migration.app_label == label]


def _has_all_columns(connection: Any) -> bool:
    """Return whether the database has every table and column of this app's models."""
    introspection = connection.introspection
    with connection.cursor() as cursor:
        tables = introspection.table_names(cursor)
        for model in apps.get_app_config(Job._meta.app_label).get_models():
            table = model._meta.db_table
            if table not in tables:
                return False
            description = introspection.get_table_description(cursor, table)
            expected = {field.column for field in model._meta.concrete_fields}
            if not expected <= {column.name for column in description}:
                return False
    return True


class DatabaseReach:
    """Whether tasks of this process can reach the jobs' database, as far as it knows.

    While they can't, no job is started: each would fail for the outage. The worker's own
    connections are others than the tasks', and may work while there is none for a task.

    It is lost with the first run or claim that fails for it, and found by the next claim that
    works. May be used in any thread.
    """

    def __init__(self, database: str) -> None:
        self._database = database
        # A new object for each loss; None if a claim has worked since the last one.
        self._loss: object | None = None
        # The loss that was known at the last look.
        self._looked_at: object | None = None

    @property
    def is_lost(self) -> bool:
        """Whether tasks would meet an error, as far as is known."""
        return self._loss is not None

    def lose(self) -> None:
        """Note that a run has failed for it."""
        self._loss = object()
        # Idle connections may lead to a server that is gone, or no longer the primary one, and
        # those of other aliases to the same.
        distrust_idle()

    def saw(self, error: Exception) -> None:
        """Note an error of one of the worker's own statements."""
        if db.comes_of_outage(error, self._database):
            self.lose()

    def look(self) -> None:
        """Raise the database's error if it was lost and still is. To be called before a claim."""
        self._looked_at = self._loss
        if self._loss is not None:
            db.try_to_connect(self._database)

    def found(self) -> None:
        """Note that a claim has worked. A loss since the last look still counts."""
        if self._loss is self._looked_at:
            self._loss = None
