"""Choose the class that builds the raw SQL for a queryset's database."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.db import connections
from django.db.models import Model, QuerySet

from django_leasequeue.db.transactions import is_read_committed
from django_leasequeue.db.vendors.base import BaseJobStatements
from django_leasequeue.db.vendors.mysql import MySQLStatements
from django_leasequeue.db.vendors.postgresql import PostgreSQLStatements
from django_leasequeue.db.vendors.sqlite import SQLiteStatements
from django_leasequeue.utils.private_api.querysets import compile_select

if TYPE_CHECKING:
    from django_leasequeue.models import Job

_STATEMENTS_BY_VENDOR: dict[str, type[BaseJobStatements]] = {
    "postgresql": PostgreSQLStatements,
    "mysql": MySQLStatements,
    "sqlite": SQLiteStatements,
}


def get_job_statements(rows: QuerySet[Job]) -> BaseJobStatements:
    """Return the object that builds and executes raw SQL for the queryset's database and table."""
    connection = connections[rows.db]
    return _STATEMENTS_BY_VENDOR[connection.vendor](
        connection, rows.model._meta.db_table
    )


def can_write_without_transaction(rows: QuerySet[Job]) -> bool:
    """Return whether a single UPDATE may run in autocommit mode and still see the latest rows."""
    connection = connections[rows.db]
    return connection.vendor == "sqlite" or is_read_committed(connection)


def bulk_exists(*querysets: QuerySet[Model]) -> list[bool]:
    """Return a list with exists() of each queryset, using a single query.

    Each subquery selects its queryset's first row, so the ordering decides which index
    is used.
    """
    using = querysets[0].db
    subqueries = [compile_select(queryset.values("pk")[:1]) for queryset in querysets]
    columns = ", ".join(f"({sql})" for sql, _ in subqueries)
    values = [value for _, params in subqueries for value in params]
    with connections[using].cursor() as cursor:
        cursor.execute(f"SELECT {columns}", values)
        return [pk is not None for pk in cursor.fetchone()]
