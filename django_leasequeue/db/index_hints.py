"""Index hints for MySQL and MariaDB.

Their planner prefers to scan a small table, or one whose statistics are outdated. InnoDB locks
every row that a locking statement reads, so that statement would wait for unrelated rows.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

from django.db import connections
from django.db.models import Model, QuerySet, TextField

from django_leasequeue.utils.caller_warnings import warn_at_caller
from django_leasequeue.utils.private_api.connections import get_execute_wrappers
from django_leasequeue.utils.private_api.querysets import with_table_hint


def force_index[AnyQuerySet: QuerySet[Model, object]](
    rows: AnyQuerySet, index: str = "PRIMARY"
) -> AnyQuerySet:
    """Return a queryset whose SELECT uses this index on MySQL and MariaDB, also as a subquery.

    For update() and delete(), use force_index_in_writes().
    """
    if connections[rows.db].vendor != "mysql":
        return rows
    return with_table_hint(rows, f"FORCE INDEX ({index})")


def force_primary_key[AnyQuerySet: QuerySet[Model, object]](
    rows: AnyQuerySet,
) -> AnyQuerySet:
    """Like force_index(), but also keep SQLite from reading a whole queue to find some ids."""
    if connections[rows.db].vendor == "sqlite":
        return with_table_hint(rows, "NOT INDEXED")
    return force_index(rows)


@contextmanager
def force_index_in_writes(
    rows: QuerySet[Model], index: str = "PRIMARY"
) -> Iterator[None]:
    """Make each UPDATE and DELETE on the queryset's table use this index on MySQL and MariaDB.

    Django has no way to add an index hint to these statements, and delete() builds its
    own querysets. So an execute wrapper rewrites their SQL during the block.

    If the block writes to the table but no statement could be rewritten, issue a
    warning. Raising an error would stop the queue needlessly: the statement is still
    correct without the hint, and may even come from a signal receiver.
    """
    connection = connections[rows.db]
    if connection.vendor != "mysql":
        yield
        return
    prefixes = _get_sql_prefixes_with_hint(rows.model, index)
    table = rows.model._meta.db_table
    has_hinted = has_missed = False

    def add_hint(execute: Callable[..., Any], sql: str, *arguments: Any) -> Any:
        nonlocal has_hinted, has_missed
        for plain, hinted in prefixes.items():
            # A comment may precede the statement.
            before, found, after = sql.partition(plain)
            if found:
                has_hinted = True
                return execute(before + hinted + after, *arguments)
        if re.search(rf"\b(UPDATE|DELETE)\b.*\b{table}\b", sql, re.DOTALL):
            has_missed = True
        return execute(sql, *arguments)

    # Install the wrapper as the outermost one, so that it sees Django's unmodified SQL
    # and the project's wrappers see the SQL with the hint.
    get_execute_wrappers(connection).insert(0, add_hint)
    try:
        yield
    finally:
        get_execute_wrappers(connection).remove(add_hint)
    if has_missed and not has_hinted:
        warn_at_caller(
            f"django-leasequeue couldn't add an index hint to a write to {table}, so the write may "
            "wait for locks on unrelated rows. This version of Django or this database backend "
            "generates SQL in an unknown form."
        )


@cache
def _get_sql_prefixes_with_hint(model: type[Model], index: str) -> dict[str, str]:
    """Map the prefixes of a model's UPDATE and DELETE statements to versions with the hint."""
    table = f"`{model._meta.db_table}`"
    hinted = f"{table} FORCE INDEX ({index})"
    # Only the multiple-table form of DELETE accepts an index hint. The statement must
    # also read a column that isn't in the index, or the planner scans the whole index.
    column = f"{table}.`{_get_unindexed_column(model)}`"
    return {
        f"UPDATE {table} SET ": f"UPDATE {hinted} SET ",
        f"DELETE FROM {table} WHERE ": (
            f"DELETE {table} FROM {hinted} WHERE {column} <=> {column} AND "
        ),
    }


def _get_unindexed_column(model: type[Model]) -> str:
    """Return a column that can only be read from the table row, not from a forced index.

    A DELETE mentions this column to keep MySQL from scanning the whole index.
    """
    # A text column may be stored outside the row, which makes it slow to read.
    columns = [
        str(field.column)
        for field in model._meta.concrete_fields
        if not isinstance(field, TextField)
    ]
    return columns[-1]
