"""Find the job that holds a dedup id, and count the duplicate dispatches that were skipped."""

from __future__ import annotations

import random
import time
from typing import TYPE_CHECKING

from django.db import Error
from django.db.models import QuerySet

from django_leasequeue import clock
from django_leasequeue.db.errors import is_lock_timeout, is_transient
from django_leasequeue.db.queries.inserts import instance_from_values
from django_leasequeue.db.transactions import limit_busy_timeout
from django_leasequeue.db.vendors.statements import get_job_statements
from django_leasequeue.utils.private_api.querysets import get_select_columns

if TYPE_CHECKING:
    from django_leasequeue.models import Job


def find_job_by_dedup_id(
    rows: QuerySet[Job], queue: str, dedup_id: str, *, locking: bool = False
) -> Job | None:
    """Return the job in `queue` whose row has this dedup id, or None.

    The job is returned even if it no longer prevents duplicates. It gets two extra
    attributes: `in_window` (its `dedup_until` time hasn't passed yet) and
    `has_expired`.

    If `locking` is true, the row is read with FOR UPDATE. On MySQL and MariaDB, this
    also finds a row that was committed after the transaction's snapshot was taken.
    """
    statements = get_job_statements(rows)
    connection = statements.connection
    columns, fields = get_select_columns(rows.model, rows.db)
    sql = statements.select_by_dedup_id_sql(columns, locking)
    matches = statements.fetch(sql, {"queue": queue, "dedup_id": dedup_id})
    if not matches:
        return None
    row = matches[0]
    values = {}
    for value, (name, column, converters) in zip(row, fields, strict=False):
        if value is not None:  # Converters leave None unchanged.
            for converter in converters:
                value = converter(value, column, connection)
        values[name] = value
    job = instance_from_values(rows, values)
    vars(job).update(in_window=bool(row[-2]), has_expired=bool(row[-1]))
    return job


def record_skipped_duplicate(rows: QuerySet[Job], pk: int, seconds: float) -> bool:
    """Increment a job's count of skipped duplicate dispatches, and return whether it worked.

    While the row is locked, retry for up to `seconds` instead of waiting in the
    database's lock queue. Return False if the row stays locked or has been deleted.
    Call this outside a transaction.
    """
    statements = get_job_statements(rows)
    connection = statements.connection
    deadline = clock.now() + seconds
    pause = 0.001
    while True:
        with limit_busy_timeout(connection, 0):
            try:
                updated = (
                    statements.execute(
                        statements.record_skipped_duplicate_sql(), {"id": pk}
                    )
                    > 0
                )
            except Error as error:
                if not (
                    is_lock_timeout(error, connection)
                    or is_transient(error, connection)
                ):
                    raise
                updated = False
        if updated or clock.now() > deadline:
            return updated
        if not rows.filter(pk=pk).exists():
            return False
        time.sleep(random.uniform(pause / 2, pause))
        pause = min(pause * 2, 0.02)
