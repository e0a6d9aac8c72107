"""Read and record the steps of running tasks from a separate thread.

The thread has its own connection, so a task's transactions do not affect its steps, and a coroutine
never waits for the database.
"""

import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from django.db import DataError, Error, IntegrityError, connections

from django_leasequeue.worker.database import DatabaseRetry
from django_leasequeue.worker.liveness import Watched
from django_leasequeue.worker.run.steps import StepQuestions, StoreUnavailable
from django_leasequeue.worker.statement_timeout import TimeLimit
from django_leasequeue.worker.threads import essential_thread


class StepStore(StepQuestions):
    """Reads and records steps in a thread of its own, which starts with the first call.

    A Future fails with StoreUnavailable, caused by the database's error, if the call may work
    later.
    """

    def __init__(self, database: str) -> None:
        self.database = database
        self._bounded = TimeLimit(database)
        self._outage = DatabaseRetry("store the steps of jobs", database)
        self._asked: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None

    def close(self, seconds: float) -> None:
        """End the thread. The worker no longer waits for runs that still use it."""
        self._asked.put(None)
        if self._thread is not None:
            self._thread.join(seconds)

    def _ask(self, call: Callable[[], Any]) -> Future[Any]:
        future: Future[Any] = Future()
        with self._lock:
            if self._thread is None:
                self._thread = essential_thread(self._work, name="leasequeue-steps")
                self._thread.start()
        self._asked.put((call, future))
        return future

    def _work(self) -> None:
        try:
            while (asked := self._asked.get()) is not None:
                with Watched():
                    self._answer(*asked)
                del asked  # what a step returned is not to be kept until the next
        finally:
            connections.close_all()

    def _answer(self, call: Callable[[], Any], future: Future[Any]) -> None:
        if not future.set_running_or_notify_cancel():
            return
        try:
            with self._bounded:
                answer = call()
        except Exception as error:
            future.set_exception(self._judged(error))
        else:
            self._outage.worked()
            future.set_result(answer)

    def _judged(self, error: Exception) -> Exception:
        """Return the exception for the run: StoreUnavailable if another try may work."""
        if not isinstance(error, Error) or isinstance(
            error, (DataError, IntegrityError)
        ):
            return error
        is_away = self._bounded.is_away(error)
        again = StoreUnavailable(self._outage.failed(error), is_away)
        again.__cause__ = error
        return again
