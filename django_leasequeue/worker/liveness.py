"""Record the progress of the worker's own threads, for the watchdog in child/watchdog.py.

A thread is Watched while it runs the worker's code, and must then call step() regularly. The
watch is Paused while the thread waits for work, and while it runs ProjectCode, which may take any
length of time.

Nothing here takes a lock or reads a clock: it runs for every job, and must keep working when
another thread hangs while holding a lock.
"""

import asyncio
import contextlib
import threading
from collections.abc import Sequence
from contextvars import ContextVar
from mmap import mmap
from typing import Any, Self

_watched: set["Watched"] = set()
_current: ContextVar["Watched | None"] = ContextVar("leasequeue_watched", default=None)
_open_project_code: set["ProjectCode"] = set()
# Byte 0 says whether any ProjectCode block is open. A child shares it with its supervisor.
_project_code_flag: bytearray | mmap = bytearray(1)


class Watched:
    """Work of the current thread that must make progress, from start() to stop().

    Call these two without `finally` to have the death of the thread reported as a stall. The
    `with` statement stops the watch after an exception too.

    `runs`: the runs that the work is for. `task`: the asyncio task that does the work, if any.
    """

    def __init__(
        self, runs: Sequence[object] = (), task: asyncio.Task[Any] | None = None
    ) -> None:
        self.runs = runs
        self.thread = threading.current_thread()
        self.steps = 0
        self.is_paused = False
        # Whether the thread's retries count as a stall: see database.EssentialRetry.
        self.is_failing = False
        # Seconds that a step may take in addition to STALL_TIMEOUT.
        self.extra_seconds = 0.0
        self._ident = threading.get_ident()
        self._tasks = [] if task is None else [task]
        self._outer: Watched | None = None

    def start(self) -> Self:
        """Start watching."""
        self._outer = _current.get()
        _current.set(self)
        _watched.add(self)
        return self

    def stop(self) -> None:
        """Stop watching."""
        _watched.discard(self)
        _current.set(self._outer)

    def step(self) -> None:
        """Record progress."""
        self.steps += 1

    __enter__ = start

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def is_waiting(self) -> bool:
        """Whether no progress is expected right now."""
        if self.is_paused or not self._tasks:
            return self.is_paused
        # A suspended coroutine may be waiting for an event loop that another job blocks.
        return not self._tasks[0].done() and not any(
            getattr(task.get_coro(), "cr_running", False) for task in self._tasks
        )


class WatchedEventLoop(Watched):
    """The thread of the event loop, which only the project code of a running job may block.

    A coroutine or callback that a finished task has left behind can block it too, and then no
    `async def` job starts or ends.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self._loop = loop
        self._has_answered = True

    @property
    def is_waiting(self) -> bool:
        """Whether the loop has answered the last ping, or a job may block it. Pings it again."""
        if self._has_answered:
            self._has_answered = False
            with contextlib.suppress(RuntimeError):  # closed since the caller found it
                self._loop.call_soon_threadsafe(self._answer)
            return True
        return any(one.is_paused and one.thread is self.thread for one in all_watched())

    def _answer(self) -> None:
        self._has_answered = True


class Paused:
    """A block in which the current thread need not make progress."""

    __slots__ = ("_watched",)

    def __enter__(self) -> None:
        watched = _current.get()
        # Other threads may run in a copy of the watched thread's context.
        if (
            watched
            and not watched.is_paused
            and watched._ident == threading.get_ident()
        ):
            watched.is_paused = True
            self._watched: Watched | None = watched
        else:
            self._watched = None

    def __exit__(self, kind: object, error: Any, trace: object) -> None:
        if (watched := self._watched) is None:
            return
        # The runner awaits an `async def` task in an asyncio task of its own.
        if watched._tasks and (task := _current_task()) is not None:
            watched._tasks.append(task)
        watched.steps += 1
        watched.is_paused = False


class ProjectCode(Paused):
    """A block that runs a task, middleware, a callback or signal receivers.

    Such code may hold the GIL and so stop all threads, which the supervisor must not take for a
    stall.
    """

    __slots__ = ()

    def __enter__(self) -> None:
        Paused.__enter__(self)
        _open_project_code.add(self)
        _project_code_flag[0] = 1

    def __exit__(self, kind: object, error: Any, trace: object) -> None:
        _open_project_code.discard(self)
        # No call between the test and the write, so the GIL can't pass to another thread.
        _project_code_flag[0] = 1 if _open_project_code else 0
        Paused.__exit__(self, kind, error, trace)


def all_watched() -> set[Watched]:
    """Return everything that is being watched in this process."""
    return _watched.copy()


def current_runs() -> Sequence[object]:
    """Return the runs that the current thread works for."""
    watched = _current.get()
    return () if watched is None else watched.runs


def set_failing(is_failing: bool) -> None:
    """Record whether the current thread counts as stalled although it takes steps."""
    if (watched := _current.get()) is not None:
        watched.is_failing = is_failing


def share_project_code_flag(memory: mmap) -> None:
    """Keep in the first byte of `memory` whether project code is running in this process."""
    global _project_code_flag
    _project_code_flag = memory


def _current_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # the garbage collector is closing an abandoned coroutine
        return None
