"""The base class for the SQL that every job needs, from the search for its dedup id to its settle.

These statements are written as SQL, since the ORM would take longer to build them than the database
takes to run them. postgresql.py, mysql.py and sqlite.py have a subclass each. claims.py, settles.py
and holders.py send the statements.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, ClassVar

from django.db.backends.base.base import BaseDatabaseWrapper

from django_leasequeue.db import prepared
from django_leasequeue.states import NO_DEPENDENCY_WAIT, Blocked, sql_list

# The table of models.Queue, which this layer can't import.
QUEUES = "leasequeue_queue"
# Maximum length of the column `worker_ids`, which is enough for about sixty names.
WORKER_IDS = 4000

NOT_PAUSED = f"queue NOT IN (SELECT name FROM {QUEUES} WHERE paused_at IS NOT NULL)"
# Whether no claim before the current one has started the job.
IS_FIRST_START = (
    "started_at IS NULL OR (status = 'running' AND started_at = last_attempted_at)"
)
# The assignment that ends a job's wait for a limit.
UNBLOCK = f"blocked = CASE WHEN limits IS NULL THEN {Blocked.NO} ELSE {Blocked.NO_BUT_LIMITED} END"

Parameters = Sequence[Any] | Mapping[str, Any] | None


class BaseStatements(ABC):
    """The statements for one connection and job table. Their placeholders are named.

    An argument `limited` selects limited jobs (those with a rate or several concurrency keys)
    instead of all others. `named_queues` restricts a statement to the parameter `queues`.
    """

    # The SQL for the database's current time, which is constant during a statement.
    now: ClassVar[str]

    def __init__(self, connection: BaseDatabaseWrapper, table: str) -> None:
        self.connection = connection
        self.table = connection.ops.quote_name(table)

    # --- Sending statements

    def bind(self, sql: str, values: Mapping[str, Any]) -> tuple[str, Parameters]:
        """Return the arguments of cursor.execute()."""
        return sql.strip(), values or None

    def execute(self, sql: str, values: Mapping[str, Any]) -> int:
        """Run an UPDATE and return the number of rows that it matched."""
        with self.connection.cursor() as cursor:
            cursor.execute(*self.bind(sql, values))
            return cursor.rowcount

    def fetch(self, sql: str, values: Mapping[str, Any]) -> list[tuple[Any, ...]]:
        """Run a statement and return its rows."""
        with self.connection.cursor() as cursor:
            cursor.execute(*self.bind(sql, values))
            return cursor.fetchall()

    def fetch_prepared(
        self, sql: str, values: Mapping[str, Any]
    ) -> list[tuple[Any, ...]]:
        """Like fetch(), but as a prepared statement if the connection allows that."""
        return prepared.fetch(self.connection, *self.bind(sql, values))

    @abstractmethod
    def id_list(self, ids: Iterable[int]) -> object:
        """Return job ids as one parameter, in the form that is fastest to build."""

    @abstractmethod
    def string_list(self, values: Sequence[str]) -> object:
        """Return strings as one parameter."""

    # --- Parts of statements

    @property
    def for_update(self) -> str:
        """The locking clause, which skips locked rows if the server can do that."""
        if self.connection.features.has_select_for_update_skip_locked:
            return "FOR UPDATE SKIP LOCKED"
        return "FOR UPDATE"

    @property
    def not_expired(self) -> str:
        """The condition that a job may still start."""
        return (
            f"(expires_at IS NULL OR started_at IS NOT NULL OR expires_at > {self.now})"
        )

    def not_blocked(self, limited: bool) -> str:
        """Return the condition that a job is not blocked, as the partial indexes need it."""
        if limited:
            return f"blocked = {Blocked.NO_BUT_LIMITED} AND limits IS NOT NULL"
        return f"blocked = {Blocked.NO}"

    def due_in_lane(self, limited: bool) -> str:
        """Return the condition for the jobs that a claim may take from its lane."""
        return f"""
            status = 'pending' AND {self.not_blocked(limited)} AND suspect = %(suspect)s
            AND queue = %(queue)s AND priority = %(priority)s AND run_at <= {self.now}
            AND {self.not_expired}
        """

    @property
    def claimable_by_id(self) -> str:
        """The condition for the job `id`, if nothing but a limit can hold it back."""
        return f"""
            id = %(id)s AND status = 'pending' AND blocked IN ({sql_list(NO_DEPENDENCY_WAIT)})
            AND {self.not_expired} AND (%(even_if_not_due)s OR run_at <= {self.now})
        """

    # --- Deduplication

    def find_holder(self, columns: str, locking: bool) -> str:
        """Select the job with a dedup id, whether its window lasts, and whether it has expired."""
        return f"""
            SELECT {columns}, dedup_until > {self.now},
                started_at IS NULL AND expires_at <= COALESCE(finished_at, {self.now})
            FROM {self.table}
            WHERE queue = %(queue)s AND dedup_id = %(dedup_id)s {"FOR UPDATE" if locking else ""}
        """

    @abstractmethod
    def count_skipped(self) -> str:
        """Count a dispatch that was skipped because of the job `id`, unless its row is locked."""

    # --- Lanes. The columns are those of claims.LaneRow.

    @abstractmethod
    def lanes(self, limited: bool, named_queues: bool) -> str:
        """Select the lanes (queue and priority) with unblocked pending jobs, unless paused."""

    @abstractmethod
    def limits_summary(self) -> str:
        """Select one row without a queue, about limited jobs and their waiting lines."""

    def lanes_and_summary(self, named_queues: bool) -> str:
        """Select the lanes of jobs that are not limited, and limits_summary()."""
        return f"{self.lanes(False, named_queues)} UNION ALL {self.limits_summary()}"

    def all_lanes(self, named_queues: bool) -> str:
        """Select the lanes of limited jobs and of all others, at one instant."""
        return f"""
            SELECT * FROM ({self.lanes(False, named_queues)}) unlimited_lanes
            UNION ALL SELECT * FROM ({self.lanes(True, named_queues)}) limited_lanes
        """

    # --- Claims. The columns are those of claims.ClaimedRow.

    def start_due(self) -> str:
        """Start and return the first due jobs of a lane that have no concurrency key."""
        raise NotImplementedError("An UPDATE can't return its rows on this database.")

    @abstractmethod
    def lock_due(self, limited: bool) -> str:
        """Lock the first due jobs of a lane, and select them as they will be once started."""

    @abstractmethod
    def lock_one(self) -> str:
        """Like lock_due(), for the job `id`."""

    @abstractmethod
    def start_locked(self) -> str:
        """Start the jobs `ids`, which this transaction has locked."""

    @abstractmethod
    def claimed(self) -> str:
        """Select the running jobs that were claimed with `token`."""

    # --- Settling

    def settle(self) -> str:
        """Store the successes of runs that still hold their lease, and return their ids.

        Jobs for which another run was requested are left out.
        """
        raise NotImplementedError("An UPDATE can't return its rows on this database.")
