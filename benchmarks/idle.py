"""Measure the cost of an idle worker: `python -m benchmarks.idle`.

Runs one worker (a supervisor and a child) with default settings on a temporary server,
and waits until its startup work is over. Prints the statements per second that the
server counted, and the CPU usage of the worker and of the server as a share of one
core. The server has background work of its own, so its usage is also measured without a
worker. Requires /proc.
"""

import argparse
import contextlib
import time
from collections.abc import Iterator
from typing import Any

from benchmarks.harness.database import temporary_database_and_server
from benchmarks.harness.program import create_parser, run_program
from benchmarks.harness.workers import RUNJOBS, process_tree_cpu_seconds, run_workers
from django_leasequeue import clock

KINDS = ("postgres", "mariadb", "mysql")
# These queries count themselves, so the difference of two readings is one too high.
STATEMENT_COUNT_SQL = {
    "postgres": "SELECT 0, sum(calls) FROM pg_stat_statements",
    "mariadb": "SHOW GLOBAL STATUS LIKE 'Questions'",
    "mysql": "SHOW GLOBAL STATUS LIKE 'Questions'",
}
WORKER_REGISTERED_SQL = "SELECT 1 FROM leasequeue_worker"


def main() -> int:
    """Run the benchmark, print the table and return the exit code."""
    options = parse_args()
    print(
        "| server | statements/s | worker | server with worker | server without worker |"
    )
    print("|---|---|---|---|---|", flush=True)
    for kind in options.db:
        with temporary_database_and_server(kind) as (db_settings, server):
            cells = measure(kind, db_settings, server.process.pid, options)
        print(f"| {' | '.join([kind, *cells])} |", flush=True)
    return 0


def measure(
    kind: str, db_settings: dict[str, Any], server_pid: int, options: argparse.Namespace
) -> list[str]:
    """Measure one database server and return the cells of its table row."""
    seconds = options.seconds
    with driver_cursor(kind, db_settings) as cursor:
        _, server_only = sample_usage(seconds, cursor, kind, [server_pid])
        with run_workers(RUNJOBS, db_settings) as running:
            running.wait_for(
                lambda: cursor.execute(WORKER_REGISTERED_SQL) and cursor.fetchone()
            )
            time.sleep(options.settling)
            [worker] = running.pids
            statements, shares = sample_usage(
                seconds, cursor, kind, [worker, server_pid]
            )
    return [f"{statements:.2f}", *(f"{share:.2%}" for share in [*shares, *server_only])]


def sample_usage(
    seconds: float, cursor, kind: str, roots: list[int]
) -> tuple[float, list]:
    """Return the statements per second and each process tree's CPU usage over `seconds`."""
    began, counted = clock.now(), count_statements(cursor, kind)
    before = [process_tree_cpu_seconds(root) for root in roots]
    time.sleep(seconds)  # This is the measurement interval.
    after = [process_tree_cpu_seconds(root) for root in roots]
    counted, took = count_statements(cursor, kind) - counted - 1, clock.now() - began
    return counted / took, [(b - a) / took for a, b in zip(before, after, strict=True)]


@contextlib.contextmanager
def driver_cursor(kind: str, db_settings: dict[str, Any]) -> Iterator[Any]:
    """Yield a raw driver cursor that can read the server's statement counters."""
    params = {
        "host": db_settings["HOST"],
        "port": int(db_settings["PORT"]),
        "user": db_settings["USER"],
    }
    if kind == "postgres":
        import psycopg

        with psycopg.connect(
            dbname=db_settings["NAME"], autocommit=True, **params
        ) as pg_connection:
            pg_connection.execute("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
            yield pg_connection.cursor()
        return
    import MySQLdb

    params["database"] = db_settings["NAME"]
    with contextlib.closing(
        MySQLdb.connect(autocommit=True, **params)
    ) as mysql_connection:
        yield mysql_connection.cursor()


def count_statements(cursor, kind: str) -> int:
    """Return the number of statements that the server has executed."""
    cursor.execute(STATEMENT_COUNT_SQL[kind])
    return int(cursor.fetchone()[1])


def parse_args() -> argparse.Namespace:
    parser = create_parser("idle", __doc__, seconds=60)
    add = parser.add_argument
    add("--db", nargs="+", choices=KINDS, default=KINDS, help="servers (default: all)")
    # On MySQL and MariaDB, a worker polls more often during its first ten seconds.
    until = "seconds to wait for the worker's startup work to finish (20)"
    add("--settling", type=float, default=20.0, help=until)
    return parser.parse_args()


if __name__ == "__main__":
    run_program(main)
