"""The index of the pending jobs that have a share, and the statements that use it.

MySQL and MariaDB have no partial indexes, so another index would slow down every job.
But their index on the claim token already has an entry for each pending job, under a NULL
token. So there, a migration appends the columns to that index.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, NamedTuple

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import BigIntegerField, QuerySet
from django.db.models.expressions import RawSQL

from django_leasequeue.clock import UNIX_EPOCH
from django_leasequeue.db.claim_order import LANE_ORDER_SQL
from django_leasequeue.db.timestamps import adapt_datetime
from django_leasequeue.db.vendors.base import DUE_AT_SQL, LIMIT_KEY_TABLE
from django_leasequeue.db.vendors.statements import get_job_statements
from django_leasequeue.states import NO_DEPENDENCY_STATES, Blocked, to_sql_list

if TYPE_CHECKING:
    from django_leasequeue.models import Job

_RANGE_SQL = "share, blocked, queue, priority"
# Jobs that were due before this time get no turn, since no earlier time may be storable.
EARLIEST_DUE_TIME = UNIX_EPOCH.replace(year=1971)
_MICROS_SQL = {
    "postgresql": "(DATE_PART('epoch', {0}) * 1000000)::int8",
    "mysql": "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', {0})",
    "sqlite": "(STRFTIME('%%s', SUBSTR({0}, 1, 19)) * 1000000 + SUBSTR({0}, 21, 6))",
}


class ShareRange(NamedTuple):
    """The pending jobs that have these values, and are therefore adjacent in the index."""

    share: str
    blocked: int
    queue: str
    priority: int


class RangeRequest(NamedTuple):
    """A request for the next `limit` jobs of a range, after the given `run_at` and id."""

    range: ShareRange
    run_at: datetime
    id: int
    limit: int


class SharedJobRow(NamedTuple):
    """A due job with a share. Times are microseconds since the Unix epoch."""

    run_at: int
    id: int
    due_at: int
    share: str
    blocked: int
    weight: int | None
    concurrency_key: str | None
    concurrency_limit: int | None
    # The JSON text of the column.
    limits: str | None

    @property
    def has_turn(self) -> bool:
        """Whether `run_at` is a turn."""
        return self.run_at != self.due_at

    @property
    def due_order(self) -> tuple[int, int]:
        """The sort key for the order in which jobs would start without turns."""
        return self.due_at, self.id


class ShareStatements:
    """Builds and executes the SQL for the shares of the jobs in `rows`. No read takes a lock."""

    def __init__(self, rows: QuerySet[Job]) -> None:
        self._statements = get_job_statements(rows)
        self._vendor = self._statements.connection.vendor
        self._micros_sql = _MICROS_SQL[self._vendor].format
        self._columns_sql = f"""
            {self._micros_sql("run_at")} AS turn, id, {self._micros_sql(DUE_AT_SQL)} AS due,
            share, blocked, share_weight, concurrency_key, concurrency_limit, limits"""

    def read_due_ranges(self) -> list[tuple[ShareRange, int, bool]]:
        """Return each range that has due jobs, and the microseconds since its first `run_at`.

        The third value is whether any key may be paused or overridden. This reads one index
        entry per range, including the ranges without due jobs.
        """
        now = self._statements.now_sql
        # An invalid time counts as long ago.
        age = f"{self._micros_sql(now)} - COALESCE(CASE WHEN run_at > %(earliest)s "
        age += f"THEN {self._micros_sql('run_at')} END, 0)"
        sql = f"""
            {self._range_heads_sql()}
            SELECT {_RANGE_SQL}, {age}, EXISTS (SELECT 1 FROM {LIMIT_KEY_TABLE}) FROM heads
            WHERE run_at <= {now} AND blocked IN ({to_sql_list(NO_DEPENDENCY_STATES)})
        """
        rows = self._statements.fetch(sql, {"earliest": self._adapt(EARLIEST_DUE_TIME)})
        return [(ShareRange._make(row[:-2]), row[-2], bool(row[-1])) for row in rows]

    def _range_heads_sql(self) -> str:
        """Return a WITH clause that defines `heads`, the first `run_at` of each range."""
        if self._vendor == "mysql":
            # See MySQLStatements.lanes_sql() for why the status is compared as a range.
            return f"""WITH heads AS (
                SELECT {_RANGE_SQL}, MIN(run_at) AS run_at FROM {self._hint("leasequeue_token")}
                WHERE status >= 'pending' AND status <= 'pending'
                    AND processing_token IS NULL AND share > ''
                GROUP BY status, processing_token, {_RANGE_SQL})"""
        columns, table = f"{_RANGE_SQL}, run_at", self._statements.table
        jobs = f"FROM {self._shared_jobs_sql}"
        first = f"ORDER BY {_RANGE_SQL}, {LANE_ORDER_SQL} LIMIT 1"
        if self._vendor == "postgresql":
            next_head = f"""
                SELECT head.* FROM heads h CROSS JOIN LATERAL (
                    SELECT {columns} {jobs}
                    AND ({_RANGE_SQL}) > (h.share, h.blocked, h.queue, h.priority) {first}) head
            """
        else:
            # SQLite seeks by all four columns only if the values have no affinity, which
            # the unary plus removes. With ">" it would scan the current range.
            next_head = f"""
                SELECT j.share, j.blocked, j.queue, j.priority, j.run_at
                FROM heads h JOIN {table} j ON j.id = (
                    SELECT id {jobs}
                    AND ({_RANGE_SQL}) >= (+h.share, +h.blocked, +h.queue, h.priority + 1) {first})
            """
        return f"""WITH RECURSIVE heads({columns}) AS (
            SELECT * FROM (SELECT {columns} {jobs} {first}) head UNION ALL {next_head})"""

    def read_jobs(self, requests: Sequence[RangeRequest]) -> list[SharedJobRow]:
        """Return the requested due jobs in any order, apart from those that must run alone."""
        names = (*ShareRange._fields, "run_at", "id", "size")
        values = [
            (*request.range, self._adapt(request.run_at), request.id, request.limit)
            for request in requests
        ]
        # MySQL 8.4 and MariaDB 10.11 sort the range if ORDER BY lists its constant columns.
        select = f"""
            SELECT {self._columns_sql} FROM {self._shared_jobs_sql}
                AND share = {{share}} AND blocked = {{blocked}} AND queue = {{queue}}
                AND priority = {{priority}} AND {self._after_job_sql}
                AND run_at <= {self._statements.now_sql} AND suspect = 0
            ORDER BY {LANE_ORDER_SQL} LIMIT {{size}}
        """
        parameters: dict[str, object] = {}
        if self._vendor == "postgresql":
            # With only a variable limit, the planner expects a tenth of the backlog, and
            # spends far longer on JIT compilation than the query takes.
            arguments = {name: f"r.{name}" for name in names}
            arguments["size"] = str(max(request.limit for request in requests))
            sql = f"""
                SELECT job.* FROM JSON_TO_RECORDSET(%(requests)s::json) r(
                    share text, blocked int2, queue text, priority int2,
                    run_at timestamptz, id int8, size int8)
                CROSS JOIN LATERAL (
                    SELECT * FROM ({select.format_map(arguments)}) jobs LIMIT r.size) job
            """
            records = [dict(zip(names, row, strict=True)) for row in values]
            parameters["requests"] = json.dumps(records, default=str)
        else:
            parts = []
            for index, row in enumerate(values):
                keys = {name: f"{name}_{index}" for name in names}
                parameters.update(zip(keys.values(), row, strict=True))
                part = select.format_map({name: f"%({keys[name]})s" for name in names})
                parts.append(
                    f"({part})"
                    if self._vendor == "mysql"
                    else f"SELECT * FROM ({part})"
                )
            sql = " UNION ALL ".join(parts)
        jobs = map(SharedJobRow._make, self._statements.fetch(sql, parameters))
        # Raw SQL can store a time that the database can't convert.
        return [job for job in jobs if job.run_at and job.due_at]

    def read_jobs_without_share(
        self, queue: str, priority: int, before: datetime, limit: int
    ) -> list[tuple[int, int]]:
        """Return (run_at, id) of a lane's first ready jobs without a share, in claim order."""
        # `before` must precede the condition for due jobs. Older versions of SQLite end the
        # index scan at the first upper bound that they find, and would read the whole backlog.
        sql = " UNION ALL ".join(
            f"""SELECT * FROM (
                SELECT {self._micros_sql("run_at")} AS due, id FROM {self._hint(index)}
                WHERE run_at > %(earliest)s AND run_at < %(before)s
                    AND {self._statements.due_jobs_condition(limited)} AND share IS NULL
                ORDER BY {LANE_ORDER_SQL} LIMIT {limit:d}) jobs WHERE due IS NOT NULL"""
            for limited, index in (
                (False, "leasequeue_claim"),
                (
                    True,
                    "leasequeue_claim"
                    if self._vendor == "mysql"
                    else "leasequeue_limited",
                ),
            )
        )
        values = {
            "suspect": 0,
            "queue": queue,
            "priority": priority,
            "earliest": self._adapt(EARLIEST_DUE_TIME),
            "before": self._adapt(before),
        }
        return sorted(self._statements.fetch(sql, values))

    def read_unmovable_jobs(
        self,
        queue: str,
        priority: int,
        last_ids: Mapping[str, int],
        until: datetime,
        limit: int,
    ) -> list[SharedJobRow]:
        """Return a lane's first jobs that get no turns and may have given keys, by due time.

        `last_ids` has the highest id of interest for each concurrency key. That bound keeps
        the search out of the key's backlog. No index has the further keys of a job.
        """
        keyed = "status = 'pending' AND concurrency_key IS NOT NULL"
        if self._vendor == "mysql":
            # Here the index of keys has finished jobs too, but that of shares has NULLs.
            keys: object = tuple(last_ids)
            due = f"blocked IN ({to_sql_list(NO_DEPENDENCY_STATES)})"
            sources = [
                f"""{self._shared_jobs_sql} AND share IS NULL AND {due}
                    AND (concurrency_key IN %(keys)s OR limits IS NOT NULL)""",
                f"{self._hint('leasequeue_claim')} WHERE {due} AND suspect = 1",
            ]
        else:
            keys = json.dumps(last_ids)
            single = f"blocked IN ({Blocked.NO}, {Blocked.AWAITS_SLOT})"
            limited = Blocked.NOT_BLOCKED_WITH_LIMITS, Blocked.AWAITS_TURN_IN_LINE
            sources = [
                # ORDER BY and LIMIT only make PostgreSQL choose the index and skip JIT
                # compilation. The planner would otherwise expect 100 keys.
                f"""(SELECT * FROM JSON_EACH_TEXT(%(keys)s::json) LIMIT {len(last_ids)}) k,
                LATERAL (
                    SELECT * FROM {self._statements.table} WHERE {keyed} AND {single}
                        AND concurrency_key = k.key AND id < k.value::int8
                    ORDER BY blocked, id LIMIT k.value::int8) job WHERE TRUE"""
                if self._vendor == "postgresql"
                else f"""(SELECT key, value FROM JSON_EACH(%(keys)s)) k
                    CROSS JOIN {self._hint("leasequeue_keyed")}
                    WHERE {single} AND concurrency_key = k.key AND id < k.value""",
                f"""{self._hint("leasequeue_limited")} WHERE limits IS NOT NULL
                    AND blocked IN ({to_sql_list(limited)}) AND suspect IN (0, 1)""",
            ]
        jobs = " UNION ALL ".join(
            f"""SELECT {self._columns_sql} FROM {source} AND {keyed}
                AND queue = %(queue)s AND priority = %(priority)s AND (share IS NULL OR suspect = 1)
                AND run_at > %(earliest)s AND run_at <= %(until)s"""
            for source in sources
        )
        values = {"queue": queue, "priority": priority, "keys": keys}
        values.update(earliest=self._adapt(EARLIEST_DUE_TIME), until=self._adapt(until))
        sql = f"SELECT * FROM ({jobs}) jobs WHERE due > 0 ORDER BY due, id LIMIT {limit:d}"
        return list(map(SharedJobRow._make, self._statements.fetch(sql, values)))

    @property
    def run_at_micros(self) -> RawSQL:
        """An expression that selects `run_at` as in a SharedJobRow."""
        return RawSQL(self._micros_sql("run_at"), [], BigIntegerField())

    def build_time_by_id(self, times: Mapping[int, datetime]) -> RawSQL:
        """Return an expression for each job's time. Parameters would take longer than the write."""
        cases = " ".join(
            f"WHEN {pk:d} THEN '{self._adapt(time)}'" for pk, time in times.items()
        )
        # ELSE gives the expression the column's type.
        return RawSQL(f"CASE id {cases} ELSE run_at END", [])

    @property
    def _shared_jobs_sql(self) -> str:
        """The table and the start of a WHERE clause that select the jobs in the index."""
        if self._vendor == "mysql":
            index, condition = "leasequeue_token", "processing_token IS NULL"
        else:
            index, condition = "leasequeue_shared", "share IS NOT NULL"
        return f"{self._hint(index)} WHERE status = 'pending' AND {condition}"

    @property
    def _after_job_sql(self) -> str:
        if self._vendor == "mysql":
            return "(run_at > {run_at} OR run_at = {run_at} AND id > {id})"
        return "(run_at, id) > ({run_at}, {id})"

    def _hint(self, index: str) -> str:
        return f"{self._statements.table} {self._statements.index_hint(index)}"

    def _adapt(self, time: datetime) -> datetime | str:
        return adapt_datetime(time, self._statements.connection)


# --- Migrations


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
