"""Find the job that holds a dedup id, and count the dispatches that were skipped because of it."""

from __future__ import annotations

import contextlib
import random
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

from django.db import Error
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import QuerySet

from django_leasequeue import clock
from django_leasequeue.db.errors import is_lock_wait, is_transient
from django_leasequeue.db.inserts import loaded
from django_leasequeue.db.statements import get_statements
from django_leasequeue.private_api.querysets import get_select_columns

if TYPE_CHECKING:
    from django_leasequeue.models import Job


def find_holder(
    rows: QuerySet[Job], queue: str, dedup_id: str, *, locking: bool = False
) -> Job | None:
    """Return the job whose row has this dedup id, whether or not it still holds the id.

    The job has the annotations of dedup.with_window(). `locking` makes this a locking read, which
    on InnoDB also sees rows that the transaction's snapshot hides.
    """
    statements = get_statements(rows)
    connection = statements.connection
    columns, fields = get_select_columns(rows.model, rows.db)
    sql = statements.find_holder(columns, locking)
    found = statements.fetch(sql, {"queue": queue, "dedup_id": dedup_id})
    if not found:
        return None
    row = found[0]
    values = {}
    for value, (name, column, steps) in zip(row, fields, strict=False):
        if value is not None:  # which every step leaves as it is
            for step in steps:
                value = step(value, column, connection)
        values[name] = value
    job = loaded(rows, values)
    vars(job).update(in_window=bool(row[-2]), has_expired=bool(row[-1]))
    return job


def count_skipped(rows: QuerySet[Job], pk: int, seconds: float) -> bool:
    """Count a dispatch that a job has answered, unless the job's row stays locked.

    Tries for so many `seconds`, without ever queueing for the lock. Returns whether it was
    done; not if the row has been removed. For use outside a transaction.
    """
    statements = get_statements(rows)
    connection = statements.connection
    deadline = clock.now() + seconds
    pause = 0.001
    while True:
        with _without_busy_timeout(connection):
            try:
                done = statements.execute(statements.count_skipped(), {"id": pk}) > 0
            except Error as error:
                if not (
                    is_lock_wait(error, connection) or is_transient(error, connection)
                ):
                    raise
                done = False
        if done or clock.now() > deadline:
            return done
        if not rows.filter(pk=pk).exists():
            return False
        time.sleep(random.uniform(pause / 2, pause))
        pause = min(pause * 2, 0.02)


@contextlib.contextmanager
def _without_busy_timeout(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Have SQLite raise at once when its file is locked, instead of waiting."""
    if connection.vendor != "sqlite":
        yield
        return
    with connection.cursor() as cursor:
        cursor.execute("PRAGMA busy_timeout")
        (usual,) = cursor.fetchone()
        try:
            cursor.execute("PRAGMA busy_timeout = 0")
            yield
        finally:
            cursor.execute(f"PRAGMA busy_timeout = {usual}")
