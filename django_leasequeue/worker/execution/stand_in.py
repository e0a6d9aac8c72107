"""Let a job's thread stand in for the outcome writer and the loop, between two jobs.

Waking another thread costs more CPU time than a statement does. So a thread that has no
job waiting stores its own outcome, takes the loop's next turn, and runs the job that it
claims. One thread does so at a time. The others' outcomes go to the writer, in batches.
"""

import threading
from collections.abc import Callable
from contextvars import copy_context

from django.db import connections

from django_leasequeue.private_api.connections import allow_thread_sharing
from django_leasequeue.worker.connections.shared_connections import set_shared_database
from django_leasequeue.worker.execution.runs import Run
from django_leasequeue.worker.threads import make_essential


class StandIn:
    """The role in which a job's thread calls `end_run(run)`, and then `take_turn()` if needed."""

    def __init__(
        self, database: str, end_run: Callable[[Run], None], wake: Callable[[], None]
    ) -> None:
        self._database, self._end_run, self._wake = database, end_run, wake
        # The worker loop sets this.
        self.take_turn = wake
        self._act = make_essential(self._end_run_and_take_turn)
        self._lock = threading.Lock()
        self._is_vacant = threading.Event()
        self._is_vacant.set()
        self._thread_id: int | None = None
        self._is_turn_needed = False
        # This hides the thread's own connection, whose session belongs to the jobs. On a
        # server it stays unopened, since the statements borrow a shared connection.
        self._connection = connections.create_connection(database)
        allow_thread_sharing(self._connection)
        # Another backend may choose a tenant from the thread-local state that a task has left.
        self._is_allowed = type(self._connection).__module__.startswith(
            ("django.", "django_prometheus.")
        )

    def try_to_end_run(self, run: Run) -> bool:
        """End the run in this role. Return False if the role is taken or not allowed."""
        if not (self._is_allowed and self._lock.acquire(blocking=False)):
            return False
        self._is_vacant.clear()
        own, connections[self._database] = connections[self._database], self._connection
        try:
            with set_shared_database(self._database):
                # Later jobs would share any context variable that a driver or an execute
                # wrapper sets here, such as the decimal module's.
                copy_context().run(self._act, run)
        finally:
            connections[self._database] = own
            self._is_vacant.set()
            self._lock.release()
        return True

    def wake_loop(self) -> None:
        """Wake the loop, unless this thread is about to take the turn itself."""
        if self._thread_id == threading.get_ident():
            self._is_turn_needed = True
        else:
            self._wake()

    def wait(self, seconds: float) -> None:
        """Wait up to `seconds` for the thread that has the role, if any."""
        self._is_vacant.wait(seconds)

    def close(self, seconds: float) -> None:
        """Like wait(), and then let no thread take the role."""
        if self._lock.acquire(timeout=seconds):
            self._connection.close()

    def _end_run_and_take_turn(self, run: Run) -> None:
        self._thread_id, self._is_turn_needed = threading.get_ident(), False
        self._end_run(run)
        self._thread_id = None
        if self._is_turn_needed:
            self.take_turn()
