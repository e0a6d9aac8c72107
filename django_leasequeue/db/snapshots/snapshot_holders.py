"""Find the transaction that keeps old row versions from being removed, or blocks a migration.

The views that show other sessions may be restricted, so each query here may be refused.
No statement's text is ever read, because it may contain secrets.
"""

import contextlib
import os
import time
from collections.abc import Sequence
from datetime import datetime
from typing import Any, Literal, NamedTuple

from django.db import DatabaseError, connections, transaction
from django.db.models import Model, QuerySet

from django_leasequeue.db.derived_connections import open_derived_connection
from django_leasequeue.db.errors import in_transaction, is_connection_lost


class SnapshotHolder(NamedTuple):
    """The holder of the oldest snapshot. A field is None if the role may not see it.

    - `id`: the id of a session or of a standby's session, or the name of a replication
      slot or prepared transaction.
    - `seconds`: the age of its transaction.
    - `xid`: on PostgreSQL, the oldest transaction id whose changes the holder may not see.
    """

    kind: Literal["session", "standby", "slot", "prepared", "unknown"]
    id: int | str | None = None
    user: str | None = None
    application: str | None = None
    database: str | None = None
    state: str | None = None
    seconds: float | None = None
    xid: str | None = None


def get_oldest_snapshot_holder(using: str) -> SnapshotHolder | None:
    """Return the holder of the oldest snapshot on a database server, or None if none is held.

    Its kind is "unknown" if the role may not see other sessions.
    """
    if connections[using].vendor == "postgresql":
        return _get_postgresql_holder(using)
    rows = _fetch_if_permitted(using, _INNODB_HOLDER_SQL)
    if rows is None:
        return SnapshotHolder("unknown")
    for session, user, database, state, seconds in rows:
        return SnapshotHolder("session", session, user, None, database, state, seconds)
    return None


# PostgreSQL hides `xact_start` from other roles. Without the performance schema, MySQL and
# MariaDB don't tell who locks a table.
_BLOCKING_SESSIONS_SQL = {
    "postgresql": [
        """SELECT pid, COALESCE(usename, backend_type), virtualtransaction FROM pg_stat_activity
        JOIN (SELECT DISTINCT pid, virtualtransaction FROM pg_locks) locks USING (pid)
        WHERE datname = CURRENT_DATABASE() AND pid <> PG_BACKEND_PID()
            AND COALESCE(xact_start < CLOCK_TIMESTAMP() - INTERVAL '1 s', NOT {snapshots})
            AND ({snapshots} AND backend_xmin IS NOT NULL OR pid IN (
                SELECT pid FROM pg_locks JOIN pg_class ON oid = relation
                WHERE granted AND relname LIKE '{table}' AND PG_TABLE_IS_VISIBLE(oid)))
        ORDER BY xact_start, pid"""
    ],
    "mysql": [
        f"""SELECT id, user, trx_started FROM information_schema.innodb_trx
        STRAIGHT_JOIN information_schema.processlist ON id = trx_mysql_thread_id
        WHERE id <> CONNECTION_ID() AND {condition} ORDER BY trx_started LIMIT 1"""
        for condition in (
            """id IN (SELECT processlist_id FROM performance_schema.metadata_locks
            JOIN performance_schema.threads ON thread_id = owner_thread_id
            WHERE object_schema = DATABASE() AND object_name LIKE '{table}')""",
            "db = DATABASE()",
        )
    ],
}


def get_blocking_sessions(using: str, table: str | None, snapshots: bool) -> list[Any]:
    """Return (id, user, transaction) for the oldest sessions that lock `table`.

    None stands for all of the queue's tables. With `snapshots`, sessions that hold a
    snapshot on PostgreSQL count too.
    """
    if connections[using].vendor == "postgresql":
        _fetch_if_permitted(using, "SELECT PG_STAT_CLEAR_SNAPSHOT()")
    for template in _BLOCKING_SESSIONS_SQL.get(connections[using].vendor, ()):
        sql = template.format(table=table or "leasequeue%", snapshots=snapshots)
        if rows := _fetch_if_permitted(using, sql):
            return rows
    return []


def _fetch_if_permitted(using: str, sql: str) -> list[Any] | None:
    """Return the rows of a query, or None if the server refuses it."""
    connection = connections[using]
    # On PostgreSQL, an error would abort the caller's transaction.
    needs_savepoint = connection.vendor == "postgresql" and in_transaction(connection)
    savepoint = (
        transaction.atomic(using) if needs_savepoint else contextlib.nullcontext()
    )
    try:
        with savepoint, connection.cursor() as cursor:
            cursor.execute(sql)
            return list(cursor.fetchall())
    except DatabaseError as error:
        if is_connection_lost(error, connection):
            raise
        return None


# --- PostgreSQL

# A snapshot only affects its own database, or all of them if it is a standby's. A
# transaction that has written affects all databases, because every new snapshot must
# treat it as running. A VACUUM's snapshot doesn't count, nor does this query's own.
# Parallel workers, including a VACUUM's, only share the snapshot of their leader.
_SESSIONS_SQL = """
SELECT CASE WHEN datid IS NULL THEN 'standby' ELSE 'session' END, pid::text, usename::text,
    application_name, datname::text, state, xact_start, held, held = backend_xid
FROM pg_stat_activity, LATERAL (
    SELECT CASE WHEN (datname = CURRENT_DATABASE() OR datid IS NULL)
            AND pid <> PG_BACKEND_PID() AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
            AND leader_pid IS NULL AND (backend_xid IS NULL OR AGE(backend_xmin) > AGE(backend_xid))
        THEN backend_xmin ELSE backend_xid END AS held
) oldest
"""
# A slot's `catalog_xmin` only affects the system catalogs.
_SLOTS_AND_PREPARED_SQL = """
SELECT 'slot', slot_name::text, NULL, NULL, NULL, NULL, NULL, xmin, FALSE
FROM pg_replication_slots
UNION ALL
SELECT 'prepared', gid, owner::text, NULL, database::text, NULL, prepared, transaction, TRUE
FROM pg_prepared_xacts
"""
# The oldest transaction that has written. Every role may read its id.
_OLDEST_WRITER_SQL = """
SELECT 'unknown', NULL, NULL, NULL, NULL, NULL, NULL::timestamptz,
    PG_SNAPSHOT_XMIN(PG_CURRENT_SNAPSHOT())::xid, TRUE
"""
# All snapshots that are taken while a writer runs hold its id too, so prefer the writer.
_OLDEST_HOLDER_SQL = """
SELECT kind, id, owner, application, database, state,
    DATE_PART('epoch', STATEMENT_TIMESTAMP() - began), held::text
FROM ({holders}) holders(kind, id, owner, application, database, state, began, held, is_writer)
WHERE held IS NOT NULL ORDER BY AGE(held) DESC, is_writer IS TRUE DESC, began LIMIT 1
"""


def _get_postgresql_holder(using: str) -> SnapshotHolder | None:
    if in_transaction(connections[using]):
        # A transaction would otherwise keep its first reading of pg_stat_activity.
        _fetch_if_permitted(using, "SELECT PG_STAT_CLEAR_SNAPSHOT()")
    for holders in (
        f"{_SESSIONS_SQL} UNION ALL {_SLOTS_AND_PREPARED_SQL}",
        _SESSIONS_SQL,
        _OLDEST_WRITER_SQL,
    ):
        rows = _fetch_if_permitted(using, _OLDEST_HOLDER_SQL.format(holders=holders))
        if rows is not None:
            break
    if not rows:
        return None
    holder = SnapshotHolder(*rows[0])
    has_pid = holder.kind in ("session", "standby")
    return holder._replace(id=int(rows[0][1])) if has_pid else holder


def filter_written_since(rows: QuerySet[Model], xid: str) -> QuerySet[Model]:
    """Return the rows that PostgreSQL's transaction `xid` or a later one has written."""
    return rows.extra(where=["AGE(xmin) <= AGE(%s::text::xid)"], params=[xid])


_LAST_FINISHED_JOB_SQL = """
SELECT AGE(job.xmin) <= AGE(%s::text::xid)
FROM UNNEST(%s::text[], %s::text[], %s::text[]) kinds(status, queue, task), LATERAL (
    SELECT xmin, finished_at FROM {table}
    WHERE status = kinds.status AND queue = kinds.queue AND task = kinds.task
        AND finished_at BETWEEN %s AND %s
    ORDER BY finished_at DESC, id DESC LIMIT 1
) job
ORDER BY job.finished_at DESC LIMIT 1
"""


def is_last_finished_job_written_since(
    rows: QuerySet[Model],
    kinds: Sequence[tuple[str, str, str]],
    period: tuple[datetime, datetime],
    xid: str,
) -> bool:
    """Return whether PostgreSQL's transaction `xid` or a later one wrote a period's last job.

    That is the job that finished last in `period`, among those with one of the (status,
    queue, task) in `kinds`.
    """
    if not kinds:
        return False
    connection = connections[rows.db]
    table = connection.ops.quote_name(rows.model._meta.db_table)
    columns = map(list, zip(*kinds, strict=True))
    with connection.cursor() as cursor:
        cursor.execute(
            _LAST_FINISHED_JOB_SQL.format(table=table), [xid, *columns, *period]
        )
        return any(is_written for (is_written,) in cursor.fetchall())


# --- MySQL and MariaDB

# Under READ COMMITTED, a snapshot lasts only as long as its statement. `trx_started` is
# in the time zone of the operating system, whatever the session's time zone is. Without
# STRAIGHT_JOIN, MySQL may return no rows instead of reporting the missing privilege.
_INNODB_HOLDER_SQL = """
SELECT id, user, db, command,
    IF(trx_isolation_level = 'READ COMMITTED', time, TIMESTAMPDIFF(
        SECOND, trx_started, CONVERT_TZ(UTC_TIMESTAMP(), '+00:00', 'SYSTEM')
    )) AS seconds
FROM information_schema.innodb_trx
STRAIGHT_JOIN information_schema.processlist ON id = trx_mysql_thread_id
WHERE id <> CONNECTION_ID() AND (
    trx_isolation_level IN ('REPEATABLE READ', 'SERIALIZABLE')
    OR trx_isolation_level = 'READ COMMITTED' AND trx_query IS NOT NULL AND trx_state = 'RUNNING'
)
ORDER BY seconds DESC LIMIT 1
"""


def estimate_lease_index_entries(rows: QuerySet[Model]) -> int:
    """Return InnoDB's estimate of the number of running jobs, which includes unpurged entries.

    Each run leaves such an entry in the lease index. The estimate reads a few pages and
    needs no privilege, but may be capped at half of the table's rows.
    """
    connection = connections[rows.db]
    table = connection.ops.quote_name(rows.model._meta.db_table)
    # With FORCE INDEX, MySQL would answer from its statistics without reading the index.
    with connection.cursor() as cursor:
        cursor.execute(
            f"EXPLAIN FORMAT=TRADITIONAL SELECT id FROM {table} "
            "USE INDEX (leasequeue_lease) WHERE status = 'running'"
        )
        names = [column[0] for column in cursor.description]
        return int(cursor.fetchone()[names.index("rows")] or 0)


# --- SQLite

_MAX_CHECKPOINT_ATTEMPTS, _CHECKPOINT_RETRY_SECONDS = 10, 0.01


def get_retained_wal_bytes(using: str, min_bytes: int) -> int:
    """Return how much of SQLite's write-ahead log a reader keeps from being checkpointed.

    Return 0 without a query if the whole file is smaller than `min_bytes`. Its size alone
    proves nothing, because the file doesn't shrink when the reader ends.
    """
    connection: Any = connections[using]
    try:
        path = os.path.realpath(connection.settings_dict["NAME"])
        if os.path.getsize(f"{path}-wal") < min_bytes:
            return 0
    except OSError:
        return 0
    # Use another connection, because a checkpoint can't run inside a transaction. A
    # passive checkpoint is what a commit would do, and blocks no reader or writer.
    with (
        contextlib.suppress(connection.Database.Error),
        contextlib.closing(open_derived_connection(connection)) as driver,
    ):
        [(page_size,)] = driver.execute("PRAGMA page_size")
        for _ in range(_MAX_CHECKPOINT_ATTEMPTS):
            [(is_busy, pages, copied)] = driver.execute(
                "PRAGMA wal_checkpoint(PASSIVE)"
            )
            if not is_busy:
                return int((pages - copied) * page_size)
            time.sleep(_CHECKPOINT_RETRY_SECONDS)
    return 0
