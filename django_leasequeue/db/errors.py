"""Tell what a database error means, and run a statement again where that can help.

Callers ask by meaning (`is_transient`, `is_connection_lost`), and the numbers and codes of each
server are here alone. `retry_transient` is the loop that claims, settles and other writes run in.
"""

import random
import re
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, ParamSpec, TypeVar, cast

from django.db import (
    Error,
    InterfaceError,
    OperationalError,
    connections,
    models,
)
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import Model

from django_leasequeue import clock
from django_leasequeue.private_api.connections import (
    copy_without_pool,
    get_error_connection,
    open_driver,
)

# Deadlock victim, which Galera tells at COMMIT and ROLLBACK too, lock wait ended, row changed
# under the snapshot (MariaDB 10.6.18 and later with innodb_snapshot_isolation).
_MYSQL_PASSING = {1213, 1205, 1020}
# The wait for a lock ended, or NOWAIT found it taken: only the statement was rolled back.
_MYSQL_LOCK_WAIT = {1205, 3572}
# serialization_failure, deadlock_detected, lock_not_available
_POSTGRES_PASSING = {"40001", "40P01", "55P03"}
_POSTGRES_LOCK_WAIT = "55P03"
# Server gone, lost connection while reading, connection refused, server shutting down,
# killed by an administrator, idle too long (MySQL 8 and MariaDB); and a COMMIT during which a
# node of Galera lost the others.
_MYSQL_LOST = {2002, 2003, 2006, 2013, 2055, 1053, 1927, 3169, 4031, 1180}
# Too many connections, in all or of this user; unknown host, which a failover by name may
# show for a while; blocked host; offline mode.
_MYSQL_LOST |= {1040, 1203, 1226, 2005, 1129, 3032}
# The file, or a table of it where connections share a cache (SQLITE_BUSY, SQLITE_LOCKED).
_SQLITE_PASSING = ("database is locked", "database table is locked")
# A node of Galera that is cut off from the others, or does not have all data yet, carries out
# no statement.
_MYSQL_NOT_READY = 1047
# Read-only by an option, by the transaction's mode or by the server's own mode; disk full,
# table full.
_MYSQL_UNWRITABLE = {1290, 1792, 1836, 1021, 1114, _MYSQL_NOT_READY}
# read_only_sql_transaction, disk_full
_POSTGRES_UNWRITABLE = {"25006", "53100"}
_SQLITE_UNWRITABLE = ("attempt to write a readonly", "database or disk is full")
# What concerns no single row. query_canceled, as by statement_timeout; out of memory or the
# like; a wrong statement, or one that this user may not send; a prepared statement whose table
# has been altered since.
_POSTGRES_GENERAL = ("57014", "53", "42", "0A")
# The statement's time is over (MySQL and MariaDB); not this user's to send.
_MYSQL_GENERAL = {3024, 1969, 1142, 1143}
# Unknown table, unknown column.
_MYSQL_UNMIGRATED = {1146, 1054}
# undefined_table, undefined_column
_POSTGRES_UNMIGRATED = {"42P01", "42703"}
_SQLITE_UNMIGRATED = ("no such table", "no such column", "has no column named")
# A unique key already holds the value; the message names the key.
_MYSQL_DUPLICATE = 1062
# The server ends the session with such an error, whatever its code: an administrator's
# command, a shutdown, one of the timeouts of sessions and transactions.
_POSTGRES_LAST_WORDS = {"FATAL", "PANIC"}
# Connection exceptions, by which poolers tell what became of theirs.
_POSTGRES_LOST_CLASS = "08"
P = ParamSpec("P")
T = TypeVar("T")


def is_transient(error: BaseException, connection: BaseDatabaseWrapper) -> bool:
    """Whether the statement was definitely rolled back and may simply be run again."""
    if connection.vendor == "mysql":
        return _mysql_number(error) in _MYSQL_PASSING
    if connection.vendor == "postgresql":
        return _sqlstate(error) in _POSTGRES_PASSING
    return isinstance(error, OperationalError) and str(error).startswith(
        _SQLITE_PASSING
    )


def may_run_again(error: BaseException, connection: BaseDatabaseWrapper) -> bool:
    """Whether nothing is left of the statement, and it may get through in a moment."""
    if connection.vendor == "mysql" and _mysql_number(error) == _MYSQL_NOT_READY:
        return True
    return is_transient(error, connection)


def retry_transient(
    using: str,
    seconds: float,
    function: Callable[P, T],
    /,
    *args: P.args,
    **kwargs: P.kwargs,
) -> T:
    """Call `function` again while it fails for reasons that pass, for `seconds` at the most.

    Such as a deadlock. In a transaction that the caller has open it is called once: there the
    database has already rolled back more than this function did.

    `using`: the database's alias. Returns what `function` returns. Raises the last error once
    the time is over, and any other at once.
    """
    call = partial(function, *args, **kwargs)
    return retry_if(may_run_again, using, seconds, call)


def retry_if(
    again: Callable[[BaseException, Any], bool],
    using: str,
    seconds: float,
    function: Callable[[], T],
) -> T:
    """Do as retry_transient(), for the errors for which `again(error, connection)` is true."""
    connection = connections[using]
    deadline = clock.now() + seconds
    pause = 0.005  # a deadlock victim usually gets through at once
    while True:
        try:
            return function()
        except Error as error:
            if not again(error, connection) or in_transaction(connection):
                raise
            # Jitter keeps the same two rivals from meeting again in step.
            wait = random.uniform(pause / 2, pause)
            if clock.now() + wait > deadline:
                raise
            time.sleep(wait)
            pause = min(pause * 2, 0.5)


def in_transaction(connection: BaseDatabaseWrapper) -> bool:
    """Whether the caller has a transaction open: by atomic(), or with autocommit turned off."""
    return connection.in_atomic_block or not connection.get_autocommit()


def is_lock_wait(error: BaseException, connection: BaseDatabaseWrapper) -> bool:
    """Whether a statement gave up waiting for a lock; the transaction it was in goes on."""
    if connection.vendor == "mysql":
        return _mysql_number(error) in _MYSQL_LOCK_WAIT
    if connection.vendor == "postgresql":
        return _sqlstate(error) == _POSTGRES_LOCK_WAIT
    return False


def is_connection_lost(error: BaseException, connection: BaseDatabaseWrapper) -> bool:
    """Whether the connection is gone, so that it is unknown what became of the statement."""
    if connection.vendor == "mysql":
        return isinstance(error, InterfaceError) or _mysql_number(error) in _MYSQL_LOST
    if connection.vendor == "postgresql":
        cause: Any = error.__cause__
        state = _sqlstate(error)
        if state is None:
            # psycopg has no code for a socket that broke or never opened.
            return isinstance(error, (InterfaceError, OperationalError))
        if state.startswith(_POSTGRES_LOST_CLASS):
            return True
        # Poolers send only the one that a server may translate.
        severity = cause.diag.severity_nonlocalized or cause.diag.severity
        return severity in _POSTGRES_LAST_WORDS
    return False


def is_unwritable(error: BaseException, connection: BaseDatabaseWrapper) -> bool:
    """Whether the server takes no writes now, whatever they are: read-only, or full."""
    if connection.vendor == "mysql":
        return _mysql_number(error) in _MYSQL_UNWRITABLE
    if connection.vendor == "postgresql":
        return _sqlstate(error) in _POSTGRES_UNWRITABLE
    return isinstance(error, OperationalError) and str(error).startswith(
        _SQLITE_UNWRITABLE
    )


def is_refusal(error: BaseException, connection: BaseDatabaseWrapper) -> bool:
    """Whether a server that answers refuses the statement, perhaps on account of one row.

    So do a trigger or a constraint of the project's, and a damaged page.
    """
    if not isinstance(error.__cause__, connection.Database.Error):  # type: ignore[attr-defined]
        return False  # Django's own
    state = _sqlstate(error) or ""
    if state.startswith(_POSTGRES_GENERAL) or _mysql_number(error) in _MYSQL_GENERAL:
        return False
    if connection.vendor == "sqlite" and isinstance(error, OperationalError):
        return False  # the disk's trouble, and a wrong statement
    others = (is_transient, is_connection_lost, is_unwritable, is_unmigrated)
    return not any(means(error, connection) for means in others)


def is_violation(error: BaseException, model: type[models.Model], *names: str) -> bool:
    """Whether an IntegrityError is about the unique constraint of these fields and no other."""
    [constraint] = [
        one for one in model._meta.constraints if getattr(one, "fields", ()) == names
    ]
    cause = error.__cause__
    diagnosis = getattr(cause, "diag", None)
    if diagnosis is not None:
        return diagnosis.constraint_name == constraint.name
    if _mysql_number(error) is not None:
        # "Duplicate entry '…' for key 'table.name'" (MySQL) or "'name'" (MariaDB), in any of
        # the server's languages. The entry comes first and may hold anything, so only what
        # is quoted last counts.
        last = re.search(r"'([^']*)'[^']*$", str(error.args[-1]))
        return (
            _mysql_number(error) == _MYSQL_DUPLICATE
            and last is not None
            and last[1].rpartition(".")[2] == constraint.name
        )
    field_of = cast(Callable[[str], Any], model._meta.get_field)
    columns = ", ".join(
        f"{model._meta.db_table}.{field_of(name).column}" for name in names
    )
    return str(error) == f"UNIQUE constraint failed: {columns}"


def is_sequence_behind(error: BaseException, model: type[models.Model]) -> bool:
    """Whether an insert failed since the sequence gave out an id that a row has (PostgreSQL).

    This happens after a restore that filled the table and left the sequence where it was.
    """
    diagnosis = getattr(error.__cause__, "diag", None)
    name = getattr(diagnosis, "constraint_name", None)
    return name is not None and name == f"{model._meta.db_table}_pkey"


def is_unmigrated(error: BaseException, connection: BaseDatabaseWrapper) -> bool:
    """Whether a table or a column is missing that the statement names."""
    if connection.vendor == "mysql":
        return _mysql_number(error) in _MYSQL_UNMIGRATED
    if connection.vendor == "postgresql":
        return _sqlstate(error) in _POSTGRES_UNMIGRATED
    return isinstance(error, OperationalError) and any(
        words in str(error) for words in _SQLITE_UNMIGRATED
    )


@contextmanager
def saying_what_to_migrate(rows: models.QuerySet[Model]) -> Iterator[None]:
    """Add to an error of a missing table or column that `migrate` has to be run."""
    try:
        yield
    except Error as error:
        if is_unmigrated(error, connections[rows.db]):
            label = rows.model._meta.app_label
            note = (
                f"The tables of the queue in database {rows.db!r} are missing or don't match "
                f"this version: run 'manage.py migrate {label} --database {rows.db}'."
            )
            # One such block may be in another.
            if note not in getattr(error, "__notes__", ()):
                error.add_note(note)
        raise


def _sqlstate(error: BaseException) -> str | None:
    """Return PostgreSQL's error code: `sqlstate` in psycopg 3, `pgcode` in psycopg2."""
    cause = error.__cause__
    return getattr(cause, "sqlstate", None) or getattr(cause, "pgcode", None)


def _mysql_number(error: BaseException) -> int | None:
    args = getattr(error, "args", ())
    return args[0] if args and isinstance(args[0], int) else None


# --- Errors that come of an outage: a job whose task failed for one alone is to run again

# The parameters that tell one server or file from another, by the drivers' names.
_SERVER = ("host", "port", "service", "unix_socket", "read_default_file")
_FILE = ("database",)


def comes_of_outage(error: BaseException, using: str) -> bool:
    """Whether this was raised because the server of `using` was lost, or refused everything.

    Everything is any connection, or any write. `error` may have been raised by other code on
    account of that, in another thread, or on another alias of the same server.
    """
    server = _server(connections[using])
    return any(
        _server(connection) == server
        and (_is_lost(found, connection) or is_unwritable(found, connection))
        for found, connection in _database_errors(error)
    )


def try_to_connect(using: str) -> None:
    """Open one more connection, and close it. Raises the database's error."""
    # The pool's connections are for tasks.
    connection = copy_without_pool(connections[using])
    with connection.wrap_database_errors:
        open_driver(connection).close()


def _server(connection: BaseDatabaseWrapper) -> tuple[Any, ...]:
    params = connection.get_connection_params()
    names = _FILE if connection.vendor == "sqlite" else _SERVER
    return connection.vendor, *(str(params.get(name)) for name in names)


def _is_lost(error: Error, connection: BaseDatabaseWrapper) -> bool:
    if not is_connection_lost(error, connection):
        return False
    if _sqlstate(error) or connection.vendor != "postgresql":
        return True
    # psycopg has the same error for a statement that it can't send, such as one of more than
    # 65,535 parameters.
    return connection.connection is None or bool(connection.connection.closed)


def _database_errors(error: BaseException) -> Iterator[tuple[Error, Any]]:
    """Yield the database's errors that led to this one, each with Django's connection."""
    found: list[BaseException | None] = [error]
    seen = set()
    while found:
        one = found.pop()
        if one is None or id(one) in seen:
            continue
        seen.add(id(one))
        if (
            isinstance(one, Error)
            and (connection := get_error_connection(one)) is not None
        ):
            yield one, connection
        found += [one.__cause__, one.__context__]
        if isinstance(one, BaseExceptionGroup):
            found += one.exceptions
