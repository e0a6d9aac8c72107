"""Find ended leases and due expiry checks on PostgreSQL without reading dead index entries.

stamps.py explains the problem. A DeadlineTracker remembers the earliest time in each of
the two indexes. The next query reads on from there, and adds the rows that were stamped
in between.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, NamedTuple

from django.db.models import Expression, QuerySet

from django_leasequeue.db.snapshots.stamps import (
    EXPIRY_TABLE,
    HAS_LEASE_SQL,
    ChangeTracker,
    changed_rows_sql,
    time_from_text,
)
from django_leasequeue.db.vendors.base import BaseJobStatements
from django_leasequeue.db.vendors.statements import get_job_statements

if TYPE_CHECKING:
    from django_leasequeue.models import Job


class _Deadlines(NamedTuple):
    """The rows of one table that become due at the time in `column`."""

    table: str
    column: str
    # The conditions of the index on `column`, and of the index on the stamp.
    index_condition: str
    stamp_condition: str
    # A further condition, which no index must be used for.
    filter: str = "TRUE"


class DeadlineTracker:
    """Remembers the earliest end of a lease and the earliest expiry check."""

    def __init__(self) -> None:
        self._changes = ChangeTracker()
        # The earliest times as text, which can be "infinity".
        self._starts: dict[str, str] = {}

    def find_overdue(
        self, rows: QuerySet[Job], only: Collection[str], exclude: Collection[str]
    ) -> tuple[Expression | None, Expression | None]:
        """Return the earliest end of a lease and the earliest expiry check, if they have passed.

        `only` and `exclude` select the queues whose leases count. If `only` is empty,
        all queues are selected.
        """
        statements = get_job_statements(rows)
        is_selected = "queue = ANY(%(only)s::text[])" if only else "TRUE"
        sources = [
            _Deadlines(
                statements.table,
                "processing_until",
                "status = 'running'",
                HAS_LEASE_SQL,
                f"({is_selected} AND queue <> ALL(%(exclude)s::text[])) IS TRUE",
            ),
            _Deadlines(EXPIRY_TABLE, "check_at", "TRUE", "TRUE"),
        ]
        values = {"only": list(only), "exclude": list(exclude), **self._starts}
        [row] = self._changes.fetch_changes(
            statements, _overdue_sql(statements, sources, bounded=True), values
        ) or self._changes.fetch_all(
            statements, _overdue_sql(statements, sources, bounded=False), values
        )
        lease_end, has_lease_ended, check_at, is_check_due = row
        self._starts = {"processing_until": lease_end, "check_at": check_at}
        return (
            time_from_text(lease_end) if has_lease_ended else None,
            time_from_text(check_at) if is_check_due else None,
        )


def _overdue_sql(
    statements: BaseJobStatements, sources: list[_Deadlines], *, bounded: bool
) -> str:
    """Return SQL that selects each earliest time as text, and whether it has passed."""
    columns = ", ".join(
        f"COALESCE({column}, 'infinity')::text, {column} <= {statements.now_sql}"
        for _, column, *_ in sources
    )
    times = ", ".join(
        f"{_earliest_time_sql(source, bounded)} AS {source.column}"
        for source in sources
    )
    tables = [source.table for source in sources]
    return f"""
        SELECT {ChangeTracker.checkpoint_sql(statements, *tables)}, {columns}
        FROM (SELECT {times} OFFSET 0) earliest
    """


def _earliest_time_sql(source: _Deadlines, bounded: bool) -> str:
    table, column = source.table, source.column
    start = f"(SELECT %({column})s::timestamptz)" if bounded else "'-infinity'"
    first = f"""(
        SELECT {column} FROM {table}
        WHERE {source.index_condition} AND {source.filter} AND {column} >= {start}
        ORDER BY {column} LIMIT 1
    )"""
    if not bounded:
        return first
    changes = changed_rows_sql(
        column, table, f"{source.stamp_condition} AND {source.filter}"
    )
    return f"LEAST({first}, (SELECT MIN({column}) FROM ({changes}) changes))"
