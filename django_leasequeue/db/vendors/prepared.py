"""Use prepared statements on PostgreSQL for the queries that poll for jobs and claim them.

Unprepared, a poll takes ten times as long to plan as to run, and half of the cost of
claiming one job is parsing.

psycopg can prepare statements automatically. Django turns that off, because a
connection pooler may send the next statement to another session. A worker turns it back
on for its own connections, after checking that there is no pooler. The project's
connections are never changed.

A cached plan can become slow. PostgreSQL keeps a plan that it made for a small table
until the table is analyzed, even if it has grown a thousandfold. So a slow statement
causes the cached plans to be discarded. Of the statements that store job outcomes, only
the one for a single success is prepared. The others would gain too little to justify
this risk.
"""

import contextlib
from collections.abc import Mapping, Sequence
from typing import Any
from weakref import WeakKeyDictionary

from django.db import NotSupportedError
from django.db.backends.base.base import BaseDatabaseWrapper

from django_leasequeue import clock
from django_leasequeue.private_api.connections import get_execute_wrappers, wrap_cursor
from django_leasequeue.private_api.postgresql import create_server_binding_cursor

# Number of executions after which a statement is prepared. Preparing costs an extra round trip.
_PREPARE_THRESHOLD = 2
# A statement that takes longer than this may be using an outdated plan.
_SLOW_STATEMENT_SECONDS = 0.01
# Minimum seconds between two DISCARD PLANS. A statement can also be slow because of
# network latency or a large claim, and then discarding doesn't help.
_DISCARD_PLANS_INTERVAL_SECONDS = 30.0
# Maps each driver connection to the time at which its plans were last discarded.
_plans_discarded_at: WeakKeyDictionary[Any, float] = WeakKeyDictionary()
# Maps each Django connection to the driver's cursor that prepares statements. The
# cursor stays open, because opening one takes as long as sending a statement.
_prepared_statement_cursors: WeakKeyDictionary[BaseDatabaseWrapper, Any] = (
    WeakKeyDictionary()
)


def enable_prepared_statements(connection: BaseDatabaseWrapper) -> None:
    """Use prepared statements for polls, claims and single successes until the connection closes.

    Call this only on a worker's own connection.
    """
    driver = connection.connection
    if hasattr(driver, "prepare_threshold"):  # psycopg 3
        driver.prepare_threshold = _PREPARE_THRESHOLD
        # Django's default cursor interpolates parameters on the client, so it can't
        # prepare statements.
        _prepared_statement_cursors[connection] = create_server_binding_cursor(driver)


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
    connection.ensure_connection()
    prepared = _prepared_statement_cursors.get(connection)
    if (
        prepared is None
        or prepared.connection is not connection.connection
        # An execute wrapper may prepend a statement, and two statements can't be prepared as one.
        or get_execute_wrappers(connection)
    ):
        with connection.cursor() as cursor:
            cursor.execute(sql, params)
            return cursor.fetchall()
    started = clock.now()
    cursor = wrap_cursor(connection, prepared)
    try:
        cursor.execute(sql, params)
    except NotSupportedError:
        # A migration has changed a column's type since the statement was prepared. Stop
        # using prepared statements, so that the retry succeeds.
        del _prepared_statement_cursors[connection]
        raise
    rows = cursor.fetchall()
    if clock.now() - started > _SLOW_STATEMENT_SECONDS:
        _discard_cached_plans(connection.connection)
    return rows


def _discard_cached_plans(driver: Any) -> None:
    now = clock.now()
    if (
        now - _plans_discarded_at.get(driver, -_DISCARD_PLANS_INTERVAL_SECONDS)
        >= _DISCARD_PLANS_INTERVAL_SECONDS
    ):
        _plans_discarded_at[driver] = now
        # The slow statement has succeeded, so its rows must be returned. If the connection breaks
        # here, the next statement reports it.
        with contextlib.suppress(Exception):
            driver.execute("DISCARD PLANS")
