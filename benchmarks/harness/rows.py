"""Inserts a million jobs in seconds by copying a template row with INSERT ... SELECT."""

from datetime import UTC, datetime
from typing import Any
from uuid import uuid4

from django.db import connection

from django_leasequeue.models import Job

# Maximum rows per INSERT, which is as many numbers as _NUMBERS_SQL can generate.
MAX_ROWS_PER_INSERT = 1_000_000

# Generates consecutive numbers with a cross join, to stay within every database's recursion limit.
_NUMBERS_SQL = """
WITH RECURSIVE digits(d) AS (SELECT 0 UNION ALL SELECT d + 1 FROM digits WHERE d < 999)
SELECT {first} + 1000 * a.d + b.d AS n FROM digits a CROSS JOIN digits b
WHERE a.d <= {steps} AND 1000 * a.d + b.d < {rows}
"""


def insert_jobs(count: int, **values: Any) -> None:
    """Insert `count` no-op jobs, numbered from 0.

    The jobs are pending and due, unless `values` overrides those fields.
    """
    now = datetime.now(UTC)
    defaults = {"task": "noop", "queue": "default", "run_at": now, "created_at": now}
    sample = Job.objects.create(**{**defaults, **values})
    number = (
        "CONCAT('[', n, ']')" if connection.vendor == "mysql" else "'[' || n || ']'"
    )
    expressions = {"args": number}
    quote = connection.ops.quote_name
    fields = [field for field in Job._meta.concrete_fields if not field.primary_key]
    columns = ", ".join(quote(field.column) for field in fields)
    cells = ", ".join(
        expressions.get(field.name, f"sample.{quote(field.column)}") for field in fields
    )
    with connection.cursor() as cursor:
        for start in range(0, count, MAX_ROWS_PER_INSERT):
            rows = min(MAX_ROWS_PER_INSERT, count - start)
            numbers = _NUMBERS_SQL.format(
                first=start, steps=(rows - 1) // 1000, rows=rows
            )
            cursor.execute(
                f"INSERT INTO {Job._meta.db_table} ({columns}) SELECT {cells} "
                f"FROM ({numbers}) numbers CROSS JOIN {Job._meta.db_table} sample "
                f"WHERE sample.id = {sample.pk} ORDER BY n"
            )
    sample.delete()


def insert_and_finish_jobs(count: int) -> None:
    """Insert `count` jobs, and leave the two dead rows of each job's claim and outcome."""
    now = datetime.now(UTC)
    insert_jobs(count)
    Job.objects.filter(status="pending").update(
        status="running", processing_token=uuid4(), processing_until=now
    )
    Job.objects.filter(status="running").update(
        status="succeeded",
        processing_token=None,
        processing_until=None,
        finished_at=now,
    )
