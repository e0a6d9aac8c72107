"""Starts a temporary database server and creates a database for one benchmark.

The test suite's servers turn durability off. These servers keep it on, because commits
are a large part of a queue's cost.
"""

import contextlib
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import django

from tests.support.databases import servers
from tests.support.runner import system_packages

ROOT = Path(__file__).resolve().parents[2]
DATABASE_KINDS = ("sqlite", "postgres", "mariadb", "mysql")
ENGINES = {
    "sqlite": "django.db.backends.sqlite3",
    "postgres": "django.db.backends.postgresql",
    "mariadb": "django.db.backends.mysql",
    "mysql": "django.db.backends.mysql",
}


@contextlib.contextmanager
def temporary_database(kind: str) -> Iterator[dict[str, Any]]:
    """Start a server and yield the DATABASES entry of a migrated database on it.

    Raise ServerMissing if the server isn't installed and ServerFailed if it doesn't
    start.
    """
    with temporary_database_and_server(kind) as (db_settings, _):
        yield db_settings


@contextlib.contextmanager
def temporary_database_and_server(
    kind: str, **extra: str
) -> Iterator[tuple[dict[str, Any], Any]]:
    """Like `temporary_database()`, but yield (DATABASES entry, server).

    The server is None for SQLite. `extra` holds environment variables for the migration.
    """
    server = None
    with contextlib.ExitStack() as stack:
        if kind == "sqlite":
            directory = stack.enter_context(tempfile.TemporaryDirectory())
            db_settings = _sqlite_settings(Path(directory) / "benchmark.sqlite3")
        else:
            program = system_packages.ensure_server(kind)
            running = servers.run_servers(
                [program], True, **_statement_counting_settings(program)
            )
            (server,) = stack.enter_context(running)
            db_settings = server_db_settings(kind, server.url)
            create_database(kind, db_settings)
        migrate(db_settings, **extra)
        yield db_settings, server


@contextlib.contextmanager
def django_database(kind: str, **extra: str) -> Iterator[dict[str, Any]]:
    """Like `temporary_database()`, but also call `setup_django()`."""
    with temporary_database(kind) as db_settings:
        setup_django(db_settings, **extra)
        yield db_settings


def setup_django(db_settings: dict[str, Any], **extra: str) -> None:
    """Set up Django in this process, once. `extra` holds environment variables."""
    os.environ.update(environment(db_settings, **extra))
    django.setup()


def migrate(db_settings: dict[str, Any], **extra: str) -> None:
    """Create the tables. Raise CalledProcessError if the migration fails."""
    command = [sys.executable, "-m", "django", "migrate", "--run-syncdb", "-v0"]
    run(command, db_settings, **extra)


def environment(db_settings: dict[str, Any], **extra: str) -> dict[str, str]:
    """Return the environment variables for a subprocess that uses the given database."""
    return {
        **os.environ,
        "DJANGO_SETTINGS_MODULE": "benchmarks.settings",
        "BENCHMARK_DATABASE": json.dumps(db_settings),
        "PYTHONPATH": str(ROOT),
        **extra,
    }


def run(command: list[str], db_settings: dict[str, Any], **extra: str) -> None:
    """Run a command with the given database. Raise CalledProcessError if it fails."""
    subprocess.run(command, env=environment(db_settings, **extra), cwd=ROOT, check=True)


def _statement_counting_settings(program) -> dict[str, str]:
    """Return the server settings that enable pg_stat_statements, if it is installed."""
    # Some PostgreSQL packages don't include the pg_stat_statements library.
    name = "pg_stat_statements"
    library = program.path.parent.parent / "lib" / f"{name}.so"
    return {"shared_preload_libraries": name} if library.exists() else {}


def _sqlite_settings(path: Path) -> dict[str, Any]:
    pragmas = "PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL"
    options = {"init_command": pragmas, "transaction_mode": "IMMEDIATE", "timeout": 60}
    return {"ENGINE": ENGINES["sqlite"], "NAME": str(path), "OPTIONS": options}


def server_db_settings(kind: str, url: str) -> dict[str, Any]:
    """Return the DATABASES entry for the benchmark database on the server at `url`."""
    address = urlsplit(url)
    return {
        "ENGINE": ENGINES[kind],
        "NAME": "benchmark",
        "HOST": address.hostname,
        "PORT": str(address.port),
        "USER": address.username,
    }


def create_database(kind: str, db_settings: dict[str, Any]) -> None:
    """Create the benchmark database on the server."""
    if kind == "postgres":
        import psycopg

        options = {
            "user": db_settings["USER"],
            "dbname": "postgres",
            "autocommit": True,
        }
        with psycopg.connect(
            host=db_settings["HOST"], port=db_settings["PORT"], **options
        ) as pg_connection:
            pg_connection.execute("CREATE DATABASE benchmark")
            return
    import MySQLdb

    address = {"host": db_settings["HOST"], "port": int(db_settings["PORT"])}
    connection = MySQLdb.connect(user=db_settings["USER"], **address)
    with contextlib.closing(connection), connection.cursor() as cursor:
        cursor.execute("CREATE DATABASE benchmark CHARACTER SET utf8mb4")
