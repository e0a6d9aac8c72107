"""Minimal queues without leases, retries or guarantees, used as baselines.

`python -m benchmarks.floors driver` (or `orm`) starts a worker that claims 50 jobs,
runs them and marks them as finished, in a loop, using raw SQL (or querysets). With
`real` as the second argument, each job updates a row.
"""

import json
import sys
import time
from collections.abc import Callable
from datetime import UTC, datetime

import django

BATCH_SIZE = 50
TABLE = "benchmarks_floorjob"
# Seconds between two polls of an empty table.
POLL_SECONDS = 0.01

_NEXT_JOBS_SQL = (
    f"SELECT id, args FROM {TABLE} WHERE status = 0 "
    f"ORDER BY priority DESC, id LIMIT {BATCH_SIZE}"
)
_NEXT_IDS_SQL = _NEXT_JOBS_SQL.replace("id, args", "id", 1)
_START = f"UPDATE {TABLE} SET status = 1, started_at = CURRENT_TIMESTAMP WHERE id IN"
_FINISH = f"UPDATE {TABLE} SET status = 2, finished_at = CURRENT_TIMESTAMP WHERE id IN"
_CLAIMS = {
    "postgresql": f"{_START} ({_NEXT_IDS_SQL} FOR UPDATE SKIP LOCKED) RETURNING id, args",
    "sqlite": f"{_START} ({_NEXT_IDS_SQL}) RETURNING id, args",
}

# A claim function returns (id, args) pairs, and a finish function takes the ids.
Claim = Callable[[], list[tuple[int, dict]]]
Finish = Callable[[list[int]], None]


def raw_sql_operations() -> tuple[Claim, Finish]:
    """Return claim and finish functions that run raw SQL on the driver's connection."""
    from django.db import connection

    connection.ensure_connection()
    raw, vendor = connection.connection, connection.vendor

    def execute(sql: str) -> list:
        cursor = raw.cursor()
        cursor.execute(sql)
        rows = list(cursor.fetchall()) if cursor.description else []
        cursor.close()
        return rows

    def claim() -> list[tuple[int, dict]]:
        if vendor in _CLAIMS:
            rows = execute(_CLAIMS[vendor])
        else:
            execute("BEGIN")
            rows = execute(f"{_NEXT_JOBS_SQL} FOR UPDATE SKIP LOCKED")
            if rows:
                execute(f"{_START} ({_join_ids(pk for pk, _ in rows)})")
            execute("COMMIT")
        return [(pk, _parse_args_column(args)) for pk, args in rows]

    def finish(ids: list[int]) -> None:
        execute(f"{_FINISH} ({_join_ids(ids)})")

    return claim, finish


def orm_operations() -> tuple[Claim, Finish]:
    """Return claim and finish functions that use querysets."""
    from django.db import connection, transaction

    from benchmarks.models import FloorJob

    waiting = FloorJob.objects.filter(status=0).order_by("-priority", "id")
    if connection.features.has_select_for_update_skip_locked:
        waiting = waiting.select_for_update(skip_locked=True)

    def claim() -> list[tuple[int, dict]]:
        with transaction.atomic():
            jobs = list(waiting[:BATCH_SIZE])
            started = FloorJob.objects.filter(pk__in=[job.pk for job in jobs])
            if jobs:
                started.update(status=1, started_at=datetime.now(UTC))
        return [(job.pk, job.args) for job in jobs]

    def finish(ids: list[int]) -> None:
        done = FloorJob.objects.filter(pk__in=ids)
        done.update(status=2, finished_at=datetime.now(UTC))

    return claim, finish


def work(kind: str, job: str = "noop") -> None:
    """Claim and run jobs until the process is killed."""
    django.setup()
    from benchmarks.record import record_start
    from benchmarks.tasks import real

    run = real if job == "real" else record_start
    claim, finish = {"driver": raw_sql_operations, "orm": orm_operations}[kind]()
    while True:
        jobs = claim()
        for _, args in jobs:
            run(args["number"])
        if jobs:
            finish([pk for pk, _ in jobs])
        else:
            time.sleep(POLL_SECONDS)


def _join_ids(ids) -> str:
    return ", ".join(map(str, ids))


def _parse_args_column(args) -> dict:
    return json.loads(args) if isinstance(args, str | bytes) else args


if __name__ == "__main__":
    work(*sys.argv[1:])
