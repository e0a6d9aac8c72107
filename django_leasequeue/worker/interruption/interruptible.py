"""Raise a chosen exception in a task, for `context.interruptible()` and `context.interrupt()`.

The exception is delivered like a JobTimeout (see timeout.py), but it doesn't decide the
outcome of the run, and the process is not killed if the task keeps running.
"""

import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager

from django_leasequeue.exceptions import EndRun
from django_leasequeue.worker.connections.statement_cancel import StatementCanceller
from django_leasequeue.worker.interruption.interrupts import BlockInterrupter
from django_leasequeue.worker.threads import create_thread

# Seconds between two checks of a block that has been interrupted.
_POLL_INTERVAL_SECONDS = 0.05


class InterruptibleBlock(BlockInterrupter):
    """A `with` block in which other threads can raise exceptions by calling request().

    `on_interrupt()` is called just before each exception is sent. `canceller` is that of
    the run, if it has one. Call close() when the task has ended, since an
    exception can keep __exit__() from running.
    """

    def __init__(
        self, on_interrupt: Callable[[], None], canceller: StatementCanceller | None
    ) -> None:
        super().__init__(on_interrupt)
        self._statement_canceller = canceller or StatementCanceller(may_query=False)
        self._statement_canceller.is_passive = False
        self._connection_tracking: AbstractContextManager[None] | None = None
        self._unsent_errors: deque[BaseException] = deque()
        # The first request() acquires this lock and starts the thread. It is never released.
        self._delivery_thread_lock = threading.Lock()

    def __enter__(self) -> None:
        self._connection_tracking = self._statement_canceller.track_connections()
        self._connection_tracking.__enter__()
        super().__enter__()

    def close(self) -> None:
        super().close()
        tracking, self._connection_tracking = self._connection_tracking, None
        if tracking is not None:
            tracking.__exit__(None, None, None)

    def request(self, error: BaseException) -> bool:
        """Have the error raised in the block, without waiting. Return whether the block is open."""
        if not self.is_open:
            return False
        self._unsent_errors.append(error)
        if self._delivery_thread_lock.acquire(blocking=False):
            create_thread(self._deliver_errors, name="leasequeue-interrupt").start()
        return True

    def _deliver_errors(self) -> None:
        """Send the requested exceptions one at a time, until the block ends."""
        while self.is_open:
            self.wake_if_blocked()
            if not (
                self._statement_canceller.is_interrupt_delayed
                or self.is_interrupt_pending
            ):
                if (swallowed := self.pop_swallowed_error()) is not None:
                    self._unsent_errors.appendleft(type(swallowed)())
                if self._unsent_errors:
                    self._statement_canceller.cancel(self._send_next_error)
            time.sleep(_POLL_INTERVAL_SECONDS)

    def _send_next_error(self) -> None:
        if not self._unsent_errors:
            return
        if isinstance(error := self._unsent_errors[0], EndRun):
            error._set_ordinary(False)  # It may have been created outside the run.
        if self.interrupt(error):
            self._unsent_errors.popleft()
