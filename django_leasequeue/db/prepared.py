"""Have PostgreSQL prepare statements that come often, where a connection has its own session.

A worker's looks for jobs and claims are prepared, and what dispatches send. Planning a look takes
PostgreSQL ten times as long as answering it, and reading the SQL is half of the cost of claiming
one job, and a third of that of storing one. psycopg has a statement prepared that comes often.
Django switches that off, since a pooler may send the next statement to another session, which has
not prepared it. So this is only for connections that have a session to themselves. A worker asks
for that when it connects; of the project's own connections the first job that is stored tells.

PostgreSQL prepares the plan that it made for a small table until the table is analyzed, though it
may have grown a thousandfold by then. Such a plan shows by taking long, and is made anew then. A
settle is planned each time: it gains little, and would be slow for as long as that takes to show.
"""

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, cast
from weakref import WeakKeyDictionary

from django.db import NotSupportedError, ProgrammingError

from django_leasequeue import clock

# How often a statement is sent before it is prepared, which is a round trip more.
_AFTER = 2
# Seconds after which a plan is taken for an outdated one; and the least time between two
# renewals, since a statement may take long for other reasons: a distant server, a claim of many
# jobs.
_SLOW, _ANEW_EVERY = 0.01, 30.0
# By the driver's connection, when its plans were last made anew.
_planned_anew: WeakKeyDictionary[Any, float] = WeakKeyDictionary()
# By Django's connection, the driver's cursor for its present session.
_cursors: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()
# By the driver's connection, whether it has a session to itself, once that is known.
_is_own: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()


def is_own_session(connection: Any, pid: int) -> bool:
    """Whether no pooler stands between the driver and the server process `pid`.

    `pid`: what the server answers to PG_BACKEND_PID(). When connecting, a pooler tells its
    clients of another process, which it made up.
    """
    return pid == connection.connection.info.backend_pid


def set_on_own_session(connection: Any, values: Mapping[str, str]) -> bool:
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


def prepare_statements(connection: Any) -> None:
    """Let `fetch` prepare statements in this session, until the connection is closed."""
    driver = connection.connection
    if hasattr(driver, "prepare_threshold"):  # psycopg 3
        driver.prepare_threshold = _AFTER


def fetch(
    connection: Any, sql: str, values: Mapping[str, Any] | None
) -> list[tuple[Any, ...]]:
    """Return the rows of a statement, prepared if prepare_statements() was called.

    Raises NotSupportedError, once a session, for a statement that returned other types before.
    """
    started = clock.now()
    connection.ensure_connection()
    driver = connection.connection
    prepares = getattr(driver, "prepare_threshold", None) is not None
    with _session_cursor(connection) if prepares else connection.cursor() as cursor:
        try:
            cursor.execute(sql, values)
        except NotSupportedError:
            # A migration has altered a column's type since the statement was prepared, and
            # PostgreSQL refuses to return another type. Not prepared, the next try works.
            if prepares:
                driver.prepare_threshold = None
            raise
        rows = cursor.fetchall()
    if prepares and clock.now() - started > _SLOW:
        _plan_anew(connection)
    return rows


@contextlib.contextmanager
def preparing_cursor(connection: Any) -> Iterator[Any]:
    """Yield a cursor that has statements prepared if the session is known to be its own.

    They are sent in callers' transactions, which a failure would end. So this is only for those
    whose results have types that no migration alters. What the project sends is never prepared.
    """
    started, driver = clock.now(), connection.connection
    is_own = hasattr(driver, "prepare_threshold") and _is_own.get(driver, False)
    # Threads that share a connection would change its driver's settings under each other.
    if not is_own or connection.allow_thread_sharing:
        with connection.cursor() as cursor:
            yield cursor
        return
    with _server_binding_cursor(connection, driver) as cursor:
        usual, driver.prepare_threshold = driver.prepare_threshold, _AFTER
        try:
            yield cursor
        except (NotSupportedError, ProgrammingError):
            # The session has lost the statement, as by DISCARD ALL, or it would return other types
            # than before. Not prepared, the next try works.
            _is_own[driver] = False
            raise
        finally:
            driver.prepare_threshold = usual
    if clock.now() - started > _SLOW:
        _plan_anew(connection)


def _server_binding_cursor(connection: Any, driver: Any) -> Any:
    """Return a cursor that does not put the values into the text of the statement.

    Django opens it, since a project's backend may do more then: that of django-tenants sets the
    schema.
    """
    # Here, since it needs a driver for PostgreSQL.
    from django.db.backends.postgresql.base import ServerBindingCursor

    usual, driver.cursor_factory = driver.cursor_factory, ServerBindingCursor
    try:
        return connection.cursor()
    finally:
        driver.cursor_factory = usual


def backend_pid_column(connection: Any) -> str:
    """Return a column more for an INSERT to return, by which note_backend_pid() knows the session.

    Empty where it is known already, or where no statement is ever prepared.
    """
    driver = connection.connection
    if (
        not hasattr(driver, "prepare_threshold")  # psycopg 3
        or driver in _is_own
        or connection.settings_dict.get("DISABLE_SERVER_SIDE_CURSORS")
    ):
        return ""
    return ", PG_BACKEND_PID()"


def note_backend_pid(connection: Any, told: Sequence[int]) -> None:
    """Note whether the session is the connection's own. `told`: that column's value, if any."""
    for pid in told:
        _is_own[connection.connection] = is_own_session(connection, pid)


def _plan_anew(connection: Any) -> None:
    now, driver = clock.now(), connection.connection
    if now - _planned_anew.get(driver, -_ANEW_EVERY) >= _ANEW_EVERY:
        _planned_anew[driver] = now
        # Past Django's cursors, since tests of projects count statements. What was slow has worked:
        # if the connection breaks now, the next statement is to fail for it.
        with contextlib.suppress(Exception):
            driver.execute("DISCARD PLANS")


@contextlib.contextmanager
def _session_cursor(connection: Any) -> Iterator[Any]:
    """Yield a cursor around one of the driver's that is opened once a session, and left open.

    Opening one takes as long as sending a statement. It is not the one that Django opens, which
    puts the values into the text of the statement.
    """
    cursor = _cursors.get(connection)
    if cursor is None or cursor.connection is not connection.connection:
        # Here, since it needs a driver for PostgreSQL.
        from django.db.backends.postgresql.base import ServerBindingCursor

        cursor = cast(Any, ServerBindingCursor)(connection.connection)
        _cursors[connection] = cursor
    if connection.queries_logged:
        yield connection.make_debug_cursor(cursor)
    else:
        yield connection.make_cursor(cursor)
