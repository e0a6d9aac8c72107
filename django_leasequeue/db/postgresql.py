"""The SQL that claims and finishes jobs on PostgreSQL. base.py documents each method.

A prepared statement fails once if the types of its result columns change. The polling
queries therefore cast their columns, so that the types stay the same when a migration
alters the table.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any

from django_leasequeue.claim_order import LANE_ORDER_SQL
from django_leasequeue.db.base import (
    IS_FIRST_START,
    MAX_WORKER_IDS_LENGTH,
    NOT_PAUSED,
    UNBLOCK_SQL,
    BaseStatements,
    Parameters,
)
from django_leasequeue.states import Blocked

_NOW = "STATEMENT_TIMESTAMP()"
_PLACEHOLDER = re.compile(r"%\((\w+)\)s")
# ORDER BY must list all of these columns to make the claim index the only cheap plan.
# If the query is ordered by the queue alone, the planner may choose the dedup index and
# scan finished jobs.
_INDEX_ORDER = f"suspect, queue, priority, {LANE_ORDER_SQL}"
_EXPIRES_IN = (
    f"CASE WHEN {IS_FIRST_START} THEN DATE_PART('epoch', expires_at - {_NOW}) END"
)
# The columns of a ClaimedRow except the last two, which the claim changes. Times are read as
# numbers or strings, since Django makes the driver build each datetime in Python.
_COLUMNS = f"""
    priority, DATE_PART('epoch', run_at), concurrency_limit, limits, timeout, {_EXPIRES_IN},
    DATE_PART('epoch', unblocked_at), trace_context, nonce,
    CASE WHEN nonce IS NULL THEN DATE_PART('epoch', created_at) END, id, queue, task, args, kwargs,
    meta, errors, attempts, max_attempts, recoveries, lost_alone, round, concurrency_key
"""


@lru_cache
def _to_positional(sql: str) -> tuple[str, list[str]]:
    """Convert named placeholders to positional ones. Return the SQL and the names in order."""
    return _PLACEHOLDER.sub("%s", sql.strip()), _PLACEHOLDER.findall(sql)


class PostgreSQLStatements(BaseStatements):
    now = _NOW

    def bind(self, sql: str, values: Mapping[str, Any]) -> tuple[str, Parameters]:
        # Execute wrappers such as django-pgtrigger's prepend a statement with a positional
        # parameter, and psycopg can't mix positional and named ones.
        sql, names = _to_positional(sql)
        return sql, [values[name] for name in names]

    def id_list(self, ids: Iterable[int]) -> str:
        return "{" + ",".join(map(str, ids)) + "}"

    def string_list(self, values: Sequence[str]) -> list[str]:
        return list(values)

    def count_skipped(self) -> str:
        return f"""
            UPDATE {self.table} SET suppressed = suppressed + 1, last_suppressed_at = {_NOW}
            WHERE id = (SELECT id FROM {self.table} WHERE id = %(id)s {self.for_update})
        """

    def lanes(self, limited: bool, named_queues: bool) -> str:
        # The subquery for `may_have_keys` is ordered like its index, which makes that
        # index the only cheap plan. Paused queues are excluded without a join, because
        # PostgreSQL might sort for a join.
        heads = (
            self._named_lane_heads(limited)
            if named_queues
            else self._all_lane_heads(limited)
        )
        return f"""
            WITH RECURSIVE lanes(suspect, queue, priority, run_at) AS ({heads})
            SELECT queue::text, priority::int4,
                EXTRACT(EPOCH FROM run_at - {_NOW})::float8 AS due_in, suspect::int4,
                ((SELECT concurrency_key FROM {self.table}
                  WHERE blocked = {Blocked.NO} AND status = 'pending'
                      AND concurrency_key IS NOT NULL
                  ORDER BY blocked, concurrency_key, id LIMIT 1) IS NOT NULL) AS may_have_keys,
                {limited} AS limited, NULL::int4 AS min_blocked, NULL::float8 AS line_due_in
            FROM lanes WHERE {NOT_PAUSED}
        """

    def _all_lane_heads(self, limited: bool) -> str:
        """Return SQL that selects the first job of each lane (queue and priority).

        Each step of the recursion seeks the next lane in the index (a "loose index
        scan"), so the cost depends on the number of lanes, not of jobs.
        """
        next_lane = (
            "(suspect, queue, priority) > (lanes.suspect, lanes.queue, lanes.priority)"
        )
        return f"""
            ({self._lane_head(limited, "TRUE")})
            UNION ALL
            SELECT head.* FROM lanes CROSS JOIN LATERAL ({self._lane_head(limited, next_lane)}) head
        """

    def _named_lane_heads(self, limited: bool) -> str:
        """Like _all_lane_heads(), but only for the queues in the `queues` parameter."""
        first_lane = "suspect = kinds.suspect AND queue = named.queue"
        next_lane = "suspect = lanes.suspect AND queue = lanes.queue AND priority > lanes.priority"
        # The subquery hides the number of queues from the planner. Otherwise PostgreSQL
        # would plan the prepared statement again for each execution.
        return f"""
            SELECT head.* FROM (VALUES (0), (1)) kinds(suspect)
            CROSS JOIN UNNEST((SELECT %(queues)s::text[])) named(queue)
            CROSS JOIN LATERAL ({self._lane_head(limited, first_lane)}) head
            UNION ALL
            SELECT head.* FROM lanes CROSS JOIN LATERAL ({self._lane_head(limited, next_lane)}) head
        """

    def _lane_head(self, limited: bool, condition: str) -> str:
        """Return SQL that selects the first entry of the claim index that matches `condition`."""
        return f"""
            SELECT suspect, queue, priority, run_at FROM {self.table}
            WHERE status = 'pending' AND {self.not_blocked(limited)} AND {condition}
            ORDER BY {_INDEX_ORDER} LIMIT 1
        """

    def limits_summary(self) -> str:
        return f"""
            SELECT NULL, NULL, NULL, NULL, NULL, NULL,
                (SELECT blocked FROM {self.table} WHERE status = 'pending' AND limits IS NOT NULL
                 ORDER BY blocked, {_INDEX_ORDER} LIMIT 1)::int4 AS min_blocked,
                DATE_PART('epoch', (SELECT MIN(wake_at) FROM leasequeue_waitingline) - {_NOW})
                    AS line_due_in
        """

    def _start_assignments(self, started_at: str) -> str:
        """Return the SET assignments that mark a job as running."""
        return f"""
            status = 'running',
            processing_token = %(token)s,
            processing_until = {_NOW} + %(lease)s * INTERVAL '1 second',
            claims = claims + 1,
            worker = %(worker)s::text,
            worker_ids = RIGHT(worker_ids || %(worker)s::text || CHR(10), {MAX_WORKER_IDS_LENGTH}),
            started_at = COALESCE(started_at, {started_at}),
            last_attempted_at = {started_at}
        """

    def start_due(self) -> str:
        # ARRAY() guarantees that the subquery runs once, whatever the plan of the UPDATE.
        return f"""
            UPDATE {self.table} SET {self._start_assignments(_NOW)}
            WHERE status = 'pending' AND id = ANY(ARRAY(
                SELECT id FROM {self.table}
                WHERE {self.due_in_lane(limited=False)} AND concurrency_key IS NULL
                ORDER BY {LANE_ORDER_SQL} LIMIT %(limit)s {self.for_update}))
            RETURNING {_COLUMNS}, claims, last_attempted_at::text
        """

    def lock_due(self, limited: bool) -> str:
        return f"""
            SELECT {_COLUMNS}, claims + 1, {_NOW}::text FROM {self.table}
            WHERE {self.due_in_lane(limited)} AND id <> ALL(%(unwritable)s::bigint[])
            ORDER BY {LANE_ORDER_SQL} LIMIT %(limit)s {self.for_update}
        """

    def lock_by_id(self) -> str:
        return f"""
            SELECT {_COLUMNS}, claims + 1, {_NOW}::text FROM {self.table}
            WHERE {self.claimable_by_id} {self.for_update}
        """

    def start_locked(self) -> str:
        return f"""
            UPDATE {self.table} SET {UNBLOCK_SQL}, {self._start_assignments("%(now)s::timestamptz")}
            WHERE status = 'pending' AND id = ANY(%(ids)s::bigint[])
        """

    def select_claimed(self) -> str:
        return f"""
            SELECT {_COLUMNS}, claims, last_attempted_at::text FROM {self.table}
            WHERE status = 'running' AND processing_token = %(token)s
        """

    def settle(self) -> str:
        # The subquery is there because only a SELECT can skip locked rows. WIDTH_BUCKET finds a
        # row's index among the sorted ids by binary search.
        index = "WIDTH_BUCKET(id, %(ids)s::bigint[])"
        token_index = "WIDTH_BUCKET(id, %(first_ids)s::bigint[])"
        return f"""
            UPDATE {self.table} SET
                status = 'succeeded',
                attempts = attempts + 1,
                result = COALESCE(%(result)s::text, %(results)s::jsonb ->> id::text),
                finished_at = {_NOW},
                run_started_at = last_attempted_at
                    + (%(delays)s::float8[])[{index}] * INTERVAL '1 microsecond',
                run_seconds = (%(lengths)s::float8[])[{index}] / 1000000,
                last_token = processing_token,
                processing_token = NULL,
                processing_until = NULL
            WHERE id = ANY(ARRAY(
                SELECT id FROM {self.table}
                WHERE id = ANY(%(ids)s::bigint[])
                    AND processing_token = (%(tokens)s::uuid[])[{token_index}]
                    AND status = 'running' AND NOT rerun
                    AND processing_until > {_NOW} + %(buffer)s * INTERVAL '1 second'
                {self.for_update}))
            RETURNING id
        """
