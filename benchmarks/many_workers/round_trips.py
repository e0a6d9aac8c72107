"""Records when each process sends a request to the database, in one file per process.

A proxy could count the requests too, but it would delay them, and it couldn't tell the
processes apart.
"""

import functools
import os
import struct
import time
from pathlib import Path
from typing import Any, NamedTuple

from django.db.backends.signals import connection_created

# The CLOCK_MONOTONIC time in nanoseconds, and whether the request was a statement.
_RECORD = struct.Struct("<q?")


class RoundTrip(NamedTuple):
    """A request to the database."""

    pid: int
    sent_at: int
    # False if the request only checked for changes: COM_STATISTICS or PRAGMA data_version.
    is_statement: bool


def record_round_trips(engine: str) -> None:
    """Patch the driver, so that this process records each request."""
    path = Path(os.environ["BENCHMARK_FOLDER"], f"round_trips.{os.getpid()}")
    file = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_APPEND, 0o600)

    def record(is_statement: bool) -> None:
        os.write(file, _RECORD.pack(time.monotonic_ns(), is_statement))

    def patch(connection_class: type, name: str, is_statement: bool = True) -> None:
        method = getattr(connection_class, name)

        @functools.wraps(method)
        def recording(*args: Any, **kwargs: Any) -> Any:
            record(is_statement)
            return method(*args, **kwargs)

        setattr(connection_class, name, recording)

    def trace_sqlite(connection: Any, **_: Any) -> None:
        connection.connection.set_trace_callback(
            lambda sql: record(sql != "PRAGMA data_version")
        )

    if engine.endswith("postgresql"):
        import psycopg

        patch(psycopg.Connection, "wait")
    elif engine.endswith("mysql"):
        from MySQLdb.connections import Connection

        for name in ("query", "autocommit", "commit", "rollback", "ping"):
            patch(Connection, name)
        patch(Connection, "stat", is_statement=False)
    else:
        connection_created.connect(trace_sqlite, weak=False)


def read_round_trips(directory: Path, since: int, until: int) -> list[RoundTrip]:
    """Return the requests that were sent between two CLOCK_MONOTONIC times."""
    return [
        RoundTrip(int(file.suffix[1:]), sent_at, is_statement)
        for file in directory.glob("round_trips.*")
        for sent_at, is_statement in _RECORD.iter_unpack(file.read_bytes())
        if since <= sent_at < until
    ]
