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
from django_leasequeue.worker import liveness
from django_leasequeue.worker.log import logger, plural
from django_leasequeue.worker.run.connections import distrust_idle
from django_leasequeue.worker.statement_timeout import TimeLimit, lift_time_limit

# --- Outages

_FIRST_PAUSE = 0.1
# Long enough to leave a server that starts up alone, short enough that work goes on within
# seconds of its return.
_LONGEST_PAUSE = 5.0
# Between two lines about the same outage, in seconds.
_LOG_EVERY = 60.0


class DatabaseRetry:
    """Growing, jittered pauses while statements fail, and few lines in the log.

    `doing`: what fails, as in "Cannot … now". For one thread, whose connection it closes. As a
    block around the statements it raises none of their errors, but sets `pause`.
    """

    def __init__(self, doing: str, database: str) -> None:
        self.doing, self.database = doing, database
        self._failures = 0
        self._logged_at = 0.0
        # After a block: seconds to wait before the next try; 0 if it has worked.
        self.pause = 0.0

    def __enter__(self) -> None:
        self.pause = 0.0

    def __exit__(self, _: object, error: BaseException | None, trace: object) -> bool:
        if error is None:
            self.worked()
        elif isinstance(error, Exception):
            self.pause = self.failed(error)
        return isinstance(error, Exception)

    def failed(self, error: Exception) -> float:
        """Note a failure; return the seconds to wait before the next try."""
        self._failures += 1
        connection = connections[self.database]
        is_transient = db.is_transient(error, connection)
        if is_transient:
            logger.debug("Failed to %s, will retry: %s", self.doing, error)
        else:
            self._log(error)
        # A connection that is broken says so at its first use only; a new one is cheap.
        with contextlib.suppress(Exception):
            connection.close()
        pause = min(_FIRST_PAUSE * 2 ** min(self._failures - 1, 16), _LONGEST_PAUSE)
        return random.uniform(pause / 2, pause) / (10 if is_transient else 1)

    def worked(self) -> None:
        """Note that the statement got through."""
        # With DEBUG on, Django keeps every statement of the thread's connections.
        reset_queries()
        if self._logged_at:
            logger.warning(
                "The database is available again, after %s to %s.",
                plural(self._failures, "try", "tries"),
                self.doing,
                extra={"database": self.database},
            )
        self._failures, self._logged_at = 0, 0.0

    def _log(self, error: Exception) -> None:
        now = clock.now()
        if self._logged_at and now - self._logged_at < _LOG_EVERY:
            return
        self._logged_at = now
        logger.log(
            logging.WARNING,
            "Cannot %s, retrying until it succeeds: %s: %s",
            self.doing,
            type(error).__name__,
            str(error).strip(),
            extra={"database": self.database, "failures": self._failures},
        )


class EssentialRetry(DatabaseRetry):
    """Retries claims or settles, and reports a stall if this process causes the failures.

    A database outage ends by itself. But a process must be replaced if it has run out of file
    descriptors or memory, or if a hook of the project raises for every statement.
    """

    def __init__(self, doing: str, database: str) -> None:
        super().__init__(doing, database)
        # For how long all tries have failed because of this process, and when the last one did.
        self._failing_seconds = 0.0
        self._failed_at: float | None = None

    def failed(self, error: Exception) -> float:
        connection: Any = connections[self.database]
        if isinstance(error, Error | connection.Database.Error) and _can_open_file():
            self._reset()
        else:
            now = clock.now()
            if self._failed_at is not None:
                # A longer gap is time in which the thread didn't try.
                self._failing_seconds += min(now - self._failed_at, _LONGEST_PAUSE)
            self._failed_at = now
            if conf.stall_timeout and self._failing_seconds >= conf.stall_timeout:
                liveness.set_failing(True)
        return super().failed(error)

    def worked(self) -> None:
        self._reset()
        super().worked()

    def _reset(self) -> None:
        if self._failed_at is not None:
            self._failing_seconds, self._failed_at = 0.0, None
            liveness.set_failing(False)


def _can_open_file() -> bool:
    """Return whether a file descriptor is free. Without one, drivers raise connection errors."""
    try:
        os.close(os.open(os.devnull, os.O_RDONLY))
    except OSError:
        return False
    return True


# --- What must hold before a worker starts

IN_TRANSACTION = (
    "can't be called in a transaction: jobs run on other connections, which can't see "
    "uncommitted data. In a test, use run_jobs() of django_leasequeue.testing, which runs jobs "
    "in the test's transaction. Or use a TransactionTestCase, where runjobs needs --in-process."
)


def missing_migrations(database: str) -> list[str]:
    """Return the names of this app's migrations that the database lacks.

    The list is empty if the database does not answer, since the worker then waits for it. It is
    also empty for a test database that Django has created from the models, without migrations.
    """
    label = Job._meta.app_label
    connection = connections[database]
    try:
        with TimeLimit(database):
            executor = MigrationExecutor(connection)
            applied = executor.loader.applied_migrations
            if not any(app == label for app, _ in applied) and _has_all_columns(
                connection
            ):
                return []
    except (InterfaceError, OperationalError) as error:
        logger.warning(
            "Waiting for the database: %s", error, extra={"database": database}
        )
        connection.close()
        return []
    finally:
        lift_time_limit(database)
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


class DatabaseReach:
    """Whether tasks of this process can reach the jobs' database, as far as it knows.

    While they can't, no job is started: each would fail for the outage. The worker's own
    connections are others than the tasks', and may work while there is none for a task.

    It is lost with the first run or claim that fails for it, and found by the next claim that
    works. May be used in any thread.
    """

    def __init__(self, database: str) -> None:
        self._database = database
        # A new object for each loss; None if a claim has worked since the last one.
        self._loss: object | None = None
        # The loss that was known at the last look.
        self._looked_at: object | None = None

    @property
    def is_lost(self) -> bool:
        """Whether tasks would meet an error, as far as is known."""
        return self._loss is not None

    def lose(self) -> None:
        """Note that a run has failed for it."""
        self._loss = object()
        # Idle connections may lead to a server that is gone, or no longer the primary one, and
        # those of other aliases to the same.
        distrust_idle()

    def saw(self, error: Exception) -> None:
        """Note an error of one of the worker's own statements."""
        if db.comes_of_outage(error, self._database):
            self.lose()

    def look(self) -> None:
        """Raise the database's error if it was lost and still is. To be called before a claim."""
        self._looked_at = self._loss
        if self._loss is not None:
            db.try_to_connect(self._database)

    def found(self) -> None:
        """Note that a claim has worked. A loss since the last look still counts."""
        if self._loss is self._looked_at:
            self._loss = None
