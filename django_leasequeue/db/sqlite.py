"""The SQL that claims and finishes jobs on SQLite. base.py documents each method.

SQLite usually has no statistics by which to choose an index, so each statement names
its index. NOT INDEXED leaves only the lookup by primary key. Lists are passed as JSON.
There is no FOR UPDATE: a transaction that reads jobs in order to start them already
holds the write lock.
"""

import json
from collections.abc import Iterable, Sequence

from django_leasequeue.claim_order import LANE_ORDER_SQL
from django_leasequeue.db.base import (
    IS_FIRST_START,
    MAX_WORKER_IDS_LENGTH,
    NOT_PAUSED,
    UNBLOCK_SQL,
    BaseStatements,
)
from django_leasequeue.states import Blocked

# SQLite's clock has millisecond precision. The trailing zeros give all stored
# timestamps the same length, so that comparing them as strings is correct.
_TIME_FORMAT = "'%%Y-%%m-%%d %%H:%%M:%%f000'"
_NOW = f"STRFTIME({_TIME_FORMAT}, 'now')"
# The Julian day at which the year 9999 ends.
_MAX_JULIAN_DAY = 5373484.5


def _seconds_until(julian_day: str) -> str:
    return f"({julian_day} - JULIANDAY('now')) * 86400.0"


_EXPIRES_IN = (
    f"CASE WHEN {IS_FIRST_START} THEN {_seconds_until('JULIANDAY(expires_at)')} END"
)
# The columns of a ClaimedRow except the last two, which the claim changes.
_COLUMNS = f"""
    priority, run_at, concurrency_limit, limits, timeout, {_EXPIRES_IN},
    unblocked_at, trace_context, nonce, CASE WHEN nonce IS NULL THEN created_at END,
    id, queue, task, args, kwargs,
    meta, errors, attempts, max_attempts, recoveries, lost_alone, round, concurrency_key
"""


class SQLiteStatements(BaseStatements):
    now = _NOW

    def id_list(self, ids: Iterable[int]) -> str:
        return f"[{','.join(map(str, ids))}]"

    def string_list(self, values: Sequence[str]) -> str:
        return json.dumps(values)

    def _indexed_table(self, limited: bool) -> str:
        """Return the table name with an INDEXED BY clause for the index that a claim reads."""
        index = "leasequeue_limited" if limited else "leasequeue_claim"
        return f"{self.table} INDEXED BY {index}"

    def count_skipped(self) -> str:
        return f"""
            UPDATE {self.table} SET suppressed = suppressed + 1, last_suppressed_at = {_NOW}
            WHERE id = %(id)s
        """

    def lanes(self, limited: bool, named_queues: bool) -> str:
        # SQLite has no LATERAL and seeks an index by one bound at a time: first the next queue,
        # then the next lower priority. The cost depends on the number of lanes, not of jobs.
        jobs = f"""
            {self._indexed_table(limited)} WHERE status = 'pending' AND {self.not_blocked(limited)}
        """
        if named_queues:
            queues = "SELECT suspect, value FROM kinds, JSON_EACH(%(queues)s)"
        else:
            queues = f"""
                SELECT k.suspect, (SELECT MIN(queue) FROM {jobs} AND suspect = k.suspect)
                FROM kinds k
                UNION ALL
                SELECT q.suspect,
                    (SELECT MIN(queue) FROM {jobs} AND suspect = q.suspect AND queue > q.queue)
                FROM queues q WHERE q.queue IS NOT NULL
            """
        # JULIANDAY() is NULL for an invalid time, and for the last half millisecond of
        # the year 9999. One NULL here would prevent all other jobs from being claimed.
        due_in = _seconds_until(f"COALESCE(JULIANDAY(run_at), {_MAX_JULIAN_DAY})")
        return f"""
            WITH RECURSIVE kinds(suspect) AS (VALUES (0), (1)),
            queues(suspect, queue) AS ({queues}),
            lanes(suspect, queue, priority) AS (
                SELECT q.suspect, q.queue,
                    (SELECT MAX(priority) FROM {jobs} AND suspect = q.suspect AND queue = q.queue)
                FROM queues q WHERE q.queue IS NOT NULL
                UNION ALL
                SELECT l.suspect, l.queue,
                    (SELECT MAX(priority) FROM {jobs} AND suspect = l.suspect AND queue = l.queue
                        AND priority < l.priority)
                FROM lanes l WHERE l.priority IS NOT NULL
            ), heads(suspect, queue, priority, run_at) AS MATERIALIZED (
                SELECT l.suspect, l.queue, l.priority,
                    (SELECT MIN(run_at) FROM {jobs} AND suspect = l.suspect AND queue = l.queue
                        AND priority = l.priority)
                FROM lanes l WHERE l.priority IS NOT NULL
            )
            SELECT queue, priority, {due_in} AS due_in, suspect,
                (SELECT concurrency_key FROM {self.table} INDEXED BY leasequeue_keyed
                 WHERE blocked = {Blocked.NO} AND status = 'pending' AND concurrency_key IS NOT NULL
                 ORDER BY blocked, concurrency_key, id LIMIT 1) IS NOT NULL AS may_have_keys,
                {limited} AS limited, NULL AS min_blocked, NULL AS line_due_in
            FROM heads WHERE run_at IS NOT NULL AND {NOT_PAUSED}
        """

    def limits_summary(self) -> str:
        first_wake = "JULIANDAY((SELECT MIN(wake_at) FROM leasequeue_waitingline))"
        return f"""
            SELECT NULL, NULL, NULL, NULL, NULL, NULL,
                (SELECT MIN(blocked) FROM {self._indexed_table(limited=True)}
                 WHERE status = 'pending' AND limits IS NOT NULL) AS min_blocked,
                {_seconds_until(first_wake)} AS line_due_in
        """

    def all_lanes(self, named_queues: bool) -> str:
        # SQLite evaluates 'now' again between the rows that it returns, so lanes that are fetched
        # later would seem older. ORDER BY makes SQLite compute all rows first, which a MATERIALIZED
        # CTE only does from version 3.39 on.
        return f"SELECT * FROM ({super().all_lanes(named_queues)}) ORDER BY due_in"

    def _start_assignments(self, started_at: str) -> str:
        """Return the SET assignments that mark a job as running."""
        return f"""
            status = 'running',
            processing_token = %(token)s,
            processing_until = STRFTIME({_TIME_FORMAT}, 'now', %(lease)s || ' seconds'),
            claims = claims + 1,
            worker = %(worker)s,
            worker_ids = SUBSTR(worker_ids || %(worker)s || CHAR(10), -{MAX_WORKER_IDS_LENGTH}),
            started_at = COALESCE(started_at, {started_at}),
            last_attempted_at = {started_at}
        """

    def start_due(self) -> str:
        return f"""
            UPDATE {self.table} NOT INDEXED SET {self._start_assignments(_NOW)}
            WHERE status = 'pending' AND id IN (
                SELECT id FROM {self._indexed_table(limited=False)}
                WHERE {self.due_in_lane(limited=False)} AND concurrency_key IS NULL
                ORDER BY {LANE_ORDER_SQL} LIMIT %(limit)s)
            RETURNING {_COLUMNS}, claims, last_attempted_at
        """

    def lock_due(self, limited: bool) -> str:
        return f"""
            SELECT {_COLUMNS}, claims + 1, {_NOW} FROM {self._indexed_table(limited)}
            WHERE {self.due_in_lane(limited)}
                AND id NOT IN (SELECT value FROM JSON_EACH(%(unwritable)s))
            ORDER BY {LANE_ORDER_SQL} LIMIT %(limit)s
        """

    def lock_by_id(self) -> str:
        return f"""
            SELECT {_COLUMNS}, claims + 1, {_NOW} FROM {self.table} NOT INDEXED
            WHERE {self.claimable_by_id}
        """

    def start_locked(self) -> str:
        return f"""
            UPDATE {self.table} NOT INDEXED SET {UNBLOCK_SQL}, {self._start_assignments("%(now)s")}
            WHERE status = 'pending' AND id IN (SELECT value FROM JSON_EACH(%(ids)s))
        """

    def select_claimed(self) -> str:
        return f"""
            SELECT {_COLUMNS}, claims, last_attempted_at FROM {self.table}
            WHERE status = 'running' AND processing_token = %(token)s
        """

    def settle(self) -> str:
        # `runs` maps each job id to [token, microseconds from the claim to the start of the run,
        # microseconds that the run took].
        return f"""
            UPDATE {self.table} NOT INDEXED SET
                status = 'succeeded',
                attempts = attempts + 1,
                result = COALESCE(%(result)s, JSON_EXTRACT(%(results)s, '$."' || id || '"')),
                finished_at = {_NOW},
                run_started_at = STRFTIME({_TIME_FORMAT},
                    JULIANDAY(last_attempted_at) + JSON_EXTRACT(run, '$[1]') / 1000 / 864e5),
                run_seconds = JSON_EXTRACT(run, '$[2]') / 1e6,
                last_token = processing_token,
                processing_token = NULL,
                processing_until = NULL
            FROM (SELECT CAST(key AS INTEGER) AS job, value AS run FROM JSON_EACH(%(runs)s))
            WHERE id = job AND processing_token = JSON_EXTRACT(run, '$[0]')
                AND status = 'running' AND NOT rerun
                AND (%(token_only)s
                    OR processing_until > STRFTIME({_TIME_FORMAT}, 'now', %(buffer)s || ' seconds'))
            RETURNING id
        """
