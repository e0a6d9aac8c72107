"""Use prepared statements on PostgreSQL for a worker's most frequent queries.

Unprepared, a poll takes ten times as long to plan as to run, and half of the cost of
claiming one job is parsing.

psycopg can prepare statements automatically. Django turns that off, because a
connection pooler may send the next statement to another session. A worker turns it back
on for its own connections, after checking that there is no pooler. The project's
connections are never changed.

A cached plan can become slow. PostgreSQL keeps a plan that it made for a small table
until the table is analyzed, even if it has grown a thousandfold. So the cached plans
are discarded whenever their statements have taken a certain time in total. The slower
a plan is, the sooner that happens.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any
from weakref import WeakKeyDictionary

from django.db import NotSupportedError
from django.db.backends.base.base import BaseDatabaseWrapper

from django_leasequeue import clock
from django_leasequeue.utils.private_api.connections import (
    get_execute_wrappers,
    wrap_cursor,
)
from django_leasequeue.utils.private_api.postgresql import create_server_binding_cursor

# Number of executions after which a statement is prepared. Preparing costs an extra round trip.
_PREPARE_THRESHOLD = 2
# How long statements may take in total before their plans are discarded. Planning them
# again takes a few milliseconds.
_MAX_PLAN_USE_SECONDS = 0.5
# An UPDATE with more parameters lists many rows, and repeats too rarely to be prepared.
_MAX_UPDATE_PARAMETERS = 64


@dataclass(slots=True)
class _Session:
    """A driver connection that prepares statements."""

    driver: Any
    # An open cursor for each statement. Opening one takes as long as sending a statement,
    # and a cursor keeps its type adapters only while its statement stays the same.
    get_cursor: Callable[[str], Any]
    plan_use_seconds: float = 0.0


_sessions: WeakKeyDictionary[BaseDatabaseWrapper, _Session] = WeakKeyDictionary()


def enable_prepared_statements(connection: BaseDatabaseWrapper) -> None:
    """Make fetch_rows() prepare its statements until the connection closes.

    Call this only on a worker's own connection.
    """
    driver = connection.connection
    if hasattr(driver, "prepare_threshold"):  # psycopg 3
        driver.prepare_threshold = _PREPARE_THRESHOLD
        # Django's default cursor interpolates parameters on the client, so it can't
        # prepare statements.
        get_cursor = lru_cache(lambda sql: create_server_binding_cursor(driver))
        _sessions[connection] = _Session(driver, get_cursor)


def fetch_rows(
    connection: BaseDatabaseWrapper,
    sql: str,
    params: Sequence[Any] | Mapping[str, Any] | None,
) -> list[tuple[Any, ...]]:
    """Execute a query and return its rows, as a prepared statement if those are enabled.

    If a migration has changed the type of a result column, the prepared statement
    raises NotSupportedError. Later calls on that connection don't prepare statements,
    so a retry succeeds.
    """
    session = _sessions.get(connection)
    if (
        session is None
        or session.driver is not connection.connection
        # An execute wrapper may prepend a statement, and two statements can't be prepared as one.
        or get_execute_wrappers(connection)
    ):
        with connection.cursor() as cursor:
            cursor.execute(sql, params)
            return cursor.fetchall()
    if session.plan_use_seconds >= _MAX_PLAN_USE_SECONDS:
        # An error here aborts the transaction, so it must be raised. Discard the plans
        # before the statement, whose rows the error would otherwise lose.
        session.plan_use_seconds = 0.0
        with connection.wrap_database_errors:
            session.driver.execute("DISCARD PLANS")
    started = clock.now()
    cursor = session.get_cursor(sql)
    wrapped = wrap_cursor(connection, cursor)
    try:
        wrapped.execute(sql, params)
    except NotSupportedError:
        # A migration has changed a column's type since the statement was prepared. Stop
        # using prepared statements, so that the retry succeeds.
        del _sessions[connection]
        raise
    finally:
        # Also count a statement that timed out, or its retry would use the same plan.
        session.plan_use_seconds += clock.now() - started
    rows = wrapped.fetchall()
    cursor.pgresult.clear()  # The cursor would keep a copy of the jobs' arguments.
    return rows


def update_rows(connection: BaseDatabaseWrapper, sql: str, params: Any) -> int:
    """Like fetch_rows(), but execute an UPDATE and return the number of matched rows."""
    if connection in _sessions and len(params) <= _MAX_UPDATE_PARAMETERS:
        return len(fetch_rows(connection, f"{sql} RETURNING 1", params))
    with connection.cursor() as cursor:
        cursor.execute(sql, params)
        return cursor.rowcount
