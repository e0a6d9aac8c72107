"""Insert the record of a completed step.

A task waits for this statement after each step. It is raw SQL because the ORM would take
longer to build it than the database takes to run it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from django.db.models import QuerySet

from django_leasequeue.db.vendors.statements import get_job_statements

if TYPE_CHECKING:
    from django_leasequeue.models import Job


def insert_step(rows: QuerySet[Job], values: Mapping[str, Any]) -> bool:
    """Lock a job's row and insert a step. Return False if the row is locked or the lease lost.

    `values` has the job's `id`, its lease `token` in hex, the seconds of the lease that must
    remain as `buffer`, and the step's `name`, `seconds`, and encoded `result` and `details`.
    """
    statements = get_job_statements(rows)
    vendor = statements.connection.vendor
    # filter_by_ids() explains the index hint, the unused id 0 and IS TRUE.
    by_id = "WHERE id = %(id)s"
    if vendor == "mysql":
        by_id = "FORCE INDEX (PRIMARY) WHERE id IN (0, %(id)s)"
    sql = f"""
        INSERT INTO leasequeue_step
            (job_id, round, attempt, worker, recorded_at, name, seconds, result, details)
        SELECT id, round, attempts + 1, worker, {statements.now_sql},
            %(name)s, %(seconds)s, %(result)s, %(details)s
        FROM {statements.table} {by_id} AND (
            processing_token = %(token)s AND status = 'running'
            AND {statements.seconds_until_sql("processing_until")} > %(buffer)s) IS TRUE
        {"" if vendor == "sqlite" else statements.for_update_clause}
    """
    if vendor == "postgresql":
        sql += "RETURNING 1"
        return bool(statements.fetch_as_prepared_statement(sql, values))
    return bool(statements.execute(sql, values))
