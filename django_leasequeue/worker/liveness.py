"""Record the progress of the worker's own threads, so that a watchdog can detect hangs.

A monitored thread has a ThreadWatch, and must call its record_progress() regularly.
Monitoring is paused while the thread waits for work (StallDetectionPause) or runs user
code (UserCodeBlock), since both may take any length of time. The watchdog itself is in
child/watchdog.py.

Nothing here takes a lock or reads a clock. This code runs for every job, and must keep
working when another thread hangs while holding a lock.
"""

import asyncio
import contextlib
import threading
from collections.abc import Sequence
from contextvars import ContextVar
from mmap import mmap
from typing import Any, Self

_active_thread_watches: set["ThreadWatch"] = set()
_current_thread_watch: ContextVar["ThreadWatch | None"] = ContextVar(
    "leasequeue_watched", default=None
)
_open_user_code_blocks: set["UserCodeBlock"] = set()
# The first byte is 1 while any thread is running user code, and 0 otherwise. A child
# process shares this memory with its supervisor.
_user_code_running_flag: bytearray | mmap = bytearray(1)


class ThreadWatch:
    """Lets the watchdog detect that the current thread hangs, from start() until stop().

    A thread that dies without calling stop() is also reported as hung. Use a `with`
    statement to stop the watch after an exception too.

    `runs` are the job runs that the thread is working on. `task` is the asyncio task
    that does the work, if any.
    """

    def __init__(
        self, runs: Sequence[object] = (), task: asyncio.Task[Any] | None = None
    ) -> None:
        self.runs = runs
        self.thread = threading.current_thread()
        self.progress_count = 0
        self.is_paused = False
        # Whether the thread's database queries keep failing for a reason within this
        # process. The watchdog then treats the thread as hung. See StallReportingRetry.
        self.has_failing_queries = False
        # Seconds that the thread may go without progress in addition to STALL_TIMEOUT.
        self.extra_timeout_seconds = 0.0
        self._thread_id = threading.get_ident()
        self._asyncio_tasks = [] if task is None else [task]
        self._previous_watch: ThreadWatch | None = None

    def start(self) -> Self:
        """Register this watch with the watchdog and make it the thread's current watch."""
        self._previous_watch = _current_thread_watch.get()
        _current_thread_watch.set(self)
        _active_thread_watches.add(self)
        return self

    def stop(self) -> None:
        """Unregister this watch and restore the thread's previous watch."""
        _active_thread_watches.discard(self)
        _current_thread_watch.set(self._previous_watch)

    def record_progress(self) -> None:
        """Increment the counter that shows the watchdog that the thread is not stalled."""
        self.progress_count += 1

    __enter__ = start

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def is_expected_to_wait(self) -> bool:
        """Whether the thread is legitimately waiting, so that no progress is expected."""
        if self.is_paused or not self._asyncio_tasks:
            return self.is_paused
        # A coroutine that is waiting at an `await` doesn't count as hung. It may be
        # unable to continue only because another job is blocking the event loop.
        return not self._asyncio_tasks[0].done() and not any(
            getattr(task.get_coro(), "cr_running", False)
            for task in self._asyncio_tasks
        )


class EventLoopWatch(ThreadWatch):
    """Detects an event loop that is blocked by something other than a running job.

    For example, a finished task may leave behind a coroutine or callback that blocks
    the loop. No `async def` job could then start or end.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self._loop = loop
        self._has_answered_ping = True

    @property
    def is_expected_to_wait(self) -> bool:
        """Whether the event loop is responsive, or has a running job that may be blocking it.

        To test the loop, reading this property schedules a callback on it. The next
        read checks whether that callback has run.
        """
        if self._has_answered_ping:
            self._has_answered_ping = False
            # The loop may have been closed in the meantime.
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._answer_ping)
            return True
        return any(
            watch.is_paused and watch.thread is self.thread
            for watch in get_active_watches()
        )

    def _answer_ping(self) -> None:
        self._has_answered_ping = True


class StallDetectionPause:
    """A context manager in which the current thread may block without being reported as hung."""

    __slots__ = ("_paused_watch",)

    def __enter__(self) -> None:
        watched = _current_thread_watch.get()
        # Only pause the watch if it belongs to this thread. Other threads can see it
        # too, if they run in a copy of this thread's context variables.
        if (
            watched
            and not watched.is_paused
            and watched._thread_id == threading.get_ident()
        ):
            watched.is_paused = True
            self._paused_watch: ThreadWatch | None = watched
        else:
            self._paused_watch = None

    def __exit__(self, kind: object, error: Any, trace: object) -> None:
        if (watched := self._paused_watch) is None:
            return
        # An `async def` job runs in its own asyncio task, not in the one that started
        # the watch. Add the current asyncio task to the watch, so that a stall in it is
        # detected.
        if watched._asyncio_tasks and (task := _get_current_asyncio_task()) is not None:
            watched._asyncio_tasks.append(task)
        watched.progress_count += 1
        watched.is_paused = False


class UserCodeBlock(StallDetectionPause):
    """A context manager around user code: a task, middleware, a callback or signal receivers.

    User code may hold the GIL and so block all threads. This block sets a flag in
    shared memory, so that the supervisor process doesn't conclude that the worker has
    hung.
    """

    __slots__ = ()

    def __enter__(self) -> None:
        StallDetectionPause.__enter__(self)
        _open_user_code_blocks.add(self)
        _user_code_running_flag[0] = 1

    def __exit__(self, kind: object, error: Any, trace: object) -> None:
        _open_user_code_blocks.discard(self)
        # Keep this line free of function calls. Python could switch threads during a
        # call, and the flag would then be set from a stale value.
        _user_code_running_flag[0] = 1 if _open_user_code_blocks else 0
        StallDetectionPause.__exit__(self, kind, error, trace)


def get_active_watches() -> set[ThreadWatch]:
    """Return all active watches in this process."""
    return _active_thread_watches.copy()


def get_current_thread_runs() -> Sequence[object]:
    """Return the job runs that the current thread is working on."""
    watched = _current_thread_watch.get()
    return () if watched is None else watched.runs


def set_queries_failing(is_failing: bool) -> None:
    """Set whether this thread's queries keep failing, so that the watchdog treats it as hung."""
    if (watched := _current_thread_watch.get()) is not None:
        watched.has_failing_queries = is_failing


def share_user_code_flag(memory: mmap) -> None:
    """Use the first byte of the shared `memory` as the flag for "user code is running"."""
    global _user_code_running_flag
    _user_code_running_flag = memory


def _get_current_asyncio_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    # The garbage collector is closing an abandoned coroutine, outside any event loop.
    except RuntimeError:
        return None
