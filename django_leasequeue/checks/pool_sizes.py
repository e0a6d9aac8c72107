"""Read the sizes of Django's PostgreSQL connection pool from its settings."""

from typing import Any, NamedTuple

# The default size of a psycopg_pool connection pool.
DEFAULT_POOL_SIZE = 4


class PoolSizes(NamedTuple):
    """The numbers of connections that Django's pool keeps open, and opens at most."""

    min_size: Any
    max_size: Any


def get_pool_sizes(pool: Any) -> PoolSizes | None:
    """Return the sizes that the "pool" option sets, or None if there is no pool."""
    if not pool:
        return None
    options = pool if isinstance(pool, dict | frozendict) else {}
    min_size = options.get("min_size", DEFAULT_POOL_SIZE)
    return PoolSizes(min_size, options.get("max_size") or min_size)
