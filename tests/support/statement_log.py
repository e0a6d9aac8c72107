"""Record the statements of all threads, and find those that every job causes."""

import re
from itertools import pairwise
from typing import NamedTuple

from django.core.management import call_command
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper

from django_leasequeue.db.snapshots.slow_locks import SlowLockDetector
from django_leasequeue.worker.child import loop
from django_leasequeue.worker.connections import session_reset
from django_leasequeue.worker.run.progress_writer import ProgressWriter
from django_leasequeue.worker.wakeups.idle import IdleSleep

_WRITE = re.compile(r"\b(INSERT|DELETE|(?<!FOR )UPDATE)\b")


class Statement(NamedTuple):
    sql: str
    commits: bool = False

    def __str__(self):
        return f"{'*' if self.commits else ' '} {' '.join(self.sql.split())[:200]}"


class StatementLog:
    """The statements of this process, in laps. A lap lasts from one mark() to the next."""

    def __init__(self, monkeypatch):
        self._monkeypatch, self._statements, self._marks = monkeypatch, [], []
        # An execute wrapper would turn prepared statements off.
        self._before(CursorWrapper, "execute", self._add_query)
        self._before(CursorWrapper, "executemany", self._add_query)
        self._add_calls(BaseDatabaseWrapper, "commit", Statement("COMMIT", True))
        self._add_calls(BaseDatabaseWrapper, "rollback", Statement("ROLLBACK"))
        self._add_calls(session_reset, "reset_connection", Statement("RESET"))
        self._add_calls(session_reset, "execute_script", Statement("RESET"))

    def mark(self):
        """Start the next lap."""
        self._marks.append(len(self._statements))

    def take_shortest_lap(self):
        """Return the statements of the shortest lap, and forget all laps.

        Periodic chores and new connections add statements to some laps, but not to all.
        """
        marks, self._marks = self._marks, []
        return min((self._statements[a:b] for a, b in pairwise(marks)), key=len)

    def run_worker(self, count):
        """Run `count` jobs in a real worker, strictly one after another."""
        # The queries that wait for new jobs depend on timing.
        self._monkeypatch.setattr(
            loop, "create_idle_sleep", lambda options, wakeup, *_: IdleSleep(wakeup)
        )
        # On a busy machine, this would add a statement to every claim.
        self._monkeypatch.setattr(SlowLockDetector, "should_read_first", False)
        # Store progress only with the outcome, as for all but one quick job a second.
        self._monkeypatch.setattr(
            ProgressWriter, "_write_progress_reports", lambda self: None
        )
        options = "--in-process", "--threads=1", "--async-tasks=1", "--no-prefetch"
        call_command("runjobs", *options, stop_after=count, verbosity=0)

    def _add_query(self, cursor, sql, *args, **kwargs):
        # Only on SQLite does a BEGIN pass through the cursor.
        if not sql.startswith("BEGIN"):
            commits = cursor.db.autocommit and bool(_WRITE.search(sql))
            self._statements.append(Statement(sql, commits))

    def _add_calls(self, owner, name, statement):
        self._before(owner, name, lambda *_: self._statements.append(statement))

    def _before(self, owner, name, hook):
        function = getattr(owner, name)

        def call(*args, **kwargs):
            hook(*args, **kwargs)
            return function(*args, **kwargs)

        self._monkeypatch.setattr(owner, name, call)
