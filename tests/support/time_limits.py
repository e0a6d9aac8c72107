"""Time limits that expire on demand, and statements that run until they are cancelled."""

import contextlib
import threading
from queue import SimpleQueue

from django.db import connections, transaction

from django_leasequeue import clock
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.interruption.timeout import DeadlineThread, RunTimeLimit
from tests.models import Effect
from tests.support.helpers import DEADLINE, eventually, in_thread


class ManualLimit(RunTimeLimit):
    """A task time limit that expires when the test calls expire(), and that counts its checks."""

    checks = 0

    def expire(self):
        self.deadline = clock.now()
        self._deadline_thread.add(self, self.deadline)

    def check(self):
        next_check_at = super().check()
        self.checks += 1
        return next_check_at

    def wait_for_checks(self):
        """Run Python code until two complete checks have had the chance to interrupt
        this thread.
        """
        checks = self.checks
        eventually(lambda: self.checks > checks + 2)

    def context(self, job):
        context = JobContext(job, None, threading.Event(), self)
        context.database = "default"
        return context


@contextlib.contextmanager
def manual_limit():
    with contextlib.closing(DeadlineThread()) as deadlines:
        yield ManualLimit(3600.0, deadlines)


class SlowStatement:
    """A statement that runs until it is cancelled, or until the `with` block ends.

    On a database server, it waits for a row that the block has locked. On SQLite, it
    counts to two billion.
    """

    def __init__(self, alias="default"):
        self.alias, self._started = alias, SimpleQueue()
        self._is_sqlite = connections[alias].vendor == "sqlite"

    def __enter__(self):
        self.row = Effect.objects.using(self.alias).create(name="unchanged")
        locked, unlock = threading.Event(), threading.Event()

        def hold_lock():
            with transaction.atomic(self.alias):
                self._rows().select_for_update().get()
                locked.set()
                unlock.wait(4 * DEADLINE)

        self._stack = contextlib.ExitStack()
        if not self._is_sqlite:
            self._stack.enter_context(in_thread(hold_lock))
            self._stack.callback(unlock.set)
            assert locked.wait(DEADLINE)
        return self

    def __exit__(self, *_):
        self._stack.close()

    def run(self):
        if not self._is_sqlite:
            self._rows().update(name="changed")
            return
        with connections[self.alias].cursor() as cursor:
            # Register a C function. In a Python function, JobTimeout could be raised
            # and would abort the statement.
            cursor.db.connection.create_function("started", 1, self._started.put)
            cursor.execute(
                "WITH RECURSIVE n(i) AS (SELECT COALESCE(started(1), 0) UNION ALL "
                "SELECT i + 1 FROM n WHERE i < 2000000000) SELECT MAX(i) FROM n"
            )

    def wait_until_running(self):
        if self._is_sqlite:
            self._started.get(timeout=DEADLINE)
        else:
            eventually(self.is_running)

    def is_running(self):
        """Return whether the server is executing the statement. This is always False on SQLite."""
        if self._is_sqlite:
            return False
        sql = (
            "SELECT COUNT(*) FROM information_schema.processlist "
            "WHERE db = DATABASE() AND info LIKE 'UPDATE%tests_effect%'"
        )
        if connections[self.alias].vendor == "postgresql":
            sql = (
                "SELECT COUNT(*) FROM pg_stat_activity WHERE datname = CURRENT_DATABASE() "
                "AND wait_event_type = 'Lock' AND query LIKE 'UPDATE%tests_effect%'"
            )
        with connections[self.alias].cursor() as cursor:
            cursor.execute(sql)
            return bool(cursor.fetchone()[0])

    def _rows(self):
        return Effect.objects.using(self.alias).filter(pk=self.row.pk)
