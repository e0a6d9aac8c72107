"""Begin transactions with a known isolation and a bound for lock waits; tell what is open.

`locks.write_transaction` is what writes of jobs use; it builds on `read_committed`.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, TypeVar

from django.conf import settings
from django.db import Error, connections, models, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import Model, QuerySet

from django_leasequeue.db.errors import in_transaction
from django_leasequeue.db.timestamps import DatabaseNow
from django_leasequeue.private_api.connections import get_isolation_level
from django_leasequeue.private_api.transactions import (
    get_commit_callbacks,
    get_commit_hooks,
    is_test_case_block,
    sqlite_begin_immediate,
)

M = TypeVar("M", bound=Model)


@contextmanager
def read_committed(using: str) -> Iterator[None]:
    """Run the block in a transaction in which each statement sees the newest committed rows.

    Whatever the isolation level of the project or the server is. SQLite has no such level:
    there the block takes the write lock at its start, so that nothing changes under it.
    In a transaction that the caller has open it is a savepoint, and the isolation stays what it
    was.
    """
    connection = connections[using]
    outermost = not in_transaction(connection)
    if outermost and connection.vendor == "sqlite":
        with sqlite_begin_immediate(connection), transaction.atomic(using=using):
            yield
        return
    if not outermost:
        with transaction.atomic(using=using):
            yield
        return
    connection.ensure_connection()
    if connection.vendor == "postgresql" and _can_set_level(connection.connection):
        with (
            _beginning_read_committed(connection.connection) as restore,
            transaction.atomic(using=using),
        ):
            # Before other callbacks, which may begin transactions of their own.
            transaction.on_commit(restore, using=using)
            yield
        return
    with transaction.atomic(using=using):
        # From the first statement on the level can't be changed.
        with connection.cursor() as cursor:
            cursor.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
        yield


def _can_set_level(driver: Any) -> bool:
    """Whether the driver names the isolation level as it begins a transaction.

    psycopg 3 does; psycopg2 would send a statement for it.
    """
    return hasattr(driver, "info") and hasattr(driver, "pgconn")


@contextmanager
def _beginning_read_committed(driver: Any) -> Iterator[Callable[[], None]]:
    """Have the statement that begins a transaction name the level, which saves a round trip.

    Yields a function that gives the next transactions their usual level, to be called when this
    one has ended.
    """
    usual = driver.isolation_level

    def restore() -> None:
        # A connection that broke meanwhile has lost the setting, too.
        with suppress(driver.Error):
            driver.isolation_level = usual

    driver.isolation_level = 2  # psycopg's IsolationLevel.READ_COMMITTED
    try:
        yield restore
    finally:
        restore()


def is_read_committed(connection: BaseDatabaseWrapper) -> bool:
    """Whether the project has the connection read the newest committed rows.

    Judged by its settings, so that it costs no statement. On PostgreSQL that takes the
    server's default for granted: what another level would refuse is run again.
    """
    connection.ensure_connection()  # which reads the level from the settings
    level = get_isolation_level(connection)
    name = getattr(level, "name", None) or str(level)  # psycopg's is an enum
    return name.upper().replace("_", " ") == "READ COMMITTED"


def isolation_variable(connection: Any) -> str:
    """Return the name of MySQL's or MariaDB's system variable for the isolation level."""
    is_old = connection.mysql_is_mariadb and connection.mysql_version < (11, 1, 1)
    return "tx_isolation" if is_old else "transaction_isolation"


def on_commit(call: Callable[[], Any], *, using: str) -> bool:
    """Call once the open transaction has committed, or at once without one; return whether.

    Returns False, and never calls, where the caller manages transactions by hand: Django does not
    learn of their end. An error of `call` is logged and not raised, since a caller that has
    committed must not lose its other callbacks.
    """
    connection = connections[using]
    if not connection.in_atomic_block and not connection.get_autocommit():
        return False

    def callback() -> None:
        call()

    # Django 5.2 logs a callback that fails by this attribute, which a partial lacks.
    callback.__qualname__ = callback_name(call)
    transaction.on_commit(callback, using=using, robust=True)
    return True


def callback_name(call: Callable[..., Any]) -> str:
    """Return the name of a function, or of the function behind a partial."""
    function = call.func if isinstance(call, partial) else call
    return getattr(function, "__qualname__", repr(function))


def on_commit_before(
    callback: Callable[[], Any], comes_later: Callable[[object], bool], *, using: str
) -> None:
    """Add a robust on_commit() callback before the first one for which `comes_later` is true.

    For use in an atomic block. In a TestCase the callback is added last, since
    captureOnCommitCallbacks() finds new callbacks by their position.
    """
    connection = connections[using]
    transaction.on_commit(callback, using=using, robust=True)
    if is_test_case_block(connection, 0):
        return
    hooks = get_commit_hooks(connection)
    added = hooks.pop()
    callbacks = get_commit_callbacks(connection)
    later = (index for index, other in enumerate(callbacks) if comes_later(other))
    hooks.insert(next(later, len(hooks)), added)


# --- Whether the server has a transaction open, however it was begun

# psycopg's transaction_status: a statement is under way, in a transaction, in one that has
# failed. 0 is idle, 4 a broken connection.
_POSTGRES_OPEN = {1, 2, 3}
# "Transaction characteristics can't be changed while a transaction is in progress"
_MYSQL_IN_PROGRESS = 1568


def open_transaction(connection: BaseDatabaseWrapper) -> bool:
    """Whether the server has a transaction open on this connection, an aborted one included.

    By whatever means it was begun, such as a raw BEGIN. Costs a statement where
    the driver can't tell. Raises a database error if the connection is lost.
    """
    driver = connection.connection
    if driver is None:
        return False
    if connection.vendor == "postgresql":
        return int(driver.info.transaction_status) in _POSTGRES_OPEN
    if connection.vendor == "sqlite":
        return driver.in_transaction
    return _open_on_mysql(connection)


def _open_on_mysql(connection: BaseDatabaseWrapper) -> bool:
    # Without a scope, this sets the level of the next transaction, which an open one forbids.
    name = isolation_variable(connection)
    try:
        with connection.cursor() as cursor:
            cursor.execute(f"SET @@{name} = @@SESSION.{name}")
    except Error as error:
        if error.args[:1] != (_MYSQL_IN_PROGRESS,):
            raise
        return True
    return False


def tells_open_transaction(connection: BaseDatabaseWrapper) -> bool:
    """Whether the driver knows of an open transaction without asking the server."""
    return connection.vendor != "mysql"


# --- How long a statement waits for a lock
#
# PostgreSQL waits for ever unless told otherwise, so a session that never commits would hold up
# others for good. In autocommit mode the timeout costs no extra statement: it is set inside the
# statement that may wait, and ends with it. MySQL and MariaDB wait for innodb_lock_wait_timeout
# (50 s unless set), SQLite for the connection's timeout (5 s unless set).

# A shorter lock_timeout that the project has set stays as it is.
_SET_TIMEOUT = """
SET_CONFIG('lock_timeout', CASE
    WHEN CURRENT_SETTING('lock_timeout')::interval BETWEEN '1 ms' AND '{ms} ms'
    THEN CURRENT_SETTING('lock_timeout') ELSE '{ms}' END, TRUE)
"""


@contextmanager
def bounded_transaction(using: str, seconds: float) -> Iterator[None]:
    """Run the block in a transaction in which each statement waits at most `seconds` for a lock.

    On PostgreSQL; elsewhere in one with the usual bound. In a transaction that the caller has open
    it is a savepoint, after which the bound is what it was.
    """
    connection = connections[using]
    is_savepoint = in_transaction(connection)
    with transaction.atomic(using=using):
        if connection.vendor != "postgresql":
            yield
            return
        with connection.cursor() as cursor:
            cursor.execute(
                f"SELECT CURRENT_SETTING('lock_timeout'), {_set_timeout(seconds)}"
            )
            previous = cursor.fetchone()[0]
        yield
        # A commit or a rollback restores the setting, but the release of a savepoint does not.
        if is_savepoint and not transaction.get_rollback(using):
            with connection.cursor() as cursor:
                cursor.execute(
                    "SELECT SET_CONFIG('lock_timeout', %s, TRUE)", [previous]
                )


def waiting_at_most(rows: QuerySet[M], seconds: float) -> QuerySet[M]:
    """Return the rows, for an update outside a transaction that waits that long at the most."""
    if connections[rows.db].vendor != "postgresql":
        return rows
    return rows.filter(_BoundIsSet(seconds))


class _BoundIsSet(models.Func):
    """A condition that is always met and sets the bound before its row is locked."""

    arity = 0
    conditional = True  # pyright: ignore[reportIncompatibleMethodOverride, reportAssignmentType]

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        super().__init__(output_field=models.BooleanField())

    def as_sql(self, *_: Any, **__: Any) -> Any:
        return f"({_set_timeout(self.seconds)} IS NOT NULL)", []


class BoundedNow(DatabaseNow):
    """DatabaseNow, in a statement that waits at most so many `seconds` for a lock.

    The bound is PostgreSQL's alone, and lasts until the transaction ends.
    """

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        super().__init__()

    def as_postgresql(
        self, compiler: Any, connection: BaseDatabaseWrapper, **options: Any
    ) -> Any:
        now, params = super().as_postgresql(compiler, connection, **options)
        bound = _set_timeout(self.seconds)
        return f"(CASE WHEN {bound} IS NOT NULL THEN {now} END)", params


def _set_timeout(seconds: float) -> str:
    # Rounded, so that the driver mostly knows the text already.
    ms = math.ceil(seconds) * 1000 if seconds > 10 else max(1, int(seconds * 1000))
    return _SET_TIMEOUT.format(ms=ms)


# --- What can be told of a database as a whole

_READ_ONLY = {
    # Also of a standby, and of a database or role that is set to it.
    "postgresql": "SELECT current_setting('transaction_read_only') = 'on'",
    "mysql": "SELECT @@GLOBAL.read_only",
    "sqlite": "PRAGMA query_only",
}


def takes_writes(using: str) -> bool:
    """Ask the server whether it takes writes now, as far as it says so beforehand.

    A full disk, or an SQLite file that may not be written, is seen by a write alone.
    """
    connection = connections[using]
    with connection.cursor() as cursor:
        cursor.execute(_READ_ONLY[connection.vendor])
        row = cursor.fetchone()
    return row is None or _is_off(row[0])


def _is_off(answer: Any) -> bool:
    """Whether a setting is off, told as a number or, as MariaDB 12 does, as a word."""
    text = answer.decode() if isinstance(answer, bytes) else str(answer)
    # MariaDB has several words for read-only, so that only what is known to be off is.
    return text.upper() in ("0", "OFF", "FALSE")


# What the settings called each alias's database as the app was loaded.
_names: dict[str, str] = {}


def remember_names() -> None:
    """Keep the databases' names, before a test runner changes them. For AppConfig.ready()."""
    for alias, entry in settings.DATABASES.items():
        _names[alias] = str(entry.get("NAME") or "")


def is_as_configured(connection: Any) -> bool:
    """Whether a process that is started from here would open the same database by its alias.

    It would not open one in memory, nor a test's: it reads the settings anew, while a test runner
    has pointed the aliases here at test databases.
    """
    if connection.vendor == "sqlite" and connection.is_in_memory_db():
        return False
    name = str(connection.settings_dict.get("NAME") or "")
    return _names.get(connection.alias, name) == name
