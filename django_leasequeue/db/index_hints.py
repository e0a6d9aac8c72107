"""Index hints for MySQL and MariaDB.

Their planner prefers to scan a small table, or one whose statistics are outdated. InnoDB locks
every row that a locking statement reads, so that statement would wait for unrelated rows.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

from django.db import connections
from django.db.models import Model, QuerySet, TextField

from django_leasequeue.private_api.connections import get_execute_wrappers
from django_leasequeue.private_api.querysets import AnyQuerySet, with_table_hint


def force_index(rows: AnyQuerySet, index: str = "PRIMARY") -> AnyQuerySet:
    """Return a queryset whose SELECT uses this index on MySQL and MariaDB, also as a subquery.

    For update() and delete(), use force_index_in_writes().
    """
    if connections[rows.db].vendor != "mysql":
        return rows
    return with_table_hint(rows, f"FORCE INDEX ({index})")


@contextmanager
def force_index_in_writes(
    rows: QuerySet[Model], index: str = "PRIMARY"
) -> Iterator[None]:
    """Make each UPDATE and DELETE of the rows' table use this index on MySQL and MariaDB.

    Django builds these statements without a FROM clause that could hold a hint, and delete() builds
    its own querysets. So an execute wrapper exchanges the start of the statement.
    """
    connection = connections[rows.db]
    if connection.vendor != "mysql":
        yield
        return
    prefixes = _get_hinted_prefixes(rows.model, index)

    def add_hint(execute: Callable[..., Any], sql: str, *arguments: Any) -> Any:
        for plain, hinted in prefixes.items():
            if sql.startswith(plain):
                return execute(hinted + sql.removeprefix(plain), *arguments)
        return execute(sql, *arguments)

    # The outermost wrapper sees Django's own SQL, and the project's wrappers see the result.
    get_execute_wrappers(connection).insert(0, add_hint)
    try:
        yield
    finally:
        get_execute_wrappers(connection).remove(add_hint)


@cache
def _get_hinted_prefixes(model: type[Model], index: str) -> dict[str, str]:
    """Map the start of Django's UPDATE and DELETE of a model to the same with an index hint."""
    table = f"`{model._meta.db_table}`"
    hinted = f"{table} FORCE INDEX ({index})"
    # Only the multiple-table form of DELETE accepts a hint. It also has to read a column that the
    # index lacks, or the planner scans the whole index.
    column = f"{table}.`{_get_unindexed_column(model)}`"
    return {
        f"UPDATE {table} SET ": f"UPDATE {hinted} SET ",
        f"DELETE FROM {table} WHERE ": (
            f"DELETE {table} FROM {hinted} WHERE {column} <=> {column} AND "
        ),
    }


def _get_unindexed_column(model: type[Model]) -> str:
    """Return a column that is in none of the indexes through which the model's rows are deleted."""
    # A text column may be stored outside the row, which makes it slow to read.
    columns = [
        str(field.column)
        for field in model._meta.concrete_fields
        if not isinstance(field, TextField)
    ]
    return columns[-1]
