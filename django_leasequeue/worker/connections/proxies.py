"""Find out which server session a connection has, and whether a proxy lies in between.

A proxy can be detected, because it greets its clients with session ids of its own. Its
kind can't be detected reliably, because an idle transaction pooler may happen to give
each client its own session. So the setting POOL_MODE tells the kind.
"""

from typing import Any, Literal, NamedTuple
from uuid import uuid4
from weakref import WeakKeyDictionary

from django.db.backends.base.base import BaseDatabaseWrapper

from django_leasequeue.conf import conf
from django_leasequeue.db.derived_connections import open_derived_cursor

# SQL for a name of the server that changes with a failover or a restart, and for the
# session's id. The upper bits of UUID_SHORT() are the server's id and start time.
IDENTITY_SQL = {
    "postgresql": "SELECT EXTRACT(EPOCH FROM PG_POSTMASTER_START_TIME())::text, PG_BACKEND_PID()",
    "mysql": "SELECT CONCAT_WS(':', @@hostname, @@port, UUID_SHORT() >> 24), CONNECTION_ID()",
}
_PROBE_TIMEOUT_SECONDS = 5


class Identity(NamedTuple):
    """The facts by which another connection can find a driver connection's statement."""

    server: str
    # The session id that the driver was given, and whether the server uses the same one.
    session_id: int
    is_direct: bool
    # A unique SQL comment.
    tag: str


identities_by_driver = WeakKeyDictionary[Any, Identity]()


def read_identity(connection: BaseDatabaseWrapper) -> Identity:
    """Return a connection's identity. This runs one query for each driver connection."""
    if connection.connection not in identities_by_driver:
        with connection.cursor() as cursor:
            cursor.execute(IDENTITY_SQL[connection.vendor])
            store_identity(connection.vendor, connection.connection, *cursor.fetchone())
    return identities_by_driver[connection.connection]


def store_identity(vendor: str, driver: Any, server: str, real_id: int) -> None:
    """Remember a driver connection's answer to IDENTITY_SQL."""
    given_id = driver.thread_id() if vendor == "mysql" else driver.info.backend_pid
    identities_by_driver[driver] = Identity(
        server, given_id, given_id == real_id, f"/* leasequeue {uuid4().hex} */"
    )


def get_pool_mode(
    connection: BaseDatabaseWrapper,
) -> Literal["session", "transaction", "unknown"]:
    """Return a connection's pool mode: "session" if it is direct. This may run a query."""
    # The same settings may be used without the pooler, as in development.
    if read_identity(connection).is_direct:
        return "session"
    return conf.pool_mode(connection.alias) or "unknown"


def is_configured_for_pooler(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the settings announce a transaction pooler, even if none is detected."""
    if mode := conf.pool_mode(connection.alias):
        return mode == "transaction"
    # Django's documentation requires this setting for such a pooler.
    return bool(connection.settings_dict.get("DISABLE_SERVER_SIDE_CURSORS"))


def observe_pool_mode(connection: Any) -> Literal["session", "transaction"] | None:
    """Return how a PostgreSQL proxy treats two new clients. Only "transaction" is certain.

    Return None if there is no proxy, or no answer.
    """
    try:
        with (
            open_derived_cursor(connection, _PROBE_TIMEOUT_SECONDS) as first,
            open_derived_cursor(connection, _PROBE_TIMEOUT_SECONDS) as second,
        ):
            sessions: dict[Any, set[tuple[str, int]]] = {first: set(), second: set()}
            for cursor in sessions:
                # RDS Proxy shares a session only until a client changes it.
                cursor.execute("SET leasequeue.probe = ''")
            for cursor in (first, first, second, first, second):
                cursor.execute(IDENTITY_SQL["postgresql"])
                server, pid = cursor.fetchone()
                if pid == cursor.connection.info.backend_pid:
                    return None
                sessions[cursor].add((server, pid))
    except connection.Database.Error:
        return None
    has_moved = any(len(seen) > 1 for seen in sessions.values())
    is_shared = sessions[first] == sessions[second]
    return "transaction" if has_moved or is_shared else "session"
