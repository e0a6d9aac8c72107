"""Finds database sessions that a task may have changed: the next job does not get them.

A session keeps settings, a role, temporary tables, variables and locks until it ends. To have the
server forget them would cost each job a statement. So the text of each statement that goes through
Django's cursors is looked at, and in doubt it counts as a change.

Not seen is what goes past them, by the driver's own connection or callproc(), and what a trigger
does, or a function that is called for the rows of a table.

Where `"pool"` in OPTIONS asks for it, Django keeps connections in a pool for all threads. The pool
hands out what it has, counts what it has given, and knows nothing of forks.
"""

import re
import sys
import weakref
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any

import django
from django.db import connections

from django_leasequeue import clock

# How statements begin that read and write rows, and what Django sends around them.
_PLAIN = (
    "SELECT ",
    "INSERT ",
    "UPDATE ",
    "DELETE ",
    "WITH ",
    "SHOW ",
    "SAVEPOINT ",
    "RELEASE SAVEPOINT ",
    "ROLLBACK TO SAVEPOINT ",
)
# The same for one database: what ends with the transaction, or is what Django begins one by.
_PLAIN_THERE = {
    "postgresql": ("SET LOCAL ", "SET TRANSACTION ", "SET CONSTRAINTS "),
    "sqlite": ("BEGIN",),
}
# What leaves something behind in a statement that is plain otherwise.
_CHANGES = (
    "SET_CONFIG(",
    "PG_SETTINGS",  # to update this view is to set them
    "SETSEED(",
    "SET_LIMIT(",
    "PG_TEMP",
    "INTO TEMP",
    "ADVISORY_LOCK",  # one of a transaction is an ADVISORY_XACT_LOCK
    "DBLINK_CONNECT",
    "GET_LOCK(",
    "INTO @",
    ":=",
)
# A setting for the length of the transaction, with one level of parentheses in its value.
_SET_LOCALLY = re.compile(r"SET_CONFIG\((?:[^()]|\([^()]*\))*, ?TRUE\)")
# Functions that may be called without a table and change nothing. Any other, such as a project's
# set_tenant(7), may be there to change the session.
_HARMLESS = {
    "CAST",
    "COALESCE",
    "CONNECTION_ID",
    "CURRENT_SETTING",
    "EXTRACT",
    "GENERATE_SERIES",
    "JSON_EACH",
    "LAST_INSERT_ID",
    "NEXTVAL",
    "NOW",
    "PG_BACKEND_PID",
    "PG_GET_SERIAL_SEQUENCE",
    "STATEMENT_TIMESTAMP",
    "STRFTIME",
    "UNNEST",
    "UTC_TIMESTAMP",
    "VERSION",
}
_CALLED = re.compile(r"(\w+) ?\(")
# Characters of the longest text whose answer is kept: jobs send the same ones again and again.
_SHORT = 4096


class SessionWatch:
    """Sees the statements of one connection, as its first execute wrapper.

    `changed`: whether they may have changed the present session. `idle_since`: when it was
    opened or its last job ended, by `clock.now()`.
    """

    __slots__ = ("changed", "idle_since")

    def __init__(self) -> None:
        self.changed = False
        self.idle_since = 0.0

    def __call__(
        self,
        execute: Callable[..., Any],
        sql: Any,
        params: Any,
        many: bool,
        context: dict[str, Any],
    ) -> Any:
        if not self.changed:
            connection, text = context["connection"], str(sql)
            self.changed = may_change_session(text, connection.vendor) and not (
                # On MySQL it is for the next transaction, unless it is sent in one.
                connection.in_atomic_block
                and text.startswith("SET TRANSACTION ")
                and ";" not in text
            )
        return execute(sql, params, many, context)


def may_change_session(sql: str, vendor: str) -> bool:
    """Whether a statement may leave something behind in its session, or a transaction open.

    In doubt True. An open transaction counts only where the driver does not know of it.
    """
    look = _may_change if len(sql) <= _SHORT else _may_change.__wrapped__
    return look(sql, vendor)


@lru_cache(maxsize=512)
def _may_change(sql: str, vendor: str) -> bool:
    text = sql.upper()
    if "\n" in text or "\t" in text or "  " in text:
        text = " ".join(text.split())
    text = text.lstrip("( ").rstrip("; ")
    if ";" in text:
        return True  # there may be several
    if not text.startswith(_PLAIN):
        return not text.startswith(_PLAIN_THERE.get(vendor, ()))
    if "SET_CONFIG(" in text:
        text = _SET_LOCALLY.sub("NULL", text)
    unspaced = text.replace(" (", "(")
    if any(change in unspaced for change in _CHANGES):
        return True
    return text.startswith("SELECT ") and _only_calls(text)


def _only_calls(text: str) -> bool:
    """Whether a SELECT reads no table, but calls a function that may change something."""
    columns, _, source = text.partition(" FROM ")
    has_table = source not in ("", "DUAL")
    # Of `FROM (SELECT …` the first word is a parenthesis.
    called = source.split(" ", 1)[0][1:] if has_table else columns
    return "(" in called and not _HARMLESS.issuperset(_CALLED.findall(text))


# --- Pools

# By the driver's connection, when a pool last handed it out.
_handed_out_at: weakref.WeakKeyDictionary[Any, float] = weakref.WeakKeyDictionary()


def check_pools(is_doubtful: Callable[[float], bool]) -> None:
    """From now on, have pools test a connection that is doubtful before a task gets it.

    `is_doubtful(since)`: of one that was last handed out then. By an empty statement,
    as CONN_HEALTH_CHECKS does for each. Covers pools that are opened after this call.
    """
    for alias, entry in connections.settings.items():
        pool = entry["OPTIONS"].get("pool")
        is_postgres = pool and connections[alias].vendor == "postgresql"
        if not is_postgres or entry["CONN_HEALTH_CHECKS"]:
            continue
        if django.VERSION < (6, 1):
            # Which refuses a check in the pool's options: there each connection is tested.
            entry["CONN_HEALTH_CHECKS"] = True
            continue
        options = pool if isinstance(pool, dict) else {}
        check = partial(_check, is_doubtful)
        entry["OPTIONS"]["pool"] = {"check": check, **options}


def _check(is_doubtful: Callable[[float], bool], driver: Any) -> None:
    if is_doubtful(_handed_out_at.get(driver, 0)):
        # Here, since it comes with a pool alone.
        from psycopg_pool import ConnectionPool

        ConnectionPool.check_connection(driver)
    _handed_out_at[driver] = clock.now()


def is_pooled(driver: Any) -> bool:
    """Whether a driver's connection belongs to a pool."""
    return getattr(driver, "_pool", None) is not None


def discard_pooled(driver: Any) -> None:
    """Close a pool's connection, and have the pool open another one in its place."""
    # The driver's own close() may only give it back, if the pool's options say so.
    driver.pgconn.finish()
    driver._pool.putconn(driver)


def pools_by_alias() -> dict[str, Any]:
    """Return Django's own dictionary of the pools by alias."""
    module = sys.modules.get("django.db.backends.postgresql.base")
    return getattr(getattr(module, "DatabaseWrapper", None), "_connection_pools", {})
