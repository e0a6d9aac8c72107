"""The system check for rows that a future job would inherit, because they name its id.

No constraint ties these rows to their job, so they survive when the job table is
truncated or left out of a dump. Some also outlive a pruned job. That is harmless
unless the database generates the same id again.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from django.core.checks import CheckMessage
from django.db import Error, connections
from django.db.models import Max, Model, QuerySet

from django_leasequeue.checks import make_check_message
from django_leasequeue.checks.servers import fetch_rows
from django_leasequeue.models import (
    Dependency,
    GroupWait,
    Job,
    Schedule,
    SkippedMember,
    StackRequest,
    Step,
    Submission,
    WaitingJob,
)
from django_leasequeue.models.expiry import Expiry

# Each of these columns begins an index, or is in a small table. Slots.holders is left
# out, since it is JSON, and an outdated entry can only delay a job.
JOB_ID_COLUMNS: list[tuple[type[Model], str]] = [
    (Step, "job_id"),
    (Dependency, "job_id"),
    (Dependency, "predecessor_id"),
    (GroupWait, "job_id"),
    (SkippedMember, "job_id"),
    (Expiry, "job_id"),
    (WaitingJob, "job"),
    (Schedule, "last_job"),
    (StackRequest, "job_id"),
    (Submission, "job"),
]
# The tables whose rows decide when and whether a new job with an old id runs.
_INHERITED_TABLES = {model._meta.db_table for model in (Dependency, GroupWait, Expiry)}


def check_job_ids(alias: str) -> Iterator[CheckMessage]:
    """Warn if rows name job ids that the database has yet to generate."""
    connection, table = connections[alias], Job._meta.db_table
    # Outages and missing tables are reported elsewhere.
    with suppress(Error):
        # Read the rows first, so that the counter is past any job dispatched meanwhile.
        named = [
            (_get_highest(model, column, alias), model._meta.db_table)
            for model, column in JOB_ID_COLUMNS
        ]
        highest, _ = max(named)
        if highest <= _get_highest(Job, "pk", alias):
            return
        next_id = _read_next_id(connection, table)
        if next_id is None or highest < next_id:
            return
        tables = sorted({name for pk, name in named if pk >= next_id})
        statements = _get_sql_to_skip_ids(connection, table, highest) + [
            # Nothing else would ever delete these rows.
            f"DELETE FROM {name} WHERE job_id NOT IN (SELECT id FROM {table})"
            for name in (Dependency._meta.db_table, Step._meta.db_table)
            if name in tables
        ]
        text = (
            f"New jobs in database {alias!r} will take over rows of old jobs in "
            f"{', '.join(tables)}: these name ids up to {highest}, but the next id is "
            f"{next_id}. The job table may have been truncated, or left out of a dump. "
        )
        if next_id > 1:
            text += (
                "Jobs that were dispatched since then may already have such rows, so "
                "remove those jobs and dispatch them again after this repair. "
            )
        text += "Run the following SQL before the next dispatch."
        yield make_check_message(
            "W131",
            text,
            ";\n".join(statements) + ";",
            stops_worker=not _INHERITED_TABLES.isdisjoint(tables),
        )


def _get_highest(model: type[Model], column: str, alias: str) -> int:
    return QuerySet(model, using=alias).aggregate(pk=Max(column))["pk"] or 0


def _read_next_id(connection: Any, table: str) -> int | None:
    """Return the table's next id without using it up, or None if the server doesn't tell."""
    if connection.vendor == "mysql":
        # MySQL caches the value in information_schema. In ANSI mode, this shows no options.
        [[_, definition]] = fetch_rows(connection, f"SHOW CREATE TABLE {table}")
        match = re.search(r"ENGINE=\w+(?: AUTO_INCREMENT=(\d+))?", definition)
        return int(match[1] or 1) if match else None
    if connection.vendor == "sqlite":
        sql = "SELECT COALESCE(MAX(seq), 0) + 1 FROM sqlite_sequence WHERE name = %s"
        return int(fetch_rows(connection, sql, table)[0][0])
    sql = (
        "SELECT name FROM PG_GET_SERIAL_SEQUENCE(%s, 'id') AS name "
        "WHERE HAS_SEQUENCE_PRIVILEGE(name, 'SELECT')"
    )
    for [sequence] in fetch_rows(connection, sql, table):
        sql = f"SELECT last_value + is_called::int FROM {sequence}"
        return int(fetch_rows(connection, sql)[0][0])
    return None


def _get_sql_to_skip_ids(connection: Any, table: str, highest: int) -> list[str]:
    """Return the statements after which the table generates only ids above `highest`."""
    if connection.vendor == "mysql":
        return [f"ALTER TABLE {table} AUTO_INCREMENT = {highest + 1}"]
    if connection.vendor == "sqlite":
        return [
            f"DELETE FROM sqlite_sequence WHERE name = '{table}'",
            f"INSERT INTO sqlite_sequence VALUES ('{table}', {highest})",
        ]
    return [
        f"SELECT SETVAL(name, GREATEST(NEXTVAL(name), {highest})) "
        f"FROM PG_GET_SERIAL_SEQUENCE('{table}', 'id') AS name"
    ]
