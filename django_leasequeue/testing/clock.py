"""Let a test move time forward, by shifting the current time in this package's SQL queries."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

from django.db import connections, router

from django_leasequeue.clock import Duration, to_seconds
from django_leasequeue.models import Job

# Matches the SQL for the current time that `db.DatabaseNow` generates on each backend.
_NOW_SQL_PATTERN = re.compile(r"STATEMENT_TIMESTAMP\(\)|UTC_TIMESTAMP\(6\)|'now'")
# The active Clock of each database connection. Each thread has its own connections, and
# therefore its own clocks.
_active_clocks: dict[Any, "Clock"] = {}


class Clock:
    """A test clock for the database `using`, which can be moved forward. See moving_clock()."""

    def __init__(self, using: str) -> None:
        self.using = using
        #: The offset of this clock from the real time.
        self.ahead = timedelta(0)

    def move(self, by: Duration) -> None:
        """Advance the clock by a number of seconds or a timedelta."""
        self.ahead += timedelta(seconds=to_seconds(by, label="by"))

    def __call__(
        self, execute: Any, sql: Any, params: Any, many: bool, context: Any
    ) -> Any:
        """Execute a statement with the current time shifted. See connection.execute_wrapper()."""
        if self.ahead:
            sql = _NOW_SQL_PATTERN.sub(self._add_offset_to_now_sql, str(sql))
        return execute(sql, params, many, context)

    def _add_offset_to_now_sql(self, now: re.Match[str]) -> str:
        micros = self.ahead // timedelta(microseconds=1)
        if now[0].startswith("STATEMENT"):
            return f"({now[0]} + interval '{micros} microseconds')"
        if now[0].startswith("UTC"):
            return f"({now[0]} + INTERVAL {micros} MICROSECOND)"
        return f"{now[0]}, '{micros / 1e6:+.3f} seconds'"


@contextmanager
def moving_clock(*, using: str | None = None) -> Iterator[Clock]:
    """Yield a clock that you advance with `move(seconds)`, for this thread and this block.

    The clock only affects the job queue: due times, leases, deduplication periods and
    stored timestamps. Python's clock and the database's are unchanged. Nested blocks
    share one clock. `using` is the database alias.
    """
    alias = using or router.db_for_write(Job)
    connection = connections[alias]
    if connection in _active_clocks:
        yield _active_clocks[connection]
        return
    clock = _active_clocks[connection] = Clock(alias)
    try:
        with connection.execute_wrapper(clock):
            yield clock
    finally:
        del _active_clocks[connection]
