"""Find running jobs by their claim token, always with the index on the token.

The indexes on the token and on the lease both cover the running jobs. If PostgreSQL's
statistics show none, it may scan the whole lease index for a token, and an old snapshot
can fill that index with dead entries.

So on PostgreSQL, the token index has the condition `processing_token IS NOT NULL`, and
searches by token don't mention the status. A check constraint makes both conditions
equivalent.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING
from uuid import UUID

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import QuerySet

from django_leasequeue.db.schema.definitions import drop_index_sql, qualify_name
from django_leasequeue.states import Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job


def filter_by_tokens(rows: QuerySet[Job], tokens: Iterable[UUID]) -> QuerySet[Job]:
    """Return the running jobs that were claimed with these tokens."""
    jobs = rows.filter(processing_token__in=tokens)
    if connections[rows.db].vendor == "postgresql":
        return jobs
    return jobs.filter(status=Status.RUNNING)


def index_tokens_sql(connection: BaseDatabaseWrapper, table: str) -> list[str]:
    """Return the SQL that gives PostgreSQL's token index a condition of its own."""
    return _rebuild_sql(connection, table, "processing_token IS NOT NULL")


def restore_token_index_sql(connection: BaseDatabaseWrapper, table: str) -> list[str]:
    """Return the SQL that reverses index_tokens_sql()."""
    return _rebuild_sql(connection, table, "status = 'running'")


def _rebuild_sql(
    connection: BaseDatabaseWrapper, table: str, condition: str
) -> list[str]:
    if connection.vendor != "postgresql":
        return []
    concurrently = "" if connection.in_atomic_block else "CONCURRENTLY"
    new_index = qualify_name(connection, table, "leasequeue_token_new")
    return [
        # An interrupted build leaves an invalid index behind.
        drop_index_sql(connection, table, "leasequeue_token_new"),
        f"CREATE INDEX {concurrently} leasequeue_token_new "
        f"ON {connection.ops.quote_name(table)} (processing_token, id) WHERE {condition}",
        drop_index_sql(connection, table, "leasequeue_token"),
        f"ALTER INDEX {new_index} RENAME TO leasequeue_token",
    ]
