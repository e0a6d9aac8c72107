"""Helpers that reset and inspect the database from the benchmark's own connection."""

from django.db import connection

from django_leasequeue.models import Job

JOB_TABLE = Job._meta.db_table
_UNFINISHED_SQL = (
    f"SELECT 1 FROM {JOB_TABLE} WHERE status IN ('pending', 'running') LIMIT 1"
)


def delete_jobs() -> None:
    """Empty the job table."""
    command = "DELETE FROM" if connection.vendor == "sqlite" else "TRUNCATE TABLE"
    fetch(f"{command} {JOB_TABLE}")


def analyze(table: str) -> None:
    """Update the planner statistics of a table that has just been filled."""
    command = "ANALYZE TABLE" if connection.vendor == "mysql" else "ANALYZE"
    fetch(f"{command} {table}")


def has_unfinished_jobs() -> bool:
    """Return whether the job table contains an unfinished job."""
    return bool(fetch(_UNFINISHED_SQL))


def read_counters() -> dict[str, float]:
    """Return the server's cumulative statement count and WAL bytes, where available."""
    if connection.vendor == "postgresql":
        (row,) = fetch("SELECT pg_current_wal_insert_lsn() - '0/0'")
        return {"WAL bytes": float(row[0]), **_statements()}
    if connection.vendor == "mysql":
        (row,) = fetch("SHOW GLOBAL STATUS LIKE 'Questions'")
        return {"statements": float(row[1])}
    return {}


def _statements() -> dict[str, float]:
    if fetch("SHOW shared_preload_libraries") == [("",)]:
        return {}
    fetch("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
    (row,) = fetch("SELECT sum(calls) FROM pg_stat_statements")
    return {"statements": float(row[0])}


def counters_per_job(before: dict[str, float], count: int) -> dict[str, float]:
    """Return the increase of each server counter since `before`, divided by `count` jobs."""
    now = read_counters()
    return {name: (now[name] - before[name]) / count for name in before}


def server_version() -> str:
    """Return the version of the database server."""
    if connection.vendor == "postgresql":
        return fetch("SHOW server_version")[0][0].split()[0]
    name = "sqlite_version" if connection.vendor == "sqlite" else "version"
    return fetch(f"SELECT {name}()")[0][0]


def fetch(sql: str, parameters=None) -> list:
    """Execute a statement and return its rows, or an empty list if it has no result set."""
    with connection.cursor() as cursor:
        cursor.execute(sql, parameters)
        return list(cursor.fetchall()) if cursor.description else []
