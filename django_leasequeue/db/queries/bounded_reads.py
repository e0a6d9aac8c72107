"""Read counts, ids and names from an index, at a cost that does not grow with the table.

The admin, `jobs stats` and the health checks use these functions. Those that read
through a partial index take the name of the index, and filters on its leading columns.
"""

import contextlib
import re
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from typing import Any

from django.db import connections, transaction
from django.db.models import Expression, Model, OuterRef, QuerySet, Subquery

from django_leasequeue.db.index_hints import force_index
from django_leasequeue.db.meta import get_column
from django_leasequeue.db.timestamps import adapt_datetime, parse_db_datetime
from django_leasequeue.states import Blocked, Status
from django_leasequeue.utils.private_api.querysets import (
    compile_select,
    with_table_hint,
)

# Maximum number of SELECTs in one UNION. SQLite allows 500.
MAX_UNION_SELECTS = 200


def get_pending_index_ranges(queues: Sequence[str]) -> dict[str, list[dict[str, Any]]]:
    """Return the filters that cover the pending jobs, by the name of their index.

    `queues` restricts only "leasequeue_claim". Jobs that wait for a group or for other
    jobs are in none of these ranges, and have a GroupWait row instead.
    """
    return {
        "leasequeue_claim": [
            {"suspect": suspect, "queue": queue}
            for suspect in (0, 1)
            for queue in queues
        ],
        "leasequeue_limited": [
            {"blocked": Blocked.NOT_BLOCKED_WITH_LIMITS.value},
            {"blocked": Blocked.AWAITS_TURN_IN_LINE.value},
        ],
        # The redundant condition makes SQLite use an index range scan.
        "leasequeue_awaits_slot": [{"concurrency_key__gt": ""}],
    }


def count_up_to_limit(
    rows: QuerySet[Model], index: str, filters: Sequence[dict[str, Any]], limit: int
) -> list[int]:
    """Count the rows that match each of `filters`, stopping at `limit` for each.

    Each filter is a dict of filter() arguments on the leading columns of `index`, a
    partial index of the model. The index's own condition is added to each filter. One
    query is run for every 200 filters.
    """
    counts = dict(_read_index_ranges(rows, index, filters, limit, "COUNT(*)"))
    return [counts[number] for number in range(len(filters))]


def get_first_pks(
    rows: QuerySet[Model],
    index: str,
    filters: Sequence[dict[str, Any]],
    limit: int,
    order: Sequence[str] = (),
) -> list[list[int]]:
    """Return the primary keys of up to `limit` rows for each of `filters`.

    Each filter is a dict of filter() arguments on the leading columns of the partial
    index `index`. The rows are taken in the given `order`, which must name the next
    columns of the index. Without `order`, any rows may be returned. One query is run
    for every 200 filters.
    """
    pks: list[list[int]] = [[] for _ in filters]
    for number, key in _read_index_ranges(rows, index, filters, limit, "part.*", order):
        pks[number].append(key)
    return pks


def get_earliest_times(
    rows: QuerySet[Model],
    index: str,
    filters: Sequence[dict[str, Any]],
    limit: int,
    order: Sequence[str],
    instant: Expression,
) -> list[datetime | None]:
    """Return the earliest value of the time expression `instant` for each of `filters`.

    Only the first `limit` matching rows in `order` are read for each filter.
    """
    rows = rows.annotate(instant=instant)
    times = dict(
        _read_index_ranges(
            rows, index, filters, limit, "MIN(instant)", order, "instant"
        )
    )
    return [
        None if value is None else parse_db_datetime(value, connections[rows.db])
        for _, value in sorted(times.items())
    ]


def first_match_subquery(
    rows: QuerySet[Model], outer: str, *order: str, select: str = "pk"
) -> Subquery:
    """Return a subquery for the column `select` of the first row that matches the outer query.

    A row matches if its column `order[0]` equals the outer query's column `outer`.
    `order` must list the columns of an index, as for order_by().

    Without the ordering, the planner might ignore the index. If a column has few
    distinct values, it expects an early match, and scans the table once for each outer
    row. With the ordering, any plan but the index would need a sort.
    """
    column, value = order[0].removeprefix("-"), OuterRef(outer)
    # On PostgreSQL and SQLite, write "x = v" as "x >= v AND x <= v". With "=", they
    # would ignore the ORDER BY that makes them use the index. MySQL and MariaDB keep
    # "=", because they would plan a range again for each outer row.
    lookups = ["exact"] if connections[rows.db].vendor == "mysql" else ["gte", "lte"]
    matches = rows.filter(**{f"{column}__{lookup}": value for lookup in lookups})
    return Subquery(matches.order_by(*order).values(select)[:1])


def _read_index_ranges(
    rows: QuerySet[Model],
    index: str,
    filters: Sequence[dict[str, Any]],
    limit: int,
    select_sql: str,
    order: Sequence[str] = (),
    column: str = "pk",
) -> Iterator[tuple[int, Any]]:
    """Select from up to `limit` rows for each filter, reading them through `index`.

    `select_sql` is what to select from those rows' `column`, such as "COUNT(*)". Yield
    a (position of the filter in `filters`, value) pair for each result.
    """
    connection = connections[rows.db]
    quote = connection.ops.quote_name
    [model_index] = [ix for ix in rows.model._meta.indexes if ix.name == index]
    if connection.vendor == "mysql":
        # MySQL has no partial indexes. Use the general index leasequeue_claim instead,
        # which also contains all rows of the partial index leasequeue_limited.
        mysql_index = "leasequeue_claim" if index == "leasequeue_limited" else index
        rows = force_index(rows, mysql_index)
    elif connection.vendor == "sqlite":
        rows = with_table_hint(rows, f"INDEXED BY {index}")
    else:
        # Ordering by all of the index's columns makes the index the only cheap plan.
        # This is only done on PostgreSQL, because MariaDB would sort.
        order = order or model_index.fields
    # Inline the index's condition as literals, because SQLite ignores a partial index
    # if the condition is given as parameters.
    index_conditions = [
        _build_literal_condition(name, value, quote)
        for name, value in getattr(model_index, "where", {}).items()
    ]
    for start in range(0, len(filters), MAX_UNION_SELECTS):
        parts: list[str] = []
        params: list[Any] = []
        for number, where in enumerate(
            filters[start : start + MAX_UNION_SELECTS], start
        ):
            queryset = (
                rows.filter(**where).extra(where=index_conditions).order_by(*order)
            )
            queryset = queryset.values_list(column)[:limit]
            sql, values = compile_select(queryset)
            parts.append(f"SELECT {number}, {select_sql} FROM ({sql}) part")
            params.extend(values)
        with connection.cursor() as cursor:
            cursor.execute(" UNION ALL ".join(parts), params)
            yield from cursor.fetchall()


def _build_literal_condition(
    name: str, value: object, quote: Callable[[str], str]
) -> str:
    name, _, lookup = name.partition("__")
    column = quote(name)  # "group" is a reserved word in SQL.
    if lookup == "isnull":
        return f"{column} IS {'' if value else 'NOT '}NULL"
    return f"{column} = {value!r}"


# --- Distinct values of indexed columns, such as queues and tasks

# A loose index scan: each step of the recursion seeks the next larger value in the
# index. The cost depends on the number of distinct values, not on the number of rows.
# For MIN(), PostgreSQL would read all larger values if its statistics expected only a few.
_DISTINCT_RECURSIVE_SQL = """
WITH RECURSIVE found(value, number) AS (
    SELECT (SELECT {column} FROM {table} WHERE {column} >= %s ORDER BY 1 LIMIT 1), 1
    UNION ALL
    SELECT (SELECT {column} FROM {table} WHERE {column} > f.value ORDER BY 1 LIMIT 1),
           f.number + 1
    FROM found f WHERE f.value IS NOT NULL AND f.number < %s
)
SELECT value FROM found WHERE value IS NOT NULL
"""
# MySQL and MariaDB use a loose index scan for a GROUP BY on the first column of an
# index. They would scan all rows for the correlated subquery of the recursive query.
_DISTINCT_GROUP_BY_SQL = """
SELECT {column} FROM {table} WHERE {column} >= %s
GROUP BY {column} ORDER BY {column} LIMIT %s
"""


def get_distinct_values(
    table: str, column: str, limit: int, using: str, start: str = ""
) -> list[str]:
    """Return up to `limit` distinct values of a text column in ascending order, from `start` on.

    This is fast for any number of rows if the column leads an index.
    """
    connection = connections[using]
    statement = (
        _DISTINCT_GROUP_BY_SQL
        if connection.vendor == "mysql"
        else _DISTINCT_RECURSIVE_SQL
    )
    quote = connection.ops.quote_name
    with connection.cursor() as cursor:
        cursor.execute(
            statement.format(table=quote(table), column=quote(column)), [start, limit]
        )
        return [value for (value,) in cursor.fetchall()]


# A loose index scan: each step of the recursion seeks the next (queue, task) pair in the index.
_QUEUE_TASK_PAIRS_POSTGRESQL = """
WITH RECURSIVE kinds(queue, task) AS (
    (SELECT queue, task FROM {table} WHERE {finished} {order})
    UNION ALL
    SELECT head.* FROM kinds CROSS JOIN LATERAL (
        SELECT queue, task FROM {table}
        WHERE {finished} AND (queue, task) > (kinds.queue, kinds.task) {order}
    ) head
)
SELECT queue, task FROM kinds LIMIT {limit}
"""
_FIRST_IN_INDEX_ORDER_SQL = "ORDER BY queue, task, finished_at, id LIMIT 1"
# SQLite can only seek on one column at a time, so it finds the queues first and then their tasks.
_QUEUE_TASK_PAIRS_SQLITE = """
WITH RECURSIVE queues(queue) AS (
    SELECT MIN(queue) FROM {table} WHERE {finished}
    UNION ALL
    SELECT (SELECT MIN(queue) FROM {table} WHERE {finished} AND queue > q.queue)
    FROM queues q WHERE q.queue IS NOT NULL
), kinds(queue, task) AS (
    SELECT q.queue, (SELECT MIN(task) FROM {table} WHERE {finished} AND queue = q.queue)
    FROM queues q WHERE q.queue IS NOT NULL
    UNION ALL
    SELECT k.queue, (SELECT MIN(task) FROM {table}
                     WHERE {finished} AND queue = k.queue AND task > k.task)
    FROM kinds k WHERE k.task IS NOT NULL
)
SELECT queue, task FROM kinds WHERE task IS NOT NULL LIMIT {limit}
"""
# The status is compared as a range, because MariaDB drops a column that equals a
# constant from the GROUP BY, which then no longer matches the index.
_QUEUE_TASK_PAIRS_MYSQL = """
SELECT queue, task FROM {table} FORCE INDEX (leasequeue_finished)
WHERE status >= '{status}' AND status <= '{status}'
GROUP BY status, queue, task ORDER BY NULL LIMIT {limit}
"""


def get_finished_queue_task_pairs(
    table: str, status: Status, limit: int, using: str
) -> list[tuple[str, str]]:
    """Return up to `limit` distinct (queue, task) pairs of finished jobs with this status."""
    connection = connections[using]
    format_args: dict[str, str] = {
        "table": connection.ops.quote_name(table),
        "status": Status(status).value,
        "finished": f"status = '{Status(status).value}' AND finished_at IS NOT NULL",
        "order": _FIRST_IN_INDEX_ORDER_SQL,
        "limit": str(int(limit)),
    }
    if connection.vendor == "mysql":
        sql = _QUEUE_TASK_PAIRS_MYSQL.format(**format_args)
    elif connection.vendor == "sqlite":
        format_args["table"] += " INDEXED BY leasequeue_finished"
        sql = _QUEUE_TASK_PAIRS_SQLITE.format(**format_args)
    else:
        sql = _QUEUE_TASK_PAIRS_POSTGRESQL.format(**format_args)
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return [(queue, task) for queue, task in cursor.fetchall()]


# --- Searching a table by primary key

# Number of queries with which find_pk_ranges_for_times() narrows down a range of primary keys.
_PK_SEARCH_ROUNDS = 4


def find_pk_ranges_for_times(
    rows: QuerySet[Model], column: str, instants: Sequence[datetime]
) -> list[tuple[int, int]]:
    """Find the primary keys at which a time column passes each of `instants`.

    This lets a query filter by time without an index on `column`, provided that the
    column increases with the primary key. Return a (low, high) pair of keys for each
    instant:

    - Rows from before the instant have keys below `high`.
    - All other rows have keys of `low` or above.

    Usually there is no key between `low` and `high`, and never many. The table is
    sampled at evenly spaced keys, then again between two of those keys, and so on. This
    takes five queries for a table of any size.
    """
    connection = connections[rows.db]
    quote, meta = connection.ops.quote_name, rows.model._meta
    key, table = quote(get_column(rows.model, "pk")), quote(meta.db_table)
    time_column = quote(get_column(rows.model, column))
    min_max_sql = f"(SELECT MIN({key}) FROM {table}), (SELECT MAX({key}) FROM {table})"
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {min_max_sql}")
        first, last = cursor.fetchone()
        if first is None:
            return [(0, 0) for _ in instants]
        boundaries = [(first, last + 1) for _ in instants]
        samples_needed = int((last + 1 - first) ** (1 / _PK_SEARCH_ROUNDS)) + 2
        count = min(samples_needed, MAX_UNION_SELECTS // len(instants))
        for _ in range(_PK_SEARCH_ROUNDS):
            parts: list[str] = []
            params: list[datetime | str] = []
            for number, (low, high) in enumerate(boundaries):
                stored_instant = adapt_datetime(instants[number], connection)
                for point in {low + (high - low) * n // count for n in range(count)}:
                    parts.append(
                        f"SELECT * FROM (SELECT {number} AS part, {point} AS point, "
                        f"{key} AS pk, {time_column} < %s AS is_before "
                        f"FROM {table} WHERE {key} >= {point} "
                        f"ORDER BY {key} LIMIT 1) part{len(parts)}"
                    )
                    params.append(stored_instant)
            cursor.execute(" UNION ALL ".join(parts), params)
            for number, point, pk, is_before in sorted(cursor.fetchall()):
                low, high = boundaries[number]
                if is_before:
                    low = max(low, pk + 1)
                else:
                    high = min(high, point)
                boundaries[number] = (low, max(low, high))
    return boundaries


# The PostgreSQL planner settings that force_index_scans() turns off. Bitmap scans are
# included, because the planner would use one to read a whole queue just to find a few
# jobs. JIT is included, because a small table without a usable index then seems so costly
# that PostgreSQL spends up to a second compiling the query.
_DISABLED_PLANNER_SETTINGS = ("enable_seqscan", "enable_bitmapscan", "jit")


@contextlib.contextmanager
def force_index_scans(using: str) -> Iterator[None]:
    """Keep PostgreSQL from scanning a whole table in this block if an index can be used.

    PostgreSQL has no index hints, and its planner considers a sequential scan cheaper
    than fetching a few thousand rows. The settings are local to a transaction, because
    a connection pooler may give the session to another client afterwards. On other
    databases this does nothing; see force_index().
    """
    connection = connections[using]
    if connection.vendor != "postgresql":
        yield
        return
    in_atomic_block = connection.in_atomic_block
    # If the block raises inside the caller's transaction, the planner settings are not
    # restored. That is harmless, because the error ends the transaction, and the
    # settings end with it.
    block = contextlib.nullcontext() if in_atomic_block else transaction.atomic(using)
    with block, connection.cursor() as cursor:
        read_sql = ", ".join(
            f"current_setting('{setting}') AS {setting}"
            for setting in _DISABLED_PLANNER_SETTINGS
        )
        disable_sql = ", ".join(
            f"set_config('{setting}', 'off', true)"
            for setting in _DISABLED_PLANNER_SETTINGS
        )
        cursor.execute(
            f"SELECT {', '.join(_DISABLED_PLANNER_SETTINGS)}, {disable_sql} "
            f"FROM (SELECT {read_sql} OFFSET 0) now"
        )
        previous_values = cursor.fetchone()[: len(_DISABLED_PLANNER_SETTINGS)]
        yield
        if in_atomic_block:
            restore_sql = ", ".join(
                f"set_config('{setting}', %s, true)"
                for setting in _DISABLED_PLANNER_SETTINGS
            )
            cursor.execute(f"SELECT {restore_sql}", previous_values)


def search_trigram_index(
    rows: QuerySet[Model], word: str, limit: int
) -> list[int] | None:
    """Return the primary keys of `rows` by using the optional trigram index.

    `rows` must already be filtered by the search term `word`. Return None if the
    project has not created the index (see docs/reference/admin.md), if the term contains no
    trigram, or if more than `limit` rows match.
    """
    connection = connections[rows.db]
    if connection.vendor != "postgresql" or not re.search("[A-Za-z0-9]{3}", word):
        return None
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT 1 FROM pg_index WHERE indexrelid = to_regclass('leasequeue_search')"
            " AND indisvalid"
        )
        if cursor.fetchone() is None:
            return None
        with force_index_scans(rows.db):
            # A GIN index can only be read by a bitmap scan.
            cursor.execute("SELECT set_config('enable_bitmapscan', 'on', true)")
            keys = list(rows.order_by().values_list("pk", flat=True)[: limit + 1])
    return keys if len(keys) <= limit else None
