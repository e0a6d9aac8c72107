"""The SQL that claims and finishes jobs on MySQL and MariaDB. base.py documents each method.

An UPDATE can't return its rows here, so claiming or finishing a job takes a locking
read followed by an UPDATE.

InnoDB locks every row that a statement scans, so indexes are forced: a locking read
uses the index that matches its ordering, and a write uses the primary key. MariaDB with
innodb_snapshot_isolation would also reject a write that scans rows which other
transactions have changed.

The driver interpolates parameters, and writes a tuple as `(0, 7)`. MySQL evaluates
assignments from left to right, so a later expression sees the value that an earlier one
has written.
"""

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

_NOW = "UTC_TIMESTAMP(6)"


def _seconds_until(time_sql: str) -> str:
    return f"TIMESTAMPDIFF(MICROSECOND, {_NOW}, {time_sql}) / 1e6"


_EXPIRES_IN = f"CASE WHEN {IS_FIRST_START} THEN {_seconds_until('expires_at')} END"
# The columns of a ClaimedRow except the last two, which the claim changes.
_COLUMNS = f"""
    priority, run_at, concurrency_limit, limits, timeout, {_EXPIRES_IN},
    unblocked_at, trace_context, nonce, CASE WHEN nonce IS NULL THEN created_at END,
    id, queue, task, args, kwargs,
    meta, errors, attempts, max_attempts, recoveries, lost_alone, round, concurrency_key
"""


class MySQLStatements(BaseStatements):
    now = _NOW

    def id_list(self, ids: Iterable[int]) -> tuple[int, ...]:
        # Add the unused id 0, so that the list is never empty and a single id doesn't
        # become "id = 7". With that form, InnoDB keeps a row locked even if it fails
        # the rest of the condition.
        return (0, *ids)

    def string_list(self, values: Sequence[str]) -> tuple[str, ...]:
        return tuple(values)

    def not_blocked(self, limited: bool) -> str:
        # MySQL has no partial indexes, so the claim index also contains the limited jobs.
        return f"blocked = {Blocked.NO_BUT_LIMITED if limited else Blocked.NO}"

    def count_skipped(self) -> str:
        # With a plain subquery, MySQL would treat the row as a constant and wait for its lock, and
        # MariaDB would scan the whole table.
        return f"""
            UPDATE (SELECT id FROM {self.table} WHERE id = %(id)s LIMIT 1 {self.for_update}) free
            STRAIGHT_JOIN {self.table} job ON job.id = free.id
            SET job.suppressed = job.suppressed + 1, job.last_suppressed_at = {_NOW}
        """

    def lanes(self, limited: bool, named_queues: bool) -> str:
        # A GROUP BY on the first columns of an index jumps from lane to lane, so the cost depends
        # on the number of lanes, not of jobs. The status is a range, because MariaDB drops a column
        # that equals a constant from the grouping, which then no longer matches the index.
        # Both values of `suspect` are listed, so that the index can seek on `queue`.
        queues = "AND suspect IN (0, 1) AND queue IN %(queues)s" if named_queues else ""
        # `may_have_keys` is always TRUE. Searching for jobs with concurrency keys would
        # save nothing, because on MySQL every claim reads its rows before it starts
        # them.
        return f"""
            SELECT queue, priority, {_seconds_until("run_at")} AS due_in, suspect,
                TRUE AS may_have_keys, {limited} AS limited,
                NULL AS min_blocked, NULL AS line_due_in
            FROM (
                SELECT suspect, queue, priority, MIN(run_at) AS run_at
                FROM {self.table} FORCE INDEX (leasequeue_claim)
                WHERE {self.not_blocked(limited)} AND status >= 'pending' AND status <= 'pending'
                    {queues}
                GROUP BY blocked, status, suspect, queue, priority
            ) heads
            WHERE {NOT_PAUSED}
        """

    def limits_summary(self) -> str:
        first_wake = "(SELECT MIN(wake_at) FROM leasequeue_waitingline)"
        return f"""
            SELECT NULL, NULL, NULL, NULL, NULL, NULL,
                (SELECT blocked FROM {self.table} FORCE INDEX (leasequeue_claim)
                 WHERE {self.not_blocked(limited=True)} AND status = 'pending' LIMIT 1)
                    AS min_blocked,
                {_seconds_until(first_wake)} AS line_due_in
        """

    def lock_due(self, limited: bool) -> str:
        return f"""
            SELECT {_COLUMNS}, claims + 1, {_NOW} FROM {self.table} FORCE INDEX (leasequeue_claim)
            WHERE {self.due_in_lane(limited)} AND id NOT IN %(unwritable)s
            ORDER BY {LANE_ORDER_SQL} LIMIT %(limit)s {self.for_update}
        """

    def lock_by_id(self) -> str:
        return f"""
            SELECT {_COLUMNS}, claims + 1, {_NOW} FROM {self.table} FORCE INDEX (PRIMARY)
            WHERE {self.claimable_by_id} {self.for_update}
        """

    def start_locked(self) -> str:
        return f"""
            UPDATE {self.table} FORCE INDEX (PRIMARY) SET
                {UNBLOCK_SQL},
                status = 'running',
                processing_token = %(token)s,
                processing_until = {_NOW} + INTERVAL %(lease)s SECOND,
                claims = claims + 1,
                worker = %(worker)s,
                worker_ids = RIGHT(CONCAT(worker_ids, %(worker)s, '\n'), {MAX_WORKER_IDS_LENGTH}),
                started_at = COALESCE(started_at, %(now)s),
                last_attempted_at = %(now)s
            WHERE status = 'pending' AND id IN %(ids)s
        """

    def select_claimed(self) -> str:
        return f"""
            SELECT {_COLUMNS}, claims, last_attempted_at FROM {self.table}
            WHERE status = 'running' AND processing_token = %(token)s
        """

    # The arguments of the following methods are comma-separated lists, which settles.py builds.
    # INTERVAL() finds a row's index among the sorted ids by binary search, whereas a CASE or a JSON
    # object would be scanned for each row.

    def _holds_lease(self, first_ids: str, tokens: str) -> str:
        return f"""
            id IN %(ids)s AND processing_token = ELT(INTERVAL(id, {first_ids}), {tokens})
            AND status = 'running' AND NOT rerun
            AND processing_until > {_NOW} + INTERVAL %(buffer)s SECOND
        """

    def lock_leased(self, first_ids: str, tokens: str) -> str:
        """Return SQL that locks the jobs whose leases are still held, and selects their ids."""
        return f"""
            SELECT id FROM {self.table} FORCE INDEX (PRIMARY)
            WHERE {self._holds_lease(first_ids, tokens)}
            ORDER BY id {self.for_update}
        """

    def settle_locked(
        self,
        *,
        first_ids: str,
        tokens: str,
        ids: str,
        results: str,
        delays: str,
        lengths: str,
    ) -> str:
        """Like settle(), but for the rows that lock_leased() has locked. No ids are returned."""
        index = f"INTERVAL(id, {ids})"
        return f"""
            UPDATE {self.table} FORCE INDEX (PRIMARY) SET
                status = 'succeeded',
                attempts = attempts + 1,
                result = ELT({index}, {results}),
                finished_at = {_NOW},
                run_started_at = last_attempted_at + INTERVAL ELT({index}, {delays}) MICROSECOND,
                run_seconds = ELT({index}, {lengths}) / 1e6,
                last_token = processing_token,
                processing_token = NULL,
                processing_until = NULL
            WHERE {self._holds_lease(first_ids, tokens)}
        """
