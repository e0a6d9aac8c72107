"""The base class for the SQL statements that deduplicate, claim and finish (settle) jobs.

Every job needs these statements. They are raw SQL because the ORM would take longer to
build them than the database takes to run them. postgresql.py, mysql.py and sqlite.py
each have a subclass. claims.py, settles.py and holders.py execute the statements.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, ClassVar

from django.db.backends.base.base import BaseDatabaseWrapper

from django_leasequeue.db import prepared
from django_leasequeue.states import NO_DEPENDENCY_WAIT, Blocked, sql_list

# The table name of models.Queue. This layer can't import the models.
QUEUE_TABLE = "leasequeue_queue"
# Maximum length of the `worker_ids` column, which is enough for about sixty worker names.
MAX_WORKER_IDS_LENGTH = 4000

NOT_PAUSED = (
    f"queue NOT IN (SELECT name FROM {QUEUE_TABLE} WHERE paused_at IS NOT NULL)"
)
# SQL condition: the job has not been started by any claim before the current one.
IS_FIRST_START = (
    "started_at IS NULL OR (status = 'running' AND started_at = last_attempted_at)"
)
# SQL assignment that marks a job as no longer waiting for a concurrency or rate limit.
UNBLOCK_SQL = (
    f"blocked = CASE WHEN limits IS NULL THEN {Blocked.NO} "
    f"ELSE {Blocked.NO_BUT_LIMITED} END"
)

Parameters = Sequence[Any] | Mapping[str, Any] | None


class BaseStatements(ABC):
    """Builds and executes the SQL for one connection and job table, with named placeholders.

    Methods with a `limited` argument select either limited jobs (those with a rate
    limit or several concurrency keys) or all other jobs. `named_queues` restricts a
    statement to the queues in its `queues` parameter.
    """

    # The SQL for the database's current time, which is constant during a statement.
    now: ClassVar[str]

    def __init__(self, connection: BaseDatabaseWrapper, table: str) -> None:
        self.connection = connection
        self.table = connection.ops.quote_name(table)

    # --- Executing statements

    def bind(self, sql: str, values: Mapping[str, Any]) -> tuple[str, Parameters]:
        """Return the SQL and the parameters in the form that cursor.execute() takes."""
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
        """Convert job ids to a single query parameter, in the form that is fastest to build."""

    @abstractmethod
    def string_list(self, values: Sequence[str]) -> object:
        """Convert a list of strings to a single query parameter."""

    # --- SQL fragments

    @property
    def for_update(self) -> str:
        """The locking clause, which skips locked rows if the server can do that."""
        if self.connection.features.has_select_for_update_skip_locked:
            return "FOR UPDATE SKIP LOCKED"
        return "FOR UPDATE"

    @property
    def not_expired(self) -> str:
        """The SQL condition that a job has not expired. A job that has started never expires."""
        return (
            f"(expires_at IS NULL OR started_at IS NOT NULL OR expires_at > {self.now})"
        )

    def not_blocked(self, limited: bool) -> str:
        """Return the SQL condition for unblocked jobs, in the form that the partial
        indexes need.
        """
        if limited:
            return f"blocked = {Blocked.NO_BUT_LIMITED} AND limits IS NOT NULL"
        return f"blocked = {Blocked.NO}"

    def due_in_lane(self, limited: bool) -> str:
        """Return the SQL condition for claimable jobs in one lane (queue and priority)."""
        return f"""
            status = 'pending' AND {self.not_blocked(limited)} AND suspect = %(suspect)s
            AND queue = %(queue)s AND priority = %(priority)s AND run_at <= {self.now}
            AND {self.not_expired}
        """

    @property
    def claimable_by_id(self) -> str:
        """The SQL condition that the job `id` can be claimed, if its limits allow that."""
        return f"""
            id = %(id)s AND status = 'pending' AND blocked IN ({sql_list(NO_DEPENDENCY_WAIT)})
            AND {self.not_expired} AND (%(even_if_not_due)s OR run_at <= {self.now})
        """

    # --- Deduplication

    def find_holder(self, columns: str, locking: bool) -> str:
        """Return SQL that selects the job with a dedup id.

        Two extra columns report whether its dedup window is still open and whether the
        job has expired.
        """
        return f"""
            SELECT {columns}, dedup_until > {self.now},
                started_at IS NULL AND expires_at <= COALESCE(finished_at, {self.now})
            FROM {self.table}
            WHERE queue = %(queue)s AND dedup_id = %(dedup_id)s {"FOR UPDATE" if locking else ""}
        """

    @abstractmethod
    def count_skipped(self) -> str:
        """Return SQL that increments `suppressed` of the job `id`, unless its row is locked."""

    # --- Finding lanes. These statements return the columns of claims.LaneRow.

    @abstractmethod
    def lanes(self, limited: bool, named_queues: bool) -> str:
        """Return SQL for the lanes (queue and priority) that have unblocked pending jobs.

        Paused queues are excluded.
        """

    @abstractmethod
    def limits_summary(self) -> str:
        """Return SQL for one summary row about limited jobs and their waiting lines.

        The row's `queue` is NULL, which distinguishes it from a lane.
        """

    def lanes_and_summary(self, named_queues: bool) -> str:
        """Return SQL for the lanes of jobs that are not limited, plus limits_summary()."""
        return f"{self.lanes(False, named_queues)} UNION ALL {self.limits_summary()}"

    def all_lanes(self, named_queues: bool) -> str:
        """Return SQL that selects the lanes of limited and other jobs in one statement."""
        return f"""
            SELECT * FROM ({self.lanes(False, named_queues)}) unlimited_lanes
            UNION ALL SELECT * FROM ({self.lanes(True, named_queues)}) limited_lanes
        """

    # --- Claiming. These statements return the columns of claims.ClaimedRow.

    def start_due(self) -> str:
        """Return SQL that starts and returns a lane's first due jobs without a concurrency key."""
        raise NotImplementedError("An UPDATE can't return its rows on this database.")

    @abstractmethod
    def lock_due(self, limited: bool) -> str:
        """Return SQL that locks a lane's first due jobs and selects them as if already started."""

    @abstractmethod
    def lock_by_id(self) -> str:
        """Like lock_due(), but for the single job in the `id` parameter."""

    @abstractmethod
    def start_locked(self) -> str:
        """Return SQL that marks the jobs in `ids` as running. They must be locked already."""

    @abstractmethod
    def select_claimed(self) -> str:
        """Return SQL that selects the running jobs that were claimed with `token`."""

    # --- Settling (storing the outcome of a run)

    def settle(self) -> str:
        """Return SQL that marks jobs as succeeded and returns their ids.

        Only jobs whose lease is still held are updated. Jobs with a requested rerun are
        skipped.
        """
        raise NotImplementedError("An UPDATE can't return its rows on this database.")
