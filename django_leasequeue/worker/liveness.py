"""Record the progress of the worker's own threads, for the watchdog in child/watchdog.py.

A thread has a ThreadWatch while it runs the worker's code, and must then call
record_progress() regularly. The watch is suspended in a PauseWatch block while the
thread waits for work, and in a UserCodeBlock while it runs user code, which may take
any length of time.

Nothing here takes a lock or reads a clock: it runs for every job, and must keep working
when another thread hangs while holding a lock.
"""

import asyncio
import contextlib
import threading
from collections.abc import Sequence
from contextvars import ContextVar
from mmap import mmap
from typing import Any, Self

_active_watches: set["ThreadWatch"] = set()
_current_watch: ContextVar["ThreadWatch | None"] = ContextVar(
    "leasequeue_watched", default=None
)
_open_user_code_blocks: set["UserCodeBlock"] = set()
# Byte 0 is 1 while any UserCodeBlock is open. A child process shares this memory with
# its supervisor.
_user_code_flag: bytearray | mmap = bytearray(1)


class ThreadWatch:
    """Marks the current thread as one that must make progress, from start() to stop().

    If start() and stop() are called without `finally`, the death of the thread is
    reported as a stall. The `with` statement stops the watch after an exception too.

    `runs` are the runs that the thread is working for. `task` is the asyncio task that
    does the work, if any.
    """

    def __init__(
        self, runs: Sequence[object] = (), task: asyncio.Task[Any] | None = None
    ) -> None:
        self.runs = runs
        self.thread = threading.current_thread()
        self.progress_count = 0
        self.is_paused = False
        # Whether the thread's retries count as a stall. See database.StallReportingRetry.
        self.is_failing = False
        # Seconds that the thread may go without progress in addition to STALL_TIMEOUT.
        self.extra_seconds = 0.0
        self._thread_id = threading.get_ident()
        self._tasks = [] if task is None else [task]
        self._outer_watch: ThreadWatch | None = None

    def start(self) -> Self:
        """Register this watch with the watchdog and make it the thread's current watch."""
        self._outer_watch = _current_watch.get()
        _current_watch.set(self)
        _active_watches.add(self)
        return self

    def stop(self) -> None:
        """Unregister this watch and restore the thread's previous watch."""
        _active_watches.discard(self)
        _current_watch.set(self._outer_watch)

    def record_progress(self) -> None:
        """Increment the counter that shows the watchdog that the thread is not stalled."""
        self.progress_count += 1

    __enter__ = start

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def is_waiting(self) -> bool:
        """Whether the thread is legitimately waiting, so that no progress is expected."""
        if self.is_paused or not self._tasks:
            return self.is_paused
        # A suspended coroutine may be waiting for an event loop that another job blocks.
        return not self._tasks[0].done() and not any(
            getattr(task.get_coro(), "cr_running", False) for task in self._tasks
        )


class EventLoopWatch(ThreadWatch):
    """Watches the event loop's thread, which only the user code of a running job may block.

    A coroutine or callback that a finished task has left behind can block the loop too,
    and then no `async def` job starts or ends.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self._loop = loop
        self._has_answered = True

    @property
    def is_waiting(self) -> bool:
        """Whether the loop has answered the last ping, or a running job may be blocking it.

        Reading this property sends the next ping.
        """
        if self._has_answered:
            self._has_answered = False
            # The loop may have been closed in the meantime.
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._answer_ping)
            return True
        return any(
            watch.is_paused and watch.thread is self.thread
            for watch in active_watches()
        )

    def _answer_ping(self) -> None:
        self._has_answered = True


class PauseWatch:
    """A context manager that suspends stall detection for the current thread."""

    __slots__ = ("_watched",)

    def __enter__(self) -> None:
        watched = _current_watch.get()
        # Compare thread ids, because other threads may run in a copy of the watched
        # thread's context.
        if (
            watched
            and not watched.is_paused
            and watched._thread_id == threading.get_ident()
        ):
            watched.is_paused = True
            self._watched: ThreadWatch | None = watched
        else:
            self._watched = None

    def __exit__(self, kind: object, error: Any, trace: object) -> None:
        if (watched := self._watched) is None:
            return
        # The runner awaits an `async def` task in a separate asyncio task, so watch that one too.
        if watched._tasks and (task := _current_task()) is not None:
            watched._tasks.append(task)
        watched.progress_count += 1
        watched.is_paused = False


class UserCodeBlock(PauseWatch):
    """A context manager around user code: a task, middleware, a callback or signal receivers.

    User code may hold the GIL and so block all threads. The supervisor must not mistake
    that for a stall.
    """

    __slots__ = ()

    def __enter__(self) -> None:
        PauseWatch.__enter__(self)
        _open_user_code_blocks.add(self)
        _user_code_flag[0] = 1

    def __exit__(self, kind: object, error: Any, trace: object) -> None:
        _open_user_code_blocks.discard(self)
        # There is no call between the test and the write, so no other thread can run in between.
        _user_code_flag[0] = 1 if _open_user_code_blocks else 0
        PauseWatch.__exit__(self, kind, error, trace)


def active_watches() -> set[ThreadWatch]:
    """Return all active watches in this process."""
    return _active_watches.copy()


def current_runs() -> Sequence[object]:
    """Return the runs that the current thread is working for."""
    watched = _current_watch.get()
    return () if watched is None else watched.runs


def set_failing(is_failing: bool) -> None:
    """Set whether the current thread counts as stalled even though it records progress."""
    if (watched := _current_watch.get()) is not None:
        watched.is_failing = is_failing


def share_user_code_flag(memory: mmap) -> None:
    """Store the flag that user code is running in the first byte of the shared `memory`."""
    global _user_code_flag
    _user_code_flag = memory


def _current_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    # The garbage collector is closing an abandoned coroutine, outside any event loop.
    except RuntimeError:
        return None
