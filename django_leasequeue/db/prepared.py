"""Prepare a worker's polls and claims on PostgreSQL, on the worker's own connections.

Planning a poll takes PostgreSQL ten times as long as running it, and parsing is half of the cost of
claiming one job. psycopg prepares frequent statements, but Django turns that off, since a pooler
may send the next statement to another session. So a worker turns it on once it has found that no
pooler is in between. The project's connections are never changed.

PostgreSQL keeps the plan that it made for a small table until the table is analyzed, even if the
table has grown a thousandfold. So plans are discarded when a statement is slow. Settles are not
prepared: they would gain little, and be slow until then.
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

# Executions of a statement before it is prepared, which costs another round trip.
_PREPARE_THRESHOLD = 2
# A statement that takes longer may have an outdated plan.
_SLOW_SECONDS = 0.01
# Minimum seconds between two DISCARD PLANS, since a distant server or a large claim is slow too.
_DISCARD_INTERVAL = 30.0
# By the driver's connection, when its plans were last discarded.
_discarded_at: WeakKeyDictionary[Any, float] = WeakKeyDictionary()
# By Django's connection, the driver's cursor that prepares statements. It stays open, since opening
# a cursor takes as long as sending a statement.
_cursors: WeakKeyDictionary[BaseDatabaseWrapper, Any] = WeakKeyDictionary()


def is_own_session(connection: BaseDatabaseWrapper, pid: int) -> bool:
    """Whether no pooler stands between the driver and the server process `pid`.

    `pid`: what the server answers to PG_BACKEND_PID(). When connecting, a pooler tells its
    clients of another process, which it made up.
    """
    return pid == connection.connection.info.backend_pid


def set_on_own_session(
    connection: BaseDatabaseWrapper, values: Mapping[str, str]
) -> bool:
    """Set parameters until the connection is closed; False if the session may be another's.

    Then nothing is set: a pooler would hand the session to others as it was left.
    """
    calls = ", ".join("SET_CONFIG(%s, %s, FALSE)" for _ in values)
    pairs = [part for item in values.items() for part in item]
    with connection.cursor() as cursor:
        # In one statement, since the next may go to another session.
        cursor.execute(
            f"SELECT {calls} WHERE PG_BACKEND_PID() = %s",
            [*pairs, connection.connection.info.backend_pid],
        )
        return cursor.fetchone() is not None


def prepare_statements(connection: BaseDatabaseWrapper) -> None:
    """Let fetch() prepare statements until the connection is closed. For a worker's own one."""
    driver = connection.connection
    if hasattr(driver, "prepare_threshold"):  # psycopg 3
        driver.prepare_threshold = _PREPARE_THRESHOLD
        # Django's default cursor puts the values into the text, so it can't prepare anything.
        _cursors[connection] = create_server_binding_cursor(driver)


def fetch(
    connection: BaseDatabaseWrapper,
    sql: str,
    params: Sequence[Any] | Mapping[str, Any] | None,
) -> list[tuple[Any, ...]]:
    """Return the rows of a statement, which is prepared if prepare_statements() was called.

    Raises NotSupportedError, once per session, if the types of a prepared result have changed.
    """
    connection.ensure_connection()
    prepared = _cursors.get(connection)
    if (
        prepared is None
        or prepared.connection is not connection.connection
        # A wrapper may prepend a statement, and a text with two statements can't be prepared.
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
        # A migration has altered a column's type since the statement was prepared. The next try
        # is not prepared, and works.
        del _cursors[connection]
        raise
    rows = cursor.fetchall()
    if clock.now() - started > _SLOW_SECONDS:
        _discard_plans(connection.connection)
    return rows


def _discard_plans(driver: Any) -> None:
    now = clock.now()
    if now - _discarded_at.get(driver, -_DISCARD_INTERVAL) >= _DISCARD_INTERVAL:
        _discarded_at[driver] = now
        # The slow statement has succeeded, so its rows must be returned. If the connection breaks
        # here, the next statement reports it.
        with contextlib.suppress(Exception):
            driver.execute("DISCARD PLANS")
