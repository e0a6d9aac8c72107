"""Manages a PostgreSQL database for each compared system and reads the server's counters."""

from typing import Any

import psycopg


class PostgresAdmin:
    """Administers the PostgreSQL server that a DATABASES entry points to."""

    def __init__(self, db_settings: dict[str, Any]) -> None:
        self._db_settings = db_settings
        self._admin = self.connect(db_settings)
        self._admin.execute("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
        self._wal = "0/0"

    def connect(self, db_settings: dict[str, Any]) -> psycopg.Connection:
        """Return an autocommit connection to the given database."""
        params = {
            "host": db_settings["HOST"],
            "port": db_settings["PORT"],
            "user": db_settings["USER"],
        }
        return psycopg.connect(dbname=db_settings["NAME"], autocommit=True, **params)

    def create_database(self, name: str) -> dict[str, Any]:
        """Create a database for the named system and return its DATABASES entry."""
        self._admin.execute(f"CREATE DATABASE peer_{name}")
        # Use persistent connections, as a production site would.
        return {**self._db_settings, "NAME": f"peer_{name}", "CONN_MAX_AGE": None}

    def add_rows(self, db_settings: dict[str, Any], count: int) -> None:
        """Create one row for each of `count` jobs to update, replacing any existing rows."""
        with self.connect(db_settings) as connection:
            connection.execute("TRUNCATE peers_row")
            connection.execute(
                "INSERT INTO peers_row (id, changes)"
                " SELECT n, 0 FROM generate_series(0, %s - 1) n",
                (count,),
            )

    def empty(self, db_settings: dict[str, Any], tables: tuple[str, ...]) -> None:
        """Delete all jobs of a system by truncating its tables."""
        with self.connect(db_settings) as connection:
            for table in tables:
                connection.execute(f"TRUNCATE {table} CASCADE")
            connection.execute("CHECKPOINT")

    def analyze(self, db_settings: dict[str, Any]) -> None:
        """Update the planner statistics, as autovacuum would within a minute."""
        with self.connect(db_settings) as connection:
            connection.execute("ANALYZE")

    def reset_counters(self) -> None:
        """Reset the statement counts and remember the current WAL position."""
        self._admin.execute("SELECT pg_stat_statements_reset()")
        (self._wal,) = self._fetch_row("SELECT pg_current_wal_insert_lsn()::text")

    def counters_per_job(self, count: int) -> dict[str, float]:
        """Return the statements and WAL bytes per job since `reset_counters()`."""
        statements, wal = self._fetch_row(
            "SELECT (SELECT sum(calls) FROM pg_stat_statements s JOIN pg_database d"
            " ON d.oid = s.dbid WHERE d.datname LIKE 'peer_%%'),"
            " pg_current_wal_insert_lsn() - %s::pg_lsn",
            self._wal,
        )
        divisor = max(count, 1)
        return {
            "statements": float(statements or 0) / divisor,
            "WAL B": float(wal) / divisor,
        }

    def version(self) -> str:
        """Return the PostgreSQL version."""
        return self._fetch_row("SHOW server_version")[0].split()[0]

    def _fetch_row(self, sql: str, *parameters: Any) -> Any:
        return self._admin.execute(sql, parameters or None).fetchone()
