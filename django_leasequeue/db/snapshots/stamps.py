"""Tell which rows of a PostgreSQL table have changed since an earlier query.

An index keeps the entries of finished jobs until a vacuum, and for as long as any
snapshot is old enough to see them. These dead entries lie at the front of the indexes
that workers poll, so each poll would read them all. A worker therefore remembers where
it found the first live entry, and starts there next time (lane_tracker.py and
deadline_tracker.py).

A row can appear before that position at any time, and from any writer. So a trigger
stamps each row with the id of the transaction that moves it, in the indexed column
`changed_xid`. The rows that have changed since a query are those whose transaction was
not visible in that query's snapshot. This needs no clock and no notification, and holds
however late a transaction commits.

The column is not a field of the models, because only the trigger writes it.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import DateTimeField, Expression, Value
from django.db.models.functions import Cast

from django_leasequeue import clock
from django_leasequeue.db.schema.definitions import drop_index_sql, qualify_name
from django_leasequeue.db.vendors.base import BaseJobStatements
from django_leasequeue.states import NOT_BLOCKED_STATES, to_sql_list

EXPIRY_TABLE = "leasequeue_expiry"
_TRIGGER = "leasequeue_stamp"
# These conditions imply that of no other index, so a query that uses one of them can't
# be planned as a scan of the dead entries that it is meant to avoid.
IS_CLAIMABLE_SQL = (
    f"status = 'pending' AND blocked IN ({to_sql_list(NOT_BLOCKED_STATES)})"
)
HAS_LEASE_SQL = "processing_until IS NOT NULL"

# The columns that decide where a job is in the indexes that workers poll, and how it is
# claimed. Other updates keep the stamp, so that they needn't write to any index.
_POSITION_COLUMNS = (
    "status",
    "blocked",
    "suspect",
    "queue",
    "priority",
    "run_at",
    "id",
    "processing_until",
    "concurrency_key",
    "limits",
)
# The columns are compared in the function. PostgreSQL would parse a WHEN clause again
# for each statement, and would refuse to alter the columns that it names.
_JOB_MOVED_SQL = "NEW.finished_at IS NULL AND ({}) IS DISTINCT FROM ({})".format(
    *(
        ", ".join(f"{row}.{column}" for column in _POSITION_COLUMNS)
        for row in ("NEW", "OLD")
    )
)
# Seconds after which a tracker reads an index from its start although nothing is known
# to be wrong. This limits the harm of a change that bypassed the trigger.
FULL_SCAN_INTERVAL_SECONDS = 3600.0


class _StampedTable(NamedTuple):
    name: str
    function: str
    stamp_condition: str
    # The condition of each index on the stamp, by the name of the index.
    indexes: Mapping[str, str]


def _get_stamped_tables(
    connection: BaseDatabaseWrapper, job_table: str
) -> list[_StampedTable]:
    if connection.vendor != "postgresql":
        return []
    return [
        _StampedTable(
            connection.ops.quote_name(job_table),
            qualify_name(connection, job_table, "leasequeue_stamp_job"),
            _JOB_MOVED_SQL,
            {
                "leasequeue_claim_changed": IS_CLAIMABLE_SQL,
                "leasequeue_lease_changed": HAS_LEASE_SQL,
            },
        ),
        _StampedTable(
            EXPIRY_TABLE,
            qualify_name(connection, EXPIRY_TABLE, "leasequeue_stamp_expiry"),
            "TRUE",
            {"leasequeue_expiry_changed": "TRUE"},
        ),
    ]


def create_stamps_sql(connection: BaseDatabaseWrapper, job_table: str) -> Iterator[str]:
    """Yield the SQL that adds the stamps on PostgreSQL. It can be run again if interrupted."""
    concurrently = "" if connection.in_atomic_block else "CONCURRENTLY"
    for table in _get_stamped_tables(connection, job_table):
        yield f"ALTER TABLE {table.name} ADD COLUMN IF NOT EXISTS changed_xid xid8"
        for index, condition in table.indexes.items():
            # An interrupted build leaves an invalid index behind.
            yield drop_index_sql(connection, table.name, index)
            # IS NOT NULL keeps the planner from choosing the index for other queries.
            yield (
                f"CREATE INDEX {concurrently} {index} ON {table.name} (changed_xid) "
                f"WHERE changed_xid IS NOT NULL AND {condition}"
            )
        yield f"""
            CREATE OR REPLACE FUNCTION {table.function}() RETURNS trigger LANGUAGE plpgsql AS $$
            BEGIN
                IF {table.stamp_condition} THEN
                    NEW.changed_xid := pg_catalog.pg_current_xact_id();
                END IF;
                RETURN NEW;
            END $$
        """
        # The trigger comes last, because workers take it as proof that the rest exists.
        # ALWAYS includes the writes of logical replication and of tools that skip triggers.
        yield f"""DO $$ BEGIN
            CREATE OR REPLACE TRIGGER {_TRIGGER} BEFORE INSERT OR UPDATE ON {table.name}
            FOR EACH ROW EXECUTE FUNCTION {table.function}();
            ALTER TABLE {table.name} ENABLE ALWAYS TRIGGER {_TRIGGER};
        END $$"""


def drop_stamps_sql(connection: BaseDatabaseWrapper, job_table: str) -> Iterator[str]:
    """Yield the SQL that removes what create_stamps_sql() has added."""
    for table in _get_stamped_tables(connection, job_table):
        yield f"DROP TRIGGER IF EXISTS {_TRIGGER} ON {table.name}"
        yield f"DROP FUNCTION IF EXISTS {table.function}()"
        yield f"ALTER TABLE {table.name} DROP COLUMN IF EXISTS changed_xid"


def recompile_stamp_function_sql(
    connection: BaseDatabaseWrapper, job_table: str
) -> list[str]:
    """Return the SQL that makes open sessions adapt to new types of the job's columns."""
    if connection.vendor != "postgresql":
        return []
    function = qualify_name(connection, job_table, "leasequeue_stamp_job")
    return [
        f"""
        DO $$ BEGIN
            IF TO_REGPROC($name${function}$name$) IS NOT NULL THEN
                ALTER FUNCTION {function}() VOLATILE;
            END IF;
        END $$
        """
    ]


def changed_rows_sql(
    columns: str, table: str, condition: str, limit: str = "ALL"
) -> str:
    """Return SQL that selects the rows that were stamped since the `snapshot` parameter.

    `condition` must be that of an index on the stamp. The first branch reads the
    transactions that were too new for the snapshot, and the second those that were in
    progress and have ended since. The rows of a transaction that stays open are
    therefore not read again and again.
    """
    snapshot = "(SELECT %(snapshot)s::pg_snapshot)"
    return f"""
        (SELECT {columns} FROM {table}
         WHERE {condition} AND changed_xid >= PG_SNAPSHOT_XMAX({snapshot})
            AND changed_xid < PG_SNAPSHOT_XMAX(PG_CURRENT_SNAPSHOT())
         ORDER BY changed_xid LIMIT {limit})
        UNION ALL
        SELECT changed.* FROM PG_SNAPSHOT_XIP({snapshot}) xip(xid)
        CROSS JOIN LATERAL (
            SELECT {columns} FROM {table} WHERE {condition} AND changed_xid = xip.xid
            LIMIT {limit} OFFSET 0
        ) changed
        WHERE PG_VISIBLE_IN_SNAPSHOT(xip.xid, PG_CURRENT_SNAPSHOT())
    """


def time_from_text(text: str) -> Expression:
    """Return an expression for a remembered time. Text is exact, and can hold "infinity"."""
    return Cast(Value(text), DateTimeField())


def can_track_changes(connection: BaseDatabaseWrapper) -> bool:
    """Return whether a ChangeTracker can be used on this connection now."""
    # A snapshot doesn't tell which of its own transaction's writes it has seen.
    return connection.vendor == "postgresql" and connection.get_autocommit()


class _Checkpoint(NamedTuple):
    """The first two columns of a tracker's query."""

    # A value that changes when stamps may be missing or commits may have been lost. It
    # is None while the trigger is missing or disabled.
    generation: str | None
    # The query's snapshot, as "xmin:xmax:xip_list".
    snapshot: str

    def continues(self, earlier: "_Checkpoint") -> bool:
        """Return whether the stamps show all changes since `earlier`."""
        xmax, earlier_xmax = (
            int(checkpoint.snapshot.split(":")[1]) for checkpoint in (self, earlier)
        )
        return self.generation == earlier.generation and xmax >= earlier_xmax


class ChangeTracker:
    """Runs a recurring query that only needs to read what has changed since its last run."""

    def __init__(self) -> None:
        self._checkpoint: _Checkpoint | None = None
        self._next_full_scan_at = 0.0
        self.full_scan_seconds = 0.0

    @staticmethod
    def checkpoint_sql(statements: BaseJobStatements, *tables: str) -> str:
        """Return the columns with which both of a tracker's queries must begin."""
        # A failover or a restart changes the start time. Recovery from a crash only
        # resets the statistics, which are slow to read before PostgreSQL 15. A standby's
        # snapshots omit the transactions in progress, so its promotion counts too.
        # Disabling and enabling the trigger changes the xmin of its row.
        has_fast_statistics = statements.connection.pg_version >= 150000  # type: ignore[attr-defined]
        reset_at = (
            "PG_STAT_GET_BGWRITER_STAT_RESET_TIME()" if has_fast_statistics else "NULL"
        )
        triggers = " || ".join(
            f"""(SELECT xmin::text || ' ' FROM pg_trigger WHERE tgrelid = '{table}'::regclass
                 AND tgname = '{_TRIGGER}' AND tgenabled IN ('A', 'O'))"""
            for table in tables
        )
        return f"""
            {triggers} || CONCAT(PG_POSTMASTER_START_TIME(), {reset_at}, PG_IS_IN_RECOVERY()),
            PG_CURRENT_SNAPSHOT()::text
        """

    def fetch_changes(
        self, statements: BaseJobStatements, sql: str, values: Mapping[str, Any]
    ) -> list[Sequence[Any]] | None:
        """Run the query that reads only changes. Return None if a full scan is needed instead."""
        # After an error, start afresh: the server may have crashed, or lost the column.
        earlier, self._checkpoint = self._checkpoint, None
        if (
            earlier is None
            or earlier.generation is None
            or clock.now() >= self._next_full_scan_at
        ):
            return None
        rows = statements.fetch_as_prepared_statement(
            sql, {**values, "snapshot": earlier.snapshot}
        )
        checkpoint = _Checkpoint(*rows[0][:2])
        if not checkpoint.continues(earlier):
            return None
        self._checkpoint = checkpoint
        return [row[2:] for row in rows]

    def fetch_all(
        self, statements: BaseJobStatements, sql: str, values: Mapping[str, Any]
    ) -> list[Sequence[Any]]:
        """Run the query that reads the indexes from their start."""
        self._checkpoint, began = None, clock.now()
        rows = statements.fetch_as_prepared_statement(sql, values)
        self._checkpoint = _Checkpoint(*rows[0][:2])
        self.full_scan_seconds = clock.now() - began
        self._next_full_scan_at = began + FULL_SCAN_INTERVAL_SECONDS
        return [row[2:] for row in rows]
