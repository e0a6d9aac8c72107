"""Fills the job table with a month of jobs: mostly succeeded, some pending, a few unusual."""

import json
import uuid
from datetime import UTC, datetime, timedelta

from django.db import connection

from benchmarks.rows import insert_jobs
from django_leasequeue.models import Job, Queue
from django_leasequeue.states import Status

MONTH = timedelta(days=30)
# The fractions of the jobs that are finished, pending and running.
FINISHED_SHARE, PENDING_SHARE, RUNNING_SHARE = 0.9, 0.0999, 0.0001

_TIMESTAMP_SQL = {
    "postgresql": "(sample.created_at + {n}::bigint * {step} * INTERVAL '1 microsecond')",
    "mysql": "(sample.created_at + INTERVAL {n} * {step} MICROSECOND)",
    "sqlite": (
        "STRFTIME('%Y-%m-%d %H:%M:%f000', sample.created_at, "
        "({n} * {step} / 1000000.0) || ' seconds')"
    ),
}


def populate(count: int) -> None:
    """Insert about `count` jobs and update the table's planner statistics."""
    step = int(MONTH / timedelta(microseconds=1) / count)
    began = datetime.now(UTC) - MONTH
    timestamp_sql = _TIMESTAMP_SQL[connection.vendor].format(n="n", step=step)
    expressions = _text_column_sql()
    ended = int(count * FINISHED_SHARE)
    status = (
        "CASE n % 100 WHEN 0 THEN 'failed' WHEN 1 THEN 'cancelled' ELSE 'succeeded' END"
    )
    common = {
        "queue": expressions["queue"],
        "task": expressions["task"],
        "args": expressions["args"],
        "dedup_id": expressions["dedup_id"],
        "group": expressions["group"],
        "created_at": timestamp_sql,
        "run_at": timestamp_sql,
    }
    # These three jobs have unique values, which only an index can find quickly.
    defaults = {"task": "noop", "queue": "q1", "run_at": began, "created_at": began}
    Job.objects.create(**{**defaults, "task": "rare", "queue": "rare"})
    Job.objects.create(**defaults, dedup_id="receipt:7")
    Job.objects.create(**defaults, group="small")
    times = {
        "started_at": timestamp_sql,
        "last_attempted_at": timestamp_sql,
        "finished_at": timestamp_sql,
    }
    scheduled = {
        "schedule": "CASE WHEN n % 1000 = 2 THEN 'nightly' END",
        "tick": f"CASE WHEN n % 1000 = 2 THEN {timestamp_sql} END",
    }
    insert_jobs(
        ended,
        sql={**common, **times, **scheduled, "status": status, "errors": _errors_sql()},
        created_at=began,
        status=Status.SUCCEEDED,
        finished_at=began,
        attempts=1,
        claims=1,
        worker="host:7:abc",
    )
    insert_jobs(int(count * PENDING_SHARE), ended, sql=common, created_at=began)
    insert_jobs(
        max(int(count * RUNNING_SHARE), 1),
        count,
        sql={**common, "started_at": timestamp_sql, "last_attempted_at": timestamp_sql},
        created_at=began,
        status=Status.RUNNING,
        processing_token=uuid.uuid4(),
        processing_until=began + MONTH * 2,
        worker="host:7:abc",
        claims=1,
    )
    Queue.objects.pause("q3", by="ann")
    with connection.cursor() as cursor:
        keyword = "TABLE " if connection.vendor == "mysql" else ""
        cursor.execute(f"ANALYZE {keyword}{Job._meta.db_table}")
        if connection.vendor == "mysql":
            cursor.fetchall()


def _errors_sql() -> str:
    """Return an SQL expression that gives each failed job one of three errors."""

    def literal(exception_class: str, message: str, function: str) -> str:
        frames = '  File "/srv/shop/shop/tasks.py", line 12, in run\n    call()\n' * 20
        traceback = (
            f"Traceback (most recent call last):\n{frames}"
            f'  File "/srv/shop/shop/tasks.py", line 46, in {function}\n    call()\n'
            f"{exception_class}: {message}\n"
        )
        entry = {
            "exception_class": f"builtins.{exception_class}",
            "message": message,
            "traceback": traceback,
            "attempt": 1,
            "at": datetime.now(UTC).isoformat(),
            "worker": "host:7:abc",
        }
        text = json.dumps([entry])
        if connection.vendor == "mysql":
            text = text.replace("\\", "\\\\")
        return f"'{text}'"

    return (
        "CASE WHEN n % 100 <> 0 THEN '[]' "
        f"WHEN n % 7 = 0 THEN {literal('KeyError', 'currency', 'convert')} "
        f"WHEN n % 7 = 1 THEN {literal('KeyError', 'country', 'add_tax')} "
        f"ELSE {literal('PermissionError', 'Card declined.', 'charge')} END"
    )


def _text_column_sql() -> dict[str, str]:
    """Return SQL expressions that compute the text columns from the row number `n`."""

    def concat(*parts: str) -> str:
        if connection.vendor == "mysql":
            return f"CONCAT({', '.join(parts)})"
        return " || ".join(parts)

    group_number = "(n DIV 200000)" if connection.vendor == "mysql" else "(n / 200000)"
    filler = "x" * 200
    key, group = concat("'key-'", "n"), concat("'import-'", group_number)
    return {
        "queue": concat("'q'", "n % 8"),
        "task": concat("'shop.tasks.task_'", "n % 24"),
        "args": concat("'[\"order-'", "n", f'\'","{filler}"]\''),
        "dedup_id": f"CASE WHEN n % 5 = 0 THEN {key} END",
        "group": f"CASE WHEN n % 10 = 0 THEN {group} END",
    }
