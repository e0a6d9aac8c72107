"""Read counts, ids and names from an index, at a cost that does not grow with the table.

The admin, `jobs stats` and the checks ask so. Reads that go through a partial index take its name
and conditions on the columns that lead it.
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
from django_leasequeue.db.timestamps import read_time, stored_time
from django_leasequeue.private_api.querysets import compile_select, with_table_hint
from django_leasequeue.states import Status

# Parts of one statement: SQLite takes no more than 500.
PARTS = 200


def bounded_counts(
    rows: QuerySet[Model], index: str, wheres: Sequence[dict[str, Any]], limit: int
) -> list[int]:
    """Return for each of `wheres`, conditions as for filter(), how many rows there are.

    No more than `limit` are counted of each, in the order of `index`: a partial index of the
    model that the conditions' columns lead, and whose own condition is added to them. One
    statement for every 200.
    """
    counted = dict(_read_ranges(rows, index, wheres, limit, "COUNT(*)"))
    return [counted[number] for number in range(len(wheres))]


def first_keys(
    rows: QuerySet[Model],
    index: str,
    wheres: Sequence[dict[str, Any]],
    limit: int,
    order: Sequence[str] = (),
) -> list[list[int]]:
    """Return the keys of up to `limit` rows for each of `wheres`, conditions as for filter().

    Through `index`: a partial index of the model that the conditions' columns lead, and whose
    own condition is added to them. The first by `order`, columns that come next in it.
    Without, by any. One statement for every 200 of `wheres`.
    """
    found: list[list[int]] = [[] for _ in wheres]
    for number, key in _read_ranges(rows, index, wheres, limit, "part.*", order):
        found[number].append(key)
    return found


def earliest_times(
    rows: QuerySet[Model],
    index: str,
    wheres: Sequence[dict[str, Any]],
    limit: int,
    order: Sequence[str],
    instant: Expression,
) -> list[datetime | None]:
    """Return for each of `wheres` the earliest `instant` of the rows that first_keys() finds."""
    rows = rows.annotate(instant=instant)
    found = dict(
        _read_ranges(rows, index, wheres, limit, "MIN(instant)", order, "instant")
    )
    return [
        None if value is None else read_time(value, connections[rows.db])
        for _, value in sorted(found.items())
    ]


def first_match(rows: QuerySet[Model], outer: str, *order: str) -> Subquery:
    """Return a subquery for the primary key of the first row that matches the outer column `outer`.

    `order`: the columns of an index, as for order_by(). The first one is compared with `outer`.

    The planner doesn't know the outer value. For a column with few distinct values, the planner
    expects a match within a few rows and scans the table, once for each outer row. Ordering by the
    index's columns makes any other plan require a sort.
    """
    column, value = order[0].removeprefix("-"), OuterRef(outer)
    # Use a range, since PostgreSQL and SQLite ignore the ordering by a column that is compared
    # with "=". MySQL and MariaDB would plan the range again for each outer row.
    lookups = ["exact"] if connections[rows.db].vendor == "mysql" else ["gte", "lte"]
    matches = rows.filter(**{f"{column}__{lookup}": value for lookup in lookups})
    return Subquery(matches.order_by(*order).values("pk")[:1])


def _read_ranges(
    rows: QuerySet[Model],
    index: str,
    wheres: Sequence[dict[str, Any]],
    limit: int,
    selected: str,
    order: Sequence[str] = (),
    column: str = "pk",
) -> Iterator[tuple[int, Any]]:
    """Yield the place in `wheres` of each range, and what is `selected` of its `column`."""
    connection = connections[rows.db]
    quote = connection.ops.quote_name
    [found] = [one for one in rows.model._meta.indexes if one.name == index]
    if connection.vendor == "mysql":
        # MySQL has limited jobs in the claim index.
        on_mysql = "leasequeue_claim" if index == "leasequeue_limited" else index
        rows = force_index(rows, on_mysql)
    elif connection.vendor == "sqlite":
        rows = with_table_hint(rows, f"INDEXED BY {index}")
    else:
        # The full order makes the index the only cheap way; MariaDB would sort.
        order = order or found.fields
    # Written into the SQL: SQLite uses a partial index only where its condition is no parameter.
    literal = [
        _literal_condition(name, value, quote) for name, value in found.where.items()
    ]
    for start in range(0, len(wheres), PARTS):
        parts: list[str] = []
        params: list[Any] = []
        for number, where in enumerate(wheres[start : start + PARTS], start):
            one = rows.filter(**where).extra(where=literal).order_by(*order)
            one = one.values_list(column)[:limit]
            sql, values = compile_select(one)
            parts.append(f"SELECT {number}, {selected} FROM ({sql}) part")
            params.extend(values)
        with connection.cursor() as cursor:
            cursor.execute(" UNION ALL ".join(parts), params)
            yield from cursor.fetchall()


def _literal_condition(name: str, value: object, quote: Callable[[str], str]) -> str:
    name, _, lookup = name.partition("__")
    column = quote(name)  # "group" is a word of SQL, too
    if lookup == "isnull":
        return f"{column} IS {'' if value else 'NOT '}NULL"
    return f"{column} = {value!r}"


# --- The different values of indexed columns: queues, tasks

# Each step asks the index for the next larger value: the cost is that of the values, not of
# their rows ("loose index scan").
_DISTINCT_STEPWISE = """
WITH RECURSIVE found(value, number) AS (
    SELECT MIN({column}), 1 FROM {table}
    UNION ALL
    SELECT (SELECT MIN({column}) FROM {table} WHERE {column} > f.value), f.number + 1
    FROM found f WHERE f.value IS NOT NULL AND f.number < %s
)
SELECT value FROM found WHERE value IS NOT NULL
"""
# MySQL and MariaDB do the same by themselves for a column that an index begins with, but
# scan for a correlated MIN.
_DISTINCT_GROUPED = (
    "SELECT {column} FROM {table} GROUP BY {column} ORDER BY {column} LIMIT %s"
)


def distinct(table: str, column: str, limit: int, using: str) -> list[str]:
    """Return up to `limit` values of a column, smallest first.

    Quick for any number of rows if the column is not null and the first of an index.
    """
    connection = connections[using]
    statement = (
        _DISTINCT_GROUPED if connection.vendor == "mysql" else _DISTINCT_STEPWISE
    )
    quote = connection.ops.quote_name
    with connection.cursor() as cursor:
        cursor.execute(
            statement.format(table=quote(table), column=quote(column)), [limit]
        )
        return [value for (value,) in cursor.fetchall()]


# Each step asks the index for the next larger pair ("loose index scan"), see `lanes`.
_BY_HEADS = """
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
_ORDER = "ORDER BY queue, task, finished_at, id LIMIT 1"
# SQLite seeks by one bound at a time.
_STEPWISE = """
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
# A range of the status, since MariaDB takes what equals a constant out of the grouping.
_GROUPED = """
SELECT queue, task FROM {table} FORCE INDEX (leasequeue_finished)
WHERE status >= '{status}' AND status <= '{status}'
GROUP BY status, queue, task ORDER BY NULL LIMIT {limit}
"""


def finished_kinds(
    table: str, status: Status, limit: int, using: str
) -> list[tuple[str, str]]:
    """Return up to `limit` pairs of queue and task of which there are jobs of this status."""
    connection = connections[using]
    words: dict[str, str] = {
        "table": connection.ops.quote_name(table),
        "status": Status(status).value,
        "finished": f"status = '{Status(status).value}' AND finished_at IS NOT NULL",
        "order": _ORDER,
        "limit": str(int(limit)),
    }
    if connection.vendor == "mysql":
        sql = _GROUPED.format(**words)
    elif connection.vendor == "sqlite":
        words["table"] += " INDEXED BY leasequeue_finished"
        sql = _STEPWISE.format(**words)
    else:
        sql = _BY_HEADS.format(**words)
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return [(queue, task) for queue, task in cursor.fetchall()]


# --- Reads of a whole table by its key

# Times that a range of keys is narrowed down, each by one statement.
_ROUNDS = 4


def key_ranges(
    rows: QuerySet[Model], column: str, instants: Sequence[datetime]
) -> list[tuple[int, int]]:
    """Return (low, high) for each instant: rows before it have keys below `high`, all others
    keys from `low` on.

    For a column that rises with the key, and so needs no index: the table is asked at some
    points, then at some between two of these. Five statements, whatever it holds. Between
    `low` and `high` there is mostly no key, never many.
    """
    connection = connections[rows.db]
    quote, meta = connection.ops.quote_name, rows.model._meta
    key, table = quote(get_column(rows.model, "pk")), quote(meta.db_table)
    stamp = quote(get_column(rows.model, column))
    ends = f"(SELECT MIN({key}) FROM {table}), (SELECT MAX({key}) FROM {table})"
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {ends}")
        first, last = cursor.fetchone()
        if first is None:
            return [(0, 0) for _ in instants]
        found = [(first, last + 1) for _ in instants]
        wanted = int((last + 1 - first) ** (1 / _ROUNDS)) + 2
        count = min(wanted, PARTS // len(instants))
        for _ in range(_ROUNDS):
            parts: list[str] = []
            params: list[datetime | str] = []
            for number, (low, high) in enumerate(found):
                at = stored_time(instants[number], connection)
                for point in {low + (high - low) * n // count for n in range(count)}:
                    parts.append(
                        f"SELECT * FROM (SELECT {number} AS part, {point} AS point, "
                        f"{key} AS pk, {stamp} < %s AS is_before "
                        f"FROM {table} WHERE {key} >= {point} "
                        f"ORDER BY {key} LIMIT 1) part{len(parts)}"
                    )
                    params.append(at)
            cursor.execute(" UNION ALL ".join(parts), params)
            for number, point, pk, is_before in sorted(cursor.fetchall()):
                low, high = found[number]
                if is_before:
                    low = max(low, pk + 1)
                else:
                    high = min(high, point)
                found[number] = (low, max(low, high))
    return found


# Ways of reading that `indexes_only` turns off. Bitmaps, too: by them PostgreSQL would read a
# whole queue for the few of its jobs next to an id.
_KINDS = ("enable_seqscan", "enable_bitmapscan")


@contextlib.contextmanager
def indexes_only(using: str) -> Iterator[None]:
    """Let no statement of the block read a table from end to end if an index will do.

    For PostgreSQL, whose planner takes a whole table for cheaper than some thousand of its
    rows, and has no hints. In a transaction, since a pooler may give the session to other clients
    after it. On other databases it does nothing: see `force_index`.
    """
    connection = connections[using]
    if connection.vendor != "postgresql":
        yield
        return
    is_within = connection.in_atomic_block
    # If the block raises in a transaction that the caller has open, the settings stay changed to
    # the end of that, which follows.
    block = contextlib.nullcontext() if is_within else transaction.atomic(using)
    with block, connection.cursor() as cursor:
        asked = ", ".join(f"current_setting('{kind}') AS {kind}" for kind in _KINDS)
        changed = ", ".join(f"set_config('{kind}', 'off', true)" for kind in _KINDS)
        cursor.execute(
            f"SELECT {', '.join(_KINDS)}, {changed} FROM (SELECT {asked} OFFSET 0) now"
        )
        before = cursor.fetchone()[: len(_KINDS)]
        yield
        if is_within:
            put_back = ", ".join(f"set_config('{kind}', %s, true)" for kind in _KINDS)
            cursor.execute(f"SELECT {put_back}", before)


def keys_by_trigrams(rows: QuerySet[Model], word: str, most: int) -> list[int] | None:
    """Return the keys of rows that are filtered by `word`, through the project's search index.

    None if there is no such index (see docs/admin.md), if the word has no trigram, or if
    there are more than `most` rows.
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
        with indexes_only(rows.db):
            # A bitmap is the only way to read a GIN index.
            cursor.execute("SELECT set_config('enable_bitmapscan', 'on', true)")
            keys = list(rows.order_by().values_list("pk", flat=True)[: most + 1])
    return keys if len(keys) <= most else None
