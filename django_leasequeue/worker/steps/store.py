"""Read and store the results of `context.step()` calls in a separate thread.

The thread doesn't use the task's connection, so a rollback in the task can't undo a
stored result, and an async task never blocks on the database.
"""

import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from django.db import DataError, Error, IntegrityError

from django_leasequeue.exceptions import JobRunAborted
from django_leasequeue.worker.connections.database_outage import DatabaseRetry
from django_leasequeue.worker.connections.shared_connections import share_connections
from django_leasequeue.worker.connections.statement_timeout import StatementTimeout
from django_leasequeue.worker.liveness import ThreadWatch
from django_leasequeue.worker.steps.queries import BaseStepStore, StepStoreUnavailable
from django_leasequeue.worker.threads import create_essential_thread


class StepStore(BaseStepStore):
    """Reads and stores step results in a separate thread, which starts on first use.

    Each query returns a Future. After a database error that is worth retrying, the
    Future raises StepStoreUnavailable, with the original error as its cause.
    """

    def __init__(self, database: str) -> None:
        self.database = database
        self._statement_timeout = StatementTimeout(database)
        self._database_retry = DatabaseRetry("store the steps of jobs", database)
        self._query_queue: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None

    def close(self, seconds: float) -> None:
        """Stop the thread, and wait up to `seconds` for it to exit.

        The worker calls this at shutdown, after it has abandoned any unfinished runs.
        """
        self._query_queue.put(None)
        if self._thread is not None:
            self._thread.join(seconds)

    def _submit_query(self, call: Callable[[], Any]) -> Future[Any]:
        future: Future[Any] = Future()
        with self._lock:
            if self._thread is None:
                self._thread = create_essential_thread(
                    self._process_query_queue, name="leasequeue-steps"
                )
                self._thread.start()
        self._query_queue.put((call, future))
        return future

    def _process_query_queue(self) -> None:
        with share_connections(self.database):
            while (request := self._query_queue.get()) is not None:
                with ThreadWatch():
                    self._execute_query(*request)
                # Don't keep the step's result in memory while waiting for the next request.
                del request

    def _execute_query(self, call: Callable[[], Any], future: Future[Any]) -> None:
        if not future.set_running_or_notify_cancel():
            return
        try:
            with self._statement_timeout:
                result = call()
        except JobRunAborted as error:
            future.set_exception(error)
        except Exception as error:
            future.set_exception(self._wrap_retryable_error(error))
        else:
            self._database_retry.record_success()
            future.set_result(result)

    def _wrap_retryable_error(self, error: Exception) -> Exception:
        """Wrap a database error in StepStoreUnavailable if a retry may help, or else
        return it as is.
        """
        if not isinstance(error, Error) or isinstance(
            error, (DataError, IntegrityError)
        ):
            return error
        is_outage = self._statement_timeout.is_outage(error)
        unavailable = StepStoreUnavailable(
            self._database_retry.record_failure(error), is_outage
        )
        unavailable.__cause__ = error
        return unavailable
