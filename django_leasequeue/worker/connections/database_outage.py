"""Check the database before a worker starts, and retry the worker's statements during outages."""

import contextlib
import logging
import os
import random
from typing import Any

from django.apps import apps
from django.db import (
    Error,
    InterfaceError,
    OperationalError,
    connections,
    reset_queries,
)
from django.db.migrations.executor import MigrationExecutor

from django_leasequeue import clock, db
from django_leasequeue.conf import conf
from django_leasequeue.models import Job
from django_leasequeue.utils.private_api.framework import has_applied_migrations
from django_leasequeue.worker import liveness
from django_leasequeue.worker.connections.job_connections import (
    invalidate_idle_connections,
)
from django_leasequeue.worker.connections.statement_timeout import (
    StatementTimeout,
    temporary_statement_timeout,
)
from django_leasequeue.worker.reporting.log import logger, plural

# --- Retries during database outages

_INITIAL_BACKOFF_SECONDS = 0.1
# The maximum delay between retries. It is long enough not to overload a database server
# that is starting up, and short enough to resume within seconds once the server is
# back.
_MAX_BACKOFF_SECONDS = 5.0
# The same outage is logged at most once in this interval.
_OUTAGE_LOG_INTERVAL_SECONDS = 60.0


class DatabaseRetry:
    """Exponential backoff with jitter and rate-limited logging for failing statements.

    `action` describes the operation in log messages, as in "Cannot <action>". An
    instance belongs to one thread, and closes that thread's connection after a
    failure. Used as a context manager, it suppresses the block's exception and sets
    `retry_delay`.
    """

    def __init__(self, action: str, database: str) -> None:
        self.action, self.database = action, database
        self._failure_count = 0
        self._failure_logged_at = 0.0
        # Seconds to wait before retrying the last `with` block, or 0 if the block succeeded.
        self.retry_delay = 0.0

    @property
    def is_failing(self) -> bool:
        """Whether an error that isn't transient has occurred since the last success."""
        return bool(self._failure_logged_at)

    def __enter__(self) -> None:
        self.retry_delay = 0.0

    def __exit__(self, _: object, error: BaseException | None, trace: object) -> bool:
        if error is None:
            self.record_success()
        elif isinstance(error, Exception):
            self.retry_delay = self.record_failure(error)
        return isinstance(error, Exception)

    def record_failure(self, error: Exception) -> float:
        """Record a failure, and return the seconds to wait before the next attempt."""
        self._failure_count += 1
        connection = connections[self.database]
        is_transient = db.is_transient(error, connection)
        if is_transient:
            logger.debug("Failed to %s, will retry: %s", self.action, error)
        else:
            self._log_failure(error)
        # Always close the connection. It may be broken, which would only show on its
        # next use, and reconnecting is cheap.
        with contextlib.suppress(Exception):
            connection.close()
        pause = min(
            _INITIAL_BACKOFF_SECONDS * 2 ** min(self._failure_count - 1, 16),
            _MAX_BACKOFF_SECONDS,
        )
        return random.uniform(pause / 2, pause) / (10 if is_transient else 1)

    def record_success(self) -> None:
        """Reset the backoff after a successful statement, and log the end of an outage."""
        # With DEBUG on, Django would otherwise accumulate the queries of this thread's
        # connections.
        reset_queries()
        if self._failure_logged_at:
            logger.warning(
                "The database is available again, after %s to %s.",
                plural(self._failure_count, "try", "tries"),
                self.action,
                extra={"database": self.database},
            )
        self._failure_count, self._failure_logged_at = 0, 0.0

    def _log_failure(self, error: Exception) -> None:
        now = clock.now()
        if (
            self._failure_logged_at
            and now - self._failure_logged_at < _OUTAGE_LOG_INTERVAL_SECONDS
        ):
            return
        self._failure_logged_at = now
        logger.log(
            logging.WARNING,
            "Cannot %s, retrying until it succeeds: %s: %s",
            self.action,
            type(error).__name__,
            str(error).strip(),
            extra={"database": self.database, "failures": self._failure_count},
        )


class StallReportingRetry(DatabaseRetry):
    """A DatabaseRetry that gets the process replaced if retrying can't fix the failures.

    A database outage ends by itself. But the process may have run out of file
    descriptors or memory, or a hook in user code may raise for every statement. If such
    failures last for STALL_TIMEOUT, the process is reported as hung. This class is used
    for claiming jobs and storing outcomes.
    """

    def __init__(self, action: str, database: str) -> None:
        super().__init__(action, database)
        # For failures caused by this process rather than by the database: how long they
        # have lasted, and when the latest one happened.
        self._local_failure_seconds = 0.0
        self._last_failure_at: float | None = None

    def record_failure(self, error: Exception) -> float:
        connection: Any = connections[self.database]
        if (
            isinstance(error, Error | connection.Database.Error)
            and _has_free_file_descriptor()
        ):
            self._reset_local_failures()
        else:
            now = clock.now()
            if self._last_failure_at is not None:
                # Count the time since the previous failure as time spent failing. Cap
                # it at the longest retry delay, since a longer gap means that the
                # thread was not retrying.
                self._local_failure_seconds += min(
                    now - self._last_failure_at, _MAX_BACKOFF_SECONDS
                )
            self._last_failure_at = now
            if conf.stall_timeout and self._local_failure_seconds >= conf.stall_timeout:
                liveness.set_queries_failing(True)
        return super().record_failure(error)

    def record_success(self) -> None:
        self._reset_local_failures()
        super().record_success()

    def _reset_local_failures(self) -> None:
        if self._last_failure_at is not None:
            self._local_failure_seconds, self._last_failure_at = 0.0, None
            liveness.set_queries_failing(False)


def _has_free_file_descriptor() -> bool:
    """Return whether the process can still open a file.

    If it has run out of file descriptors, database drivers raise connection errors that
    look like an outage.
    """
    try:
        os.close(os.open(os.devnull, os.O_RDONLY))
    except OSError:
        return False
    return True


# --- Checks before a worker starts

IN_TRANSACTION_ERROR_MESSAGE = (
    "can't be called in a transaction: jobs run on other connections, which can't see "
    "uncommitted data. In a test, use run_jobs() of django_leasequeue.testing, which runs jobs "
    "in the test's transaction. Or use a TransactionTestCase, where runjobs needs --in-process."
)


def get_unapplied_migrations(database: str) -> list[str]:
    """Return the names of this app's migrations that are not applied to the database.

    The list is empty if the database is unreachable, since the worker then waits for
    it. It is also empty for a test database that Django has created from the models,
    without migrations.
    """
    label = Job._meta.app_label
    connection = connections[database]
    try:
        with temporary_statement_timeout(database):
            executor = MigrationExecutor(connection)
            if not has_applied_migrations(connection, label) and _has_all_columns(
                connection
            ):
                return []
    except (InterfaceError, OperationalError) as error:
        logger.warning(
            "Waiting for the database: %s", error, extra={"database": database}
        )
        connection.close()
        return []
    targets = [key for key in executor.loader.graph.leaf_nodes() if key[0] == label]
    plan = executor.migration_plan(targets)
    return [migration.name for migration, _ in plan if migration.app_label == label]


def _has_all_columns(connection: Any) -> bool:
    """Return whether the database has every table and column of this app's models."""
    introspection = connection.introspection
    with connection.cursor() as cursor:
        tables = introspection.table_names(cursor)
        for model in apps.get_app_config(Job._meta.app_label).get_models():
            table = model._meta.db_table
            if table not in tables:
                return False
            description = introspection.get_table_description(cursor, table)
            expected = {field.column for field in model._meta.concrete_fields}
            if not expected <= {column.name for column in description}:
                return False
    return True


class DatabaseReachability:
    """Tracks whether the tasks of this process can reach the job database.

    The worker uses this to avoid starting jobs that would only fail. Its own connection
    may still work while tasks can't open theirs.

    A connection error in a task, or while claiming jobs, marks the database as
    unreachable. The next successful claim marks it as reachable again. This class is
    thread-safe.
    """

    def __init__(self, database: str) -> None:
        self._database = database
        # None while the database is reachable. Otherwise, an object that identifies the
        # latest report of an outage, so that a new report can be distinguished from an
        # old one.
        self._outage_marker: object | None = None
        # The outage that was already known before the worker last tried to claim jobs.
        # A successful claim clears only that outage, not one that was reported in the
        # meantime.
        self._outage_marker_before_claim: object | None = None

    @property
    def is_unreachable(self) -> bool:
        """Whether the database is currently believed to be unreachable for tasks."""
        return self._outage_marker is not None

    def mark_unreachable(self) -> None:
        """Record that a run has failed because the database was unreachable."""
        self._outage_marker = object()
        # Idle connections may point to a server that is down or no longer the primary.
        # Other aliases may use the same server, so discard theirs too.
        invalidate_idle_connections()

    def record_error(self, error: Exception) -> None:
        """Mark the database as unreachable if the error indicates an outage."""
        if db.is_caused_by_outage(error, self._database):
            self.mark_unreachable()

    def check_connection(self) -> None:
        """If the database is marked as unreachable, try to connect and raise on failure.

        Call this before each claim.
        """
        self._outage_marker_before_claim = self._outage_marker
        if self._outage_marker is not None:
            # The new connection copies the current one's settings, including its timeouts.
            with StatementTimeout(self._database):
                db.try_to_connect(self._database)

    def mark_reachable(self) -> None:
        """Mark the database as reachable again, after jobs were claimed successfully.

        This does nothing if a new outage was reported while the claim was in progress.
        """
        if self._outage_marker is self._outage_marker_before_claim:
            self._outage_marker = None
