"""Helpers for Django's PostgreSQL connection pool, which `"pool"` in OPTIONS turns on.

The pool is shared by all threads, and needs special care for three reasons:

- It does not test or reset its connections unless asked to.
- It counts the connections that are checked out, so even a broken one must be returned.
- It does not notice when the process forks.
"""

import weakref
from typing import Any

from django_leasequeue.utils.private_api.postgresql import get_owning_pool

#: The pooled connections that have been used since their database session was last reset.
connections_needing_reset: weakref.WeakSet[Any] = weakref.WeakSet()


def is_pooled(connection: Any, driver: Any) -> bool:
    """Return whether the driver connection is checked out from the Django connection's pool."""
    return get_owning_pool(connection, driver) is not None


def disconnect_pooled_connection(driver: Any) -> None:
    """Close a pooled connection, so that the pool replaces it once it is returned."""
    # Depending on the pool's options, the driver's close() may only return it to the pool.
    driver.pgconn.finish()


def discard_pooled_connection(connection: Any, driver: Any) -> None:
    """Close a pooled connection and return it to the pool, which opens a replacement."""
    disconnect_pooled_connection(driver)
    get_owning_pool(connection, driver).putconn(driver)
