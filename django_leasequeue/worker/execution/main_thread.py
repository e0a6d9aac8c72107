"""Run the sync tasks of a child process in the main thread, for the MAIN_THREAD setting.

Only the main thread runs signal handlers. So only there can an interrupt end a blocking
call, such as time.sleep() or a socket read, and can a task call signal.signal().
"""

import signal
import threading
import warnings
from collections.abc import Callable
from contextvars import Context
from typing import Any

from django_leasequeue.worker.connections.job_connections import (
    close_thread_connections,
)
from django_leasequeue.worker.execution.thread_pool import ThreadPool
from django_leasequeue.worker.interruption.interrupts import enable_main_thread_wakeups
from django_leasequeue.worker.interruption.timeout import TIMEOUT_GRACE_SECONDS
from django_leasequeue.worker.run.runs import Run
from django_leasequeue.worker.sleeping import SelfPipe
from django_leasequeue.worker.stopping import STOP_SIGNALS
from django_leasequeue.worker.threads import call_and_exit_on_error, exit_worker


class MainThreadPool(ThreadPool):
    """A pool whose only thread is the main thread. Its jobs run during run_beside()."""

    def __init__(
        self,
        capacity: int,
        run_job: Callable[[Run], None],
        after_job: Callable[[Run], None],
    ) -> None:
        super().__init__(capacity, run_job, after_job)
        self._has_stopped = threading.Event()
        self._signal_handlers: dict[int, Any] = {}

    def start_thread(self) -> None:
        self.threads.append(threading.main_thread())

    @property
    def is_running(self) -> bool:
        """Whether the main thread is still running jobs or waiting for them."""
        return not self._has_stopped.is_set()

    def run_beside(self, run_loop: Callable[[], None], signal_pipe: SelfPipe) -> None:
        """Call `run_loop()` in a new thread, and run jobs in this one until it closes the pool.

        A task may never return, so `run_loop()` must exit the process if the pool is
        still running at the end.
        """
        enable_main_thread_wakeups()
        self._signal_pipe = signal_pipe
        # Trio mistakes the pipe for another event loop's, but restores it when it ends.
        warnings.filterwarnings("ignore", ".*Trio's signal handling", RuntimeWarning)
        self._signal_handlers = {
            number: handler
            for number in (*STOP_SIGNALS, signal.SIGURG)
            if (handler := signal.getsignal(number)) is not None
        }
        loop_thread = threading.Thread(
            target=call_and_exit_on_error,
            args=(run_loop,),
            name="leasequeue-loop",
            daemon=True,
        )
        loop_thread.start()
        # Start like a new thread, without the connections and context variables that the
        # project has left here during startup.
        close_thread_connections()
        call_and_exit_on_error(Context().run, self._process_queue)
        self._has_stopped.set()
        loop_thread.join()

    def limit_exit_time(self) -> None:
        """Exit the process forcibly unless it exits by itself within the grace period.

        An interrupt also ends a task's wait for another thread, as in async_to_sync(). A
        normal exit would let that thread continue the work, even during the job's retry.
        """
        timer = threading.Timer(TIMEOUT_GRACE_SECONDS, exit_worker, [0])
        timer.daemon = True
        timer.start()

    def close(self, seconds: float) -> int:
        self.queue.put(None)
        return 0 if self._has_stopped.wait(seconds) else 1

    def _on_item_done(self, item: Run) -> None:
        # The task may have replaced the handlers that the worker depends on.
        for number, handler in self._signal_handlers.items():
            if signal.getsignal(number) is not handler:
                signal.signal(number, handler)
        self._signal_pipe.wake_on_signals()
        super()._on_item_done(item)
