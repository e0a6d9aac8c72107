"""Send a run's queries to the step store, and retry them for as long as it holds its lease."""

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from django.apps import apps
from django.db import OperationalError

from django_leasequeue import clock
from django_leasequeue.db.sqlite_iterators import check_not_blocking_writers
from django_leasequeue.exceptions import JobRunAborted
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.worker.reporting.log import log_job_message, logger
from django_leasequeue.worker.steps.generators import (
    WaitGenerator,
    call_sync,
    is_in_event_loop,
    with_timeout,
)

# While a run waits for the database, it checks at this interval whether it has lost its lease.
_LEASE_CHECK_SECONDS = 0.2
# At this interval, the run checks whether it is waiting for a lock of its own task.
_DEADLOCK_CHECK_SECONDS = 2.0
# Bounds of the exponential backoff while the job's row is locked.
_INITIAL_BACKOFF_SECONDS = 0.01
_MAX_BACKOFF_SECONDS = 1.0
# Stop retrying a query that reads or records a step after it has failed this many times
# although the database is reachable.
_MAX_QUERY_FAILURES = 3

# A function of jobs/steps/records.py or jobs/steps/open_steps.py. Its first arguments are the job
# table and the job.
type Query = Callable[..., Any]


class StepStoreUnavailable(Exception):
    """A step query failed, but may succeed on a retry.

    `retry_delay` is the time to wait first, in seconds. `is_outage` is True if the
    database is unreachable, and False if the server responds but may be rejecting the
    statement.
    """

    def __init__(self, retry_delay: float, is_outage: bool) -> None:
        self.retry_delay, self.is_outage = retry_delay, is_outage


class BaseStepStore:
    """Base class for reading and recording steps.

    Subclasses implement `_submit_query()`, which determines the thread that runs the query.
    """

    database: str

    def submit(self, query: Query, job: ClaimedJob, *args: Any) -> Future[Any]:
        """Start a query, and immediately return a Future of its result."""
        return self._submit_query(lambda: query(self.get_job_queryset(), job, *args))

    def get_job_queryset(self) -> Any:
        """Return all jobs of the store's database."""
        # Look up the model lazily, since tasks may import this module (through
        # JobContext) before the models are loaded.
        return apps.get_model("leasequeue", "Job").objects.using(self.database)

    def _submit_query(self, call: Callable[[], Any]) -> Future[Any]:
        raise NotImplementedError


class StepQueries:
    """The queries of one run. `on_error` is called with an error that retries didn't resolve."""

    def __init__(
        self,
        context: Any,
        job: ClaimedJob,
        store: BaseStepStore,
        on_error: Callable[[Exception], object],
    ) -> None:
        self.context, self.job, self.store = context, job, store
        self._on_error = on_error
        self._has_warned_about_iterator = False

    def read(self, query: Query, *args: Any) -> WaitGenerator:
        """Run a query and return its result. Raise JobRunAborted if the lease is lost."""
        try:
            return (
                yield from self._retry(
                    lambda: self.store.submit(query, self.job, *args)
                )
            )
        except Exception as error:
            self._on_error(error)
            raise

    def write(self, query: Query, *args: Any) -> WaitGenerator:
        """Like read(), for a query that must lock the job's row."""
        return self.repeat_while_locked(lambda: self.read(query, *args))

    def repeat_while_locked(self, write: Callable[[], WaitGenerator]) -> WaitGenerator:
        """Repeat a write while its result is false, which means that the job's row is locked."""
        pause = _INITIAL_BACKOFF_SECONDS
        self.job.has_steps = True
        while True:
            if result := (yield from write()):
                return result
            yield from self.sleep(pause)
            pause = min(pause * 2, _MAX_BACKOFF_SECONDS)

    def _retry(self, submit: Callable[[], Future[Any]]) -> WaitGenerator:
        rejections, checked_at = 0, clock.now()
        while True:
            future = submit()
            while not future.done():
                yield future, _LEASE_CHECK_SECONDS
                if not future.done() and self.context.lease_lost:
                    future.cancel()
                    self._raise_if_lease_lost()
                if (
                    not future.done()
                    and clock.now() - checked_at > _DEADLOCK_CHECK_SECONDS
                ):
                    yield from self._check_for_deadlock()
                    checked_at = clock.now()
            try:
                return future.result()
            except JobRunAborted as error:
                self.context.lose(error.why)
                # The store's thread has created the error outside the run.
                raise JobRunAborted(error.job_id, error.why) from None
            except StepStoreUnavailable as unavailable:
                rejections += not unavailable.is_outage
                if (
                    rejections >= _MAX_QUERY_FAILURES
                    and unavailable.__cause__ is not None
                ):
                    raise unavailable.__cause__ from None
                pause = unavailable.retry_delay
            yield from self.sleep(pause)

    def sleep(self, seconds: float) -> WaitGenerator:
        """Wait for a time. Raise JobRunAborted if the lease is lost."""
        # Sleep in short intervals, since the task's timeout can't interrupt a sleep in progress.
        deadline = clock.now() + seconds
        while (remaining := deadline - clock.now()) > 0:
            self._raise_if_lease_lost()
            # This future never completes, so the wait is a plain sleep.
            yield Future(), min(remaining, _LEASE_CHECK_SECONDS)
        self._raise_if_lease_lost()

    def _check_for_deadlock(self) -> WaitGenerator:
        """Raise OperationalError, or warn, if the task's own read blocks SQLite's writes."""
        connection = self.context.connection
        if not connection or connection.vendor != "sqlite":
            return
        check = call_sync(check_not_blocking_writers, connection.alias)
        try:
            yield from with_timeout(check, _LEASE_CHECK_SECONDS)
        except TimeoutError:
            pass  # The database thread of an async task is busy with a parallel step.
        except OperationalError as error:
            if not is_in_event_loop() or self.context.has_ended:
                raise
            # Another coroutine of the task may still finish the iterator.
            if not self._has_warned_about_iterator:
                self._has_warned_about_iterator = True
                log_job_message(logger.warning, self.job, " is waiting: %s", error)

    def _raise_if_lease_lost(self) -> None:
        reason = self.context.lost_why
        if reason is not None:
            raise JobRunAborted(self.job.id, reason)
