"""Measure memory and table growth: `python -m benchmarks.long_drain --n 1000000`.

One worker runs --n no-op jobs. After each tenth of them a table row is printed, with
the throughput since the previous row, the resident memory of the worker's processes
and, on PostgreSQL, the job table's dead tuples and size. The run stops after --seconds
at the latest. For comparison, --full-pages resets the storage parameters (such as
fillfactor) that the migrations set.
"""

import argparse

from benchmarks.harness.database import (
    django_database,
)
from benchmarks.harness.program import create_parser, run_program
from benchmarks.harness.workers import RUNJOBS, run_workers
from django_leasequeue import clock

MIB = 2**20
COLUMNS = ["jobs", "jobs/s", "worker MiB"]
POSTGRES_COLUMNS = ["dead tuples", "table MiB", "indexes MiB", "vacuums", "WAL B/job"]
_TABLE_STATS_SQL = """
SELECT n_dead_tup, pg_table_size(relid), pg_indexes_size(relid), autovacuum_count,
       pg_current_wal_insert_lsn() - '0/0'
FROM pg_stat_user_tables WHERE relname = %s
"""


def main() -> int:
    """Run the benchmark and print the table. Return 1 if a job ran twice."""
    options = parse_args()
    with django_database(options.db) as db_settings:
        return measure(db_settings, options)


def measure(db_settings, options) -> int:
    """Insert and run the jobs, printing a table row after each tenth of them."""
    from django.db import connection

    from benchmarks.harness import state
    from benchmarks.harness.rows import insert_jobs
    from django_leasequeue.db import reset_storage_parameters_sql

    if options.full_pages:
        for statement in reset_storage_parameters_sql(connection, state.JOB_TABLE):
            state.fetch(statement)
    insert_jobs(options.n)
    state.analyze(state.JOB_TABLE)
    head = COLUMNS + (POSTGRES_COLUMNS if connection.vendor == "postgresql" else [])
    print(f"{options.db} {state.server_version()}, {options.n} jobs\n")
    print(f"| {' | '.join(head)} |\n{'|---' * len(head)}|", flush=True)
    with run_workers(RUNJOBS, db_settings) as running:
        records = running.records
        running.wait_for(lambda: records.processes == 1)
        ran, (_, wal) = 0, table_stats(0, 0)
        records.release_workers()
        last = clock.now()
        deadline = last + options.seconds
        while ran < options.n and last < deadline:
            target = min(ran + max(options.n // 10, 1), options.n)
            wait_for_job_count(running, target, deadline)
            now, count = clock.now(), records.count
            postgres_cells, wal = table_stats(count - ran, wal)
            rate = f"{(count - ran) / (now - last):,.0f}"
            memory = f"{running.memory() / MIB:,.0f}"
            print(
                f"| {' | '.join([f'{count:,}', rate, memory, *postgres_cells])} |",
                flush=True,
            )
            ran, last = count, now
        numbers = [number for number, _ in records.all()]
    return int(len(numbers) != len(set(numbers)))


def wait_for_job_count(running, target: int, deadline: float) -> None:
    """Wait until `target` jobs have started or `deadline` passes. May raise WorkersNotReady."""
    running.wait_for(
        lambda: running.records.count >= target or clock.now() > deadline,
        deadline - clock.now() + 60,
    )


def table_stats(count: int, wal: float) -> tuple[list[str], float]:
    """Return the PostgreSQL cells of a table row and the current WAL position.

    `count` is the number of jobs that have run since the WAL position `wal`.
    """
    from django.db import connection

    from benchmarks.harness import state

    if connection.vendor != "postgresql":
        return [], 0
    ((dead, heap, indexes, vacuums, now),) = state.fetch(
        _TABLE_STATS_SQL, [state.JOB_TABLE]
    )
    sizes = [f"{size / MIB:,.0f}" for size in (heap, indexes)]
    per_job = f"{(float(now) - wal) / max(count, 1):,.0f}"
    return [f"{dead:,}", *sizes, str(vacuums), per_job], float(now)


def parse_args() -> argparse.Namespace:
    parser = create_parser(
        "long_drain", __doc__, db="postgres", n=1_000_000, seconds=900
    )
    add = parser.add_argument
    add("--full-pages", action="store_true", help="reset fillfactor (PostgreSQL)")
    return parser.parse_args()


if __name__ == "__main__":
    run_program(main)
