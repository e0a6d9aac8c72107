"""Helpers for Django's PostgreSQL connection pool, which `"pool"` in OPTIONS turns on.

The pool is shared by all threads. It does not test or reset its connections unless asked to,
counts those that are checked out, and knows nothing of forks.
"""

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

import django
from django.db import connections

from django_leasequeue import clock
from django_leasequeue.private_api.postgresql import get_lending_pool

# Maps each driver's connection to the time of its last checkout.
_handed_out_at: weakref.WeakKeyDictionary[Any, float] = weakref.WeakKeyDictionary()
#: The pools' connections that any thread has used since their last reset.
used: weakref.WeakSet[Any] = weakref.WeakSet()


def check_pools(is_doubtful: Callable[[float], bool]) -> None:
    """Make pools that open after this call test a connection that may be dead at checkout.

    `is_doubtful(since)` says whether to test a connection that was last checked out at `since`.
    The test is an empty statement, as with CONN_HEALTH_CHECKS.
    """
    for alias, entry in connections.settings.items():
        pool = entry["OPTIONS"].get("pool")
        is_postgres = pool and connections[alias].vendor == "postgresql"
        if not is_postgres or entry["CONN_HEALTH_CHECKS"]:
            continue
        if django.VERSION < (6, 1):
            # These versions refuse `check` in the pool's options, so test every connection.
            entry["CONN_HEALTH_CHECKS"] = True
            continue
        options = pool if isinstance(pool, dict) else {}
        check = partial(_check, is_doubtful)
        entry["OPTIONS"]["pool"] = {"check": check, **options}


def _check(is_doubtful: Callable[[float], bool], driver: Any) -> None:
    if is_doubtful(_handed_out_at.get(driver, 0)):
        # Imported here, since psycopg_pool is an optional dependency.
        from psycopg_pool import ConnectionPool

        ConnectionPool.check_connection(driver)
    _handed_out_at[driver] = clock.now()


def is_pooled(connection: Any, driver: Any) -> bool:
    """Return whether the driver is checked out from the connection's pool."""
    return get_lending_pool(connection, driver) is not None


def disconnect(driver: Any) -> None:
    """Close a pool's connection, so that the pool replaces it once it is returned."""
    # The driver's own close() may only return it, if the pool's options say so.
    driver.pgconn.finish()


def discard_pooled(connection: Any, driver: Any) -> None:
    """Close a pool's connection, and have the pool open another one in its place."""
    disconnect(driver)
    get_lending_pool(connection, driver).putconn(driver)
