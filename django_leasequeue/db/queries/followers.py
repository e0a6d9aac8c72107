"""The SQL with which the transaction that stores a success unblocks the job's followers.

It handles the usual case, a follower with a few predecessors that have all succeeded,
and never waits for a follower's lock. It only reports that other followers remain;
jobs/workflows/followers.py decides about those after the commit.

Two races need care:

- The predecessors are read before the follower is locked. In between, a user may retry
  one of them together with the follower. So the follower's `events`, to which every retry
  appends, must be unchanged.
- Django's delete() locks a job's GroupWait row first and the job second. Waiting for
  that row would deadlock, so it is skipped if it is locked.
"""

from collections.abc import Iterable
from typing import NamedTuple

from django_leasequeue.db.vendors.base import (
    MAX_EVENTS_LENGTH,
    UNBLOCK_JOB_SQL,
    BaseJobStatements,
)
from django_leasequeue.states import Blocked

# These two limits bound the rows that one transaction reads and locks: how many
# followers it considers, and how many predecessors such a follower may have.
MAX_FOLLOWERS = 500
MAX_PREDECESSORS = 20

# The tables of models.Dependency and models.GroupWait. This layer can't import the models.
_DEPENDENCY_TABLE, _WAIT_TABLE = "leasequeue_dependency", "leasequeue_groupwait"
_PRIMARY_KEY_HINTS = {"mysql": "FORCE INDEX (PRIMARY)", "sqlite": "NOT INDEXED"}


class _Index(NamedTuple):
    table: str
    name: str
    columns: tuple[str, str]


_BY_FOLLOWER = _Index(_DEPENDENCY_TABLE, "leasequeue_follower", ("job_id", "id"))
_BY_PREDECESSOR = _Index(
    _DEPENDENCY_TABLE, "leasequeue_followed_job", ("predecessor_id", "job_id")
)
_BY_GROUP = _Index(_DEPENDENCY_TABLE, "leasequeue_followed_group", ("group", "job_id"))
_WAITS_BY_GROUP = _Index(_WAIT_TABLE, "leasequeue_group_wait", ("group", "job_id"))


class FollowerStatements:
    """Builds and executes the SQL about followers, on the connection of `statements`.

    A method's `event` is the line to append to the `events` of each unblocked follower.
    """

    def __init__(self, statements: BaseJobStatements) -> None:
        self._statements, self._table = statements, statements.table
        self._vendor = statements.connection.vendor
        self._primary_key_hint = _PRIMARY_KEY_HINTS.get(self._vendor, "")

    def first_follower_sql(self) -> str:
        """Return a subquery for a job that names the current row's job in `after`, or NULL."""
        return (
            f"({self._index_range_sql(_BY_PREDECESSOR, f'{self._table}.id')} LIMIT 1)"
        )

    def first_group_follower_sql(self) -> str:
        """Return an expression for a job that follows the current row's group, or NULL."""
        column = self._statements.connection.ops.quote_name("group")
        group = self._statements.operand_sql(f"{self._table}.{column}")
        by_after = self._index_range_sql(_BY_GROUP, group)
        by_after_group = self._index_range_sql(_WAITS_BY_GROUP, group)
        return f"""
            CASE WHEN {group} IS NOT NULL
            THEN COALESCE(({by_after} LIMIT 1), ({by_after_group} LIMIT 1)) END
        """

    def succeed_and_unblock_sql(self, succeed_sql: str) -> str:
        """Extend a PostgreSQL UPDATE that stores successes, so that it also unblocks followers.

        `succeed_sql` returns each job's id and first_group_follower_sql(). The result
        has each id, and a value other than NULL if followers may still be waiting.
        """
        # No part of the statement sees the rows that another part writes, so the jobs
        # in `ended` still appear to be running. If a row changes before it is locked,
        # PostgreSQL tests its new version, but subqueries still read the old snapshot.
        is_ready = self._is_ready_sql(
            "follower.id", "OR link.predecessor_id = ANY(ARRAY(SELECT id FROM ended))"
        )
        links = self._index_range_sql(_BY_PREDECESSOR, "ended.id")
        # For an array of ids, PostgreSQL would scan a table of a few thousand waits. A
        # limit that it can't see makes it expect one row, and use the primary key.
        waits = f"""
            SELECT job_id FROM unblocked CROSS JOIN LATERAL (
                SELECT job_id FROM {_WAIT_TABLE} WHERE job_id = unblocked.id
                FOR UPDATE SKIP LOCKED) locked
            LIMIT (SELECT {MAX_FOLLOWERS})
        """
        return f"""
            WITH ended(id, group_follower) AS ({succeed_sql}),
            followers AS (
                SELECT job_id FROM ended
                CROSS JOIN LATERAL ({links} LIMIT {MAX_FOLLOWERS}) links
                LIMIT {MAX_FOLLOWERS}
            ), unblocked AS (
                UPDATE {self._table} SET {self._unblock_assignments()}
                WHERE id = ANY(ARRAY(
                    SELECT id FROM {self._table} follower
                    WHERE id = ANY(ARRAY(SELECT job_id FROM followers))
                        AND {self._is_waiting_sql()} AND {is_ready}
                        AND COALESCE(events, '') = {self._events_sql("follower.id")}
                    FOR UPDATE SKIP LOCKED))
                RETURNING id
            ), deleted AS (
                DELETE FROM {_WAIT_TABLE} WHERE job_id IN ({waits})
            )
            SELECT id::bigint, COALESCE(group_follower::bigint, (
                SELECT 0 FROM followers
                HAVING COUNT(*) = {MAX_FOLLOWERS}
                    OR COUNT(DISTINCT job_id) > (SELECT COUNT(*) FROM unblocked)))::bigint
            FROM ended
        """

    def unblock(self, succeeded_ids: Iterable[int], event: str) -> bool:
        """Unblock the followers of jobs that the current transaction has marked as succeeded.

        Return whether all were unblocked. This is for MySQL, MariaDB and SQLite.
        """
        hint = self._statements.index_hint(_BY_PREDECESSOR.name)
        links = self._statements.fetch(
            f"""
            SELECT job_id, CASE WHEN {self._is_ready_sql("followed.job_id")}
                THEN {self._events_sql("followed.job_id")} END
            FROM {_DEPENDENCY_TABLE} followed {hint}
            WHERE predecessor_id IN ({_format_ids(succeeded_ids)}) LIMIT {MAX_FOLLOWERS}
            """,
            {},
        )
        logs = {pk: log for pk, log in links if log is not None}
        locked = self._lock_waiting_jobs(logs) if logs else []
        if locked:
            ids = _format_ids(locked)
            self._statements.execute(
                f"""
                UPDATE {self._table} {self._primary_key_hint}
                SET {self._unblock_assignments()}
                WHERE id IN ({ids}) AND status = 'pending'
                """,
                {"event": event},
            )
            self._delete_waits(ids)
        return len(links) < MAX_FOLLOWERS and len(locked) == len(dict(links))

    def _delete_waits(self, ids: str) -> None:
        sql = f"DELETE FROM {_WAIT_TABLE} WHERE job_id IN ({ids})"
        if self._vendor == "mysql":
            # InnoDB would scan a small table, and wait for the locks on other jobs' rows.
            # MySQL does so despite the hint, unless a column outside the index is read.
            sql = f"""
                DELETE {_WAIT_TABLE} FROM {_WAIT_TABLE} {self._primary_key_hint}
                WHERE `group` <=> `group` AND job_id IN ({ids})
            """
        self._statements.execute(sql, {})

    def _lock_waiting_jobs(self, logs: dict[int, str]) -> list[int]:
        """Lock the jobs that still wait and still have the given events, with their GroupWait rows.

        Return their ids. Jobs for which either row is already locked are skipped.
        """
        statements, join, lock = self._statements, "", ""
        if self._vendor == "mysql":
            if not statements.connection.features.has_select_for_update_skip_locked:
                return []
            join = f"STRAIGHT_JOIN {_WAIT_TABLE} FORCE INDEX (PRIMARY) ON job_id = id"
            lock = statements.for_update_clause
        locked = statements.fetch(
            f"""
            SELECT id, events FROM {self._table} {self._primary_key_hint} {join}
            WHERE id IN ({_format_ids(logs)}) AND {self._is_waiting_sql()} {lock}
            """,
            {},
        )
        return [pk for pk, log in locked if (log or "") == logs[pk]]

    def _events_sql(self, pk: str) -> str:
        return (
            f"(SELECT COALESCE(events, '') FROM {self._table} job WHERE job.id = {pk})"
        )

    def _index_range_sql(
        self, index: _Index, value: str, select: str = "job_id"
    ) -> str:
        """Return SQL that reads the rows whose first column in `index` equals `value`."""
        table, name, columns = index
        quote = self._statements.connection.ops.quote_name
        first, second = (f"link.{quote(column)}" for column in columns)
        if self._vendor == "postgresql":
            # first_match_subquery() explains how this makes the planner use the index.
            return f"""
                SELECT {select} FROM {table} link WHERE {first} >= {value} AND {first} <= {value}
                ORDER BY {first}, {second}
            """
        hint = self._statements.index_hint(name)
        return f"SELECT {select} FROM {table} link {hint} WHERE {first} = {value}"

    def _is_waiting_sql(self) -> str:
        return f"status = 'pending' AND blocked = {Blocked.AWAITS_JOBS}"

    def _is_ready_sql(self, follower: str, also_succeeded: str = "") -> str:
        """Return the condition that a follower has few predecessors, and all have succeeded.

        It is false for a follower of a group, whose `predecessor_id` is NULL.
        """
        status = (
            f"SELECT status FROM {self._table} job WHERE job.id = link.predecessor_id"
        )
        is_unmet = (
            f"CASE WHEN ({status}) = 'succeeded' {also_succeeded} THEN 0 ELSE 1 END"
        )
        if self._vendor == "postgresql":
            # An aggregate can't have the ORDER BY, so this needs a derived table. MariaDB
            # doesn't allow one to refer to the outer query.
            links = self._index_range_sql(_BY_FOLLOWER, follower, "predecessor_id")
            count_unmet = f"SELECT SUM({is_unmet}) FROM ({links}) link"
        else:
            count_unmet = self._index_range_sql(
                _BY_FOLLOWER, follower, f"SUM({is_unmet})"
            )
        all_links = self._index_range_sql(_BY_FOLLOWER, follower)
        return f"""
            CASE WHEN ({all_links} LIMIT 1 OFFSET {MAX_PREDECESSORS}) IS NULL
            THEN ({count_unmet}) END = 0
        """

    def _unblock_assignments(self) -> str:
        events = {
            "postgresql": "RIGHT(COALESCE(events, '') || %(event)s::text, {})",
            "mysql": "RIGHT(CONCAT(COALESCE(events, ''), %(event)s), {})",
            "sqlite": "SUBSTR(COALESCE(events, '') || %(event)s, -{})",
        }[self._vendor].format(MAX_EVENTS_LENGTH)
        now = self._statements.now_sql
        return f"{UNBLOCK_JOB_SQL}, unblocked_at = {now}, events = {events}"


def _format_ids(ids: Iterable[int]) -> str:
    # MySQLStatements.ids_as_parameter() explains the 0.
    return ",".join(map(str, (0, *sorted(ids))))
