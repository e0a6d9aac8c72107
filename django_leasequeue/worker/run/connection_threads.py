"""The threads in which tasks and callbacks run, and use Django's connections.

They keep their connections, and clients of caches, from one run to the next.

Each connection belongs to a thread. So whatever a coroutine does with them, asgiref has done in one
thread, that of its ThreadSensitiveContext. Here a run gets that thread once it uses the database,
and the next run may have it afterwards, with its connections, as plain tasks do.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any, Generic, TypeVar

from asgiref.sync import ThreadSensitiveContext
from django.core.cache import caches
from django.db import connections

from django_leasequeue import clock
from django_leasequeue.private_api.framework import (
    add_lazy_connections,
    get_context_executors,
)
from django_leasequeue.worker.liveness import Watched, current_runs
from django_leasequeue.worker.log import logger
from django_leasequeue.worker.run.connections import (
    JobConnections,
    close_all,
    keep_connections,
    next_job,
)
from django_leasequeue.worker.run.sessions import IDLE

try:
    from django.tasks import task_backends
except ImportError:  # came with Django 6.0
    task_backends = None  # type: ignore[assignment]

Item = TypeVar("Item")


def keep_clients() -> None:
    """Have the runs of this thread share the clients of caches and task backends.

    Django keeps them in the context, and each run has a context of its own: one that a run was the
    first to use would go with it, and the next run would connect anew. Each is made at its first
    use. To be called in the context that those of the runs are copies of.
    """
    handlers: tuple[Any, ...] = (caches, task_backends)
    for handler in filter(None, handlers):
        add_lazy_connections(handler)


class QueueThreads(Generic[Item]):
    """Threads that call `work(item)` for what is put into their queue, each in a new context.

    It must not raise.
    """

    def __init__(self, name: str, work: Callable[[Item], None]) -> None:
        self._name, self._work = name, work
        self.queue: SimpleQueue[Item | None] = SimpleQueue()
        self.threads: list[threading.Thread] = []

    def start_one(self) -> None:
        """Start one more thread. Raises RuntimeError if the system gives no more."""
        name = f"{self._name}-{len(self.threads) + 1}"
        # A daemon: a task that never returns must not keep the process from ending.
        thread = threading.Thread(target=self._loop, name=name, daemon=True)
        thread.start()
        self.threads.append(thread)

    def close(self, seconds: float) -> int:
        """End the threads once they are free, and wait for that, for `seconds` at the most.

        Returns how many go on.
        """
        for _ in self.threads:
            self.queue.put(None)
        deadline = clock.now() + seconds
        for thread in self.threads:
            thread.join(max(deadline - clock.now(), 0))
        return sum(thread.is_alive() for thread in self.threads)

    def _ended(self, item: Item) -> None:
        """Note, in its thread, that the work is done. For subclasses."""

    def _loop(self) -> None:
        watched = Watched().start()
        keep_clients()
        keep_connections()
        try:
            while (item := next_job(self.queue)) is not None:
                watched.runs = (item,)
                watched.step()
                try:
                    copy_context().run(self._work, item)
                finally:
                    self._ended(item)
            watched.stop()
        finally:
            connections.close_all()


class ConnectionThreads:
    """The threads that the runs of one event loop have used, and others may have.

    There are never more than runs that used the database at one time.
    """

    def __init__(self) -> None:
        # Each with the time since when it is free; the last one is taken first.
        self._free: deque[tuple[ThreadPoolExecutor, float]] = deque()
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    def take(self) -> ThreadPoolExecutor:
        """Return a thread for one run."""
        if self._free:
            return self._free.pop()[0]
        return ThreadPoolExecutor(1, "leasequeue-async-db", keep_connections)

    def give_back(self, thread: ThreadPoolExecutor) -> None:
        """Let other runs have a thread; if none wants it for a moment, it ends."""
        self._free.append((thread, clock.now()))
        if self._is_closed:
            self._end_free_since(clock.now())
        elif self._timer is None:
            self._set_timer()

    def close(self) -> None:
        """End each thread once it is free, without waiting for it."""
        self._is_closed = True
        self._end_free_since(clock.now())

    def _set_timer(self) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(IDLE, self._end_idle)

    def _end_idle(self) -> None:
        self._timer = None
        self._end_free_since(clock.now() - IDLE)
        if self._free:
            self._set_timer()

    def _end_free_since(self, instant: float) -> None:
        while self._free and self._free[0][1] <= instant:
            thread, _ = self._free.popleft()
            thread.submit(close_all)
            thread.shutdown(wait=False)


class DefaultExecutor(ThreadPoolExecutor):
    """The event loop's default executor, which gives each call its own database sessions.

    It runs asyncio.to_thread() and sync_to_async(thread_sensitive=False) for all async tasks.
    """

    def __init__(self) -> None:
        super().__init__(thread_name_prefix="asyncio", initializer=keep_connections)

    def submit(self, call: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Schedule the call, and the cleanup of its thread's connections."""
        return super().submit(_call_in_own_sessions, partial(call, *args, **kwargs))


def _call_in_own_sessions(call: Callable[[], Any]) -> Any:
    with JobConnections() as own:
        result = call()
    if own.left_open:
        logger.error(
            "A call in the event loop's default executor left a transaction open on %s. "
            "It was rolled back.",
            ", ".join(own.left_open),
            extra={"databases": own.left_open},
        )
    return result


def _call_watched(function: Callable[[], object]) -> None:
    """Call the worker's own code in a thread that otherwise runs a task's."""
    with Watched(current_runs()):
        function()


class CoroutineConnections(Executor):
    """The connections of an `async def` task, for the length of the `async with` block around it.

    It is what asgiref takes for the thread of the task.
    """

    def __init__(self, threads: ConnectionThreads) -> None:
        self._threads = threads
        self._context: Any = ThreadSensitiveContext()
        self._thread: ThreadPoolExecutor | None = None
        self._connections = JobConnections()

    async def __aenter__(self) -> JobConnections:
        await self._context.__aenter__()
        get_context_executors()[self._context] = self
        return self._connections

    def submit(self, call: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Call it in the task's thread, which there is from the first call on."""
        if self._thread is None:
            self._thread = self._threads.take()
            # In the context of the run, by which its lease is known.
            self._thread.submit(
                copy_context().run, _call_watched, self._connections.__enter__
            )
        return self._thread.submit(call, *args, **kwargs)

    async def __aexit__(self, kind: Any, error: Any, trace: Any) -> None:
        get_context_executors().pop(self._context, None)
        await self._context.__aexit__(kind, error, trace)
        if self._thread is None:
            return
        if error is not None:
            self._connections.distrust()
        thread, own = self._thread, self._connections
        end = asyncio.wrap_future(
            thread.submit(copy_context().run, _call_watched, own.__exit__)
        )
        try:
            await asyncio.shield(end)
        finally:
            if end.done():
                self._threads.give_back(thread)
            else:
                # A call that the run has given up may keep the thread busy for long.
                end.add_done_callback(lambda _: self._threads.give_back(thread))
