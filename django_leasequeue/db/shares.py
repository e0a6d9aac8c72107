"""The index of the pending jobs that have a share, and the statements that use it.

MySQL and MariaDB have no partial indexes, so another index would slow down every job.
But their index on the claim token already has an entry for each pending job, under a NULL
token. So there, a migration appends the columns to that index.
"""

from django.db.backends.base.base import BaseDatabaseWrapper

from django_leasequeue.claim_order import LANE_ORDER_SQL

_RANGE_SQL = "share, blocked, queue, priority"


def index_shares_sql(connection: BaseDatabaseWrapper, table: str) -> list[str]:
    """Return the SQL that adds the shares to the token index on MySQL and MariaDB."""
    return _rebuild_token_index_sql(
        connection, table, f"{_RANGE_SQL}, {LANE_ORDER_SQL}"
    )


def unindex_shares_sql(connection: BaseDatabaseWrapper, table: str) -> list[str]:
    """Return the SQL that reverses index_shares_sql()."""
    return _rebuild_token_index_sql(connection, table, "id")


def _rebuild_token_index_sql(
    connection: BaseDatabaseWrapper, table: str, columns: str
) -> list[str]:
    if connection.vendor != "mysql":
        return []
    return [
        f"ALTER TABLE {connection.ops.quote_name(table)} DROP INDEX leasequeue_token, "
        f"ADD INDEX leasequeue_token (status, processing_token, {columns})"
    ]
