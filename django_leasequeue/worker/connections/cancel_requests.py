"""Cancel the SQL statement that another thread or process is running.

A session id can be a stranger's on another server or after a restart. So a server's id is
used only on the server that has confirmed it.
"""

import re
import time
from contextlib import suppress
from typing import Any, NamedTuple

from django.db import Error
from django.db.backends.base.base import BaseDatabaseWrapper

from django_leasequeue import clock
from django_leasequeue.db.derived_connections import open_derived_cursor
from django_leasequeue.worker.connections.proxies import (
    IDENTITY_SQL,
    identities_by_driver,
    is_configured_for_pooler,
    read_identity,
)

# Seconds to wait for the server at each step of a cancel request.
_CANCEL_TIMEOUT_SECONDS = 2
# libpq's PQTRANS_ACTIVE.
_POSTGRES_STATUS_ACTIVE = 1
# ER_NO_SUCH_THREAD
_MYSQL_NO_SUCH_SESSION = 1094
# Seconds after which a proxy is assumed to have dropped a cancel request.
_PROXY_CANCEL_SECONDS = 0.5
# This also returns a row if the statement has just ended.
_CANCEL_BY_TAG_SQL = """
SELECT CASE WHEN state = 'active' THEN PG_CANCEL_BACKEND(pid) END FROM pg_stat_activity
WHERE pid <> PG_BACKEND_PID() AND STRPOS(query, %s) > 0
"""
# The text before a tag. pg_stat_activity cuts off a statement's end, so the tag comes early.
_STATEMENT_START_RE = re.compile(
    r"""
    ^( [\s(] | --[^\n]* | /\*.*?\*/ )*+
    \w+ (\ INTO\b | \ FROM\b)?  # Execute wrappers often read the first words.
    (\s* /\*\+.*?\*/)?          # A planner hint must remain the first comment.
    """,
    re.VERBOSE | re.DOTALL,
)
# Stands for the server if a MySQL proxy has issued the id, and so routes the KILL itself.
_ANY_SERVER = "*"


class Session(NamedTuple):
    """A database session. Its id is unique only on its server."""

    alias: str
    id: int
    server: str


def identify_session(
    connection: BaseDatabaseWrapper, may_query: bool = True
) -> Session | None:
    """Return an open connection's session, if it can be cancelled by its id."""
    if may_query and connection.vendor in IDENTITY_SQL:
        with suppress(Error):
            read_identity(connection)
    if connection.connection not in identities_by_driver:
        return None
    identity = identities_by_driver[connection.connection]
    if identity.is_direct:
        return Session(connection.alias, identity.session_id, identity.server)
    if connection.vendor == "mysql":
        return Session(connection.alias, identity.session_id, _ANY_SERVER)
    return None


def _get_tag(connection: BaseDatabaseWrapper) -> str | None:
    """Return the comment that marks a connection's statements, if a proxy makes one necessary."""
    if (
        connection.vendor == "postgresql"
        and connection.connection in identities_by_driver
    ):
        identity = identities_by_driver[connection.connection]
        # Transaction poolers forward cancel requests.
        if not identity.is_direct and not is_configured_for_pooler(connection):
            return identity.tag
    return None


def tag_statement(connection: BaseDatabaseWrapper, sql: Any) -> Any:
    """Mark a statement, so that cancel_statement() finds it if a proxy drops cancel requests."""
    if tag := _get_tag(connection):
        if hasattr(sql, "as_string"):  # psycopg's composed SQL
            sql = sql.as_string(connection.connection)
        if isinstance(sql, str):
            return _STATEMENT_START_RE.sub(rf"\g<0> {tag}", sql)
    return sql


def cancel_statement(connection: BaseDatabaseWrapper, is_thread_idle: bool) -> None:
    """Cancel the running statement, if any, on another thread's connection.

    The caller must keep that thread from closing the connection meanwhile. The driver's
    errors are propagated. `is_thread_idle` is true if the other thread is known not to be
    inside a call to the driver.
    """
    driver = connection.connection
    if driver is None:
        return
    if connection.vendor == "postgresql":
        # Check the driver's status instead of `is_thread_idle`, because an exception
        # can make a thread leave psycopg while its statement is still running.
        if driver.info.transaction_status == _POSTGRES_STATUS_ACTIVE:
            _cancel_on_postgresql(connection, driver)
    elif is_thread_idle:
        return
    elif connection.vendor == "mysql":
        cancel_session_statement(connection, identify_session(connection, False))
    elif connection.vendor == "sqlite":
        driver.interrupt()


def _cancel_on_postgresql(connection: Any, driver: Any) -> None:
    tag = _get_tag(connection)
    try:
        # A cancel request has a secret key, and needs no free session in a pooler.
        if hasattr(driver, "cancel_safe"):  # psycopg 3
            driver.cancel_safe(timeout=_CANCEL_TIMEOUT_SECONDS)
        else:
            # psycopg2 holds the GIL until the server answers, and has no timeout for that.
            driver.cancel()
    except connection.Database.Error:
        if tag is None:
            raise
    deadline = clock.now() + _PROXY_CANCEL_SECONDS
    while tag and driver.info.transaction_status == _POSTGRES_STATUS_ACTIVE:
        if clock.now() > deadline:
            with open_derived_cursor(connection, _CANCEL_TIMEOUT_SECONDS) as cursor:
                cursor.execute(_CANCEL_BY_TAG_SQL, [tag])
                if not cursor.rowcount:
                    raise Error("The statement was not found behind the proxy.")
            return
        time.sleep(0.01)


def cancel_session_statement(
    connection: Any, session: Session | None, min_age: float = 0
) -> None:
    """Cancel the running statement, if any, in a session. The driver's errors are propagated.

    PostgreSQL reuses the ids of ended sessions, so one that began within the last `min_age`
    seconds is not cancelled. Only the settings of `connection` are used.
    """
    if session is None:
        raise Error("The server has not confirmed the session's id.")
    with open_derived_cursor(connection, _CANCEL_TIMEOUT_SECONDS) as cursor:
        if session.server != _ANY_SERVER:
            cursor.execute(IDENTITY_SQL[connection.vendor])
            if cursor.fetchone()[0] != session.server:
                raise Error("A new connection reached another server than the run's.")
        if connection.vendor == "postgresql":
            cursor.execute(
                "SELECT PG_CANCEL_BACKEND(pid) FROM pg_stat_activity WHERE pid = %s "
                "AND backend_start <= CLOCK_TIMESTAMP() - %s * INTERVAL '1 second'",
                [session.id, min_age],
            )
            return
        try:
            cursor.execute(f"KILL QUERY {session.id:d}")
        except connection.Database.Error as error:
            if error.args[0] != _MYSQL_NO_SUCH_SESSION:
                raise
