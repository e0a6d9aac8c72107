"""Helpers that let `context.step()` and `context.astep()` share one implementation.

A step has to wait for database queries and for functions in other threads. Its logic is
written as generators that yield each future to wait for. The helpers here run such a
generator either in a thread or in an event loop.
"""

import asyncio
import contextlib
import inspect
from collections.abc import Callable, Generator
from concurrent.futures import Future, wait
from typing import Any

from asgiref.sync import sync_to_async

from django_leasequeue import clock

# The timeout of a single wait for a function in another thread. The wait is repeated
# until the function returns.
_WAIT_TIMEOUT_SECONDS = 60.0
# Other waits are short, since neither the task's timeout nor a shutdown can interrupt them.
_POLL_SECONDS = 0.2


# A generator that yields (future, timeout in seconds) for each wait, and returns a result.
type WaitGenerator = Generator[tuple[Future[Any], float], None, Any]


def run_generator_blocking(generator: WaitGenerator) -> Any:
    """Run a WaitGenerator to completion, blocking this thread, and return its result."""
    # A timeout can interrupt the wait, while the generator holds a Mutex.
    with contextlib.closing(generator):
        while True:
            try:
                future, seconds = next(generator)
            except StopIteration as done:
                return done.value
            wait([future], seconds)


async def run_generator_async(
    generator: WaitGenerator,
    cancel_grace_seconds: float = 0.0,
    cancel: asyncio.CancelledError | None = None,
) -> Any:
    """Run the generator to completion, awaiting each future that it yields; return its result.

    If this coroutine is cancelled, the generator gets up to `cancel_grace_seconds` to
    finish before the CancelledError is raised. If the caller has already caught a
    CancelledError, pass it as `cancel` to get the same behavior.
    """
    deadline = clock.now() + cancel_grace_seconds
    while True:
        try:
            future, seconds = next(generator)
        except StopIteration as done:
            if cancel is not None:
                raise cancel from None
            return done.value
        try:
            await _await_future(future, seconds)
        except asyncio.CancelledError as error:
            if cancel is None:
                cancel, deadline = error, clock.now() + cancel_grace_seconds
        if cancel is not None and clock.now() >= deadline:
            generator.close()
            raise cancel


def with_timeout(
    generator: WaitGenerator,
    seconds: float,
    can_wait_longer: Callable[[], bool] = lambda: False,
) -> WaitGenerator:
    """Run a WaitGenerator for its effects.

    Raise TimeoutError once `seconds` have passed and `can_wait_longer()` is false.
    """
    deadline = clock.now() + seconds
    for future, wait_seconds in generator:
        if clock.now() >= deadline and not can_wait_longer():
            raise TimeoutError
        yield future, min(wait_seconds, _POLL_SECONDS)


async def call_in_thread(
    function: Callable[..., Any], *args: Any
) -> tuple[Any, asyncio.CancelledError | None]:
    """Call a sync function in a thread, without losing its result if the caller is cancelled.

    Return (result, None) normally. If the caller is cancelled while the function is
    running, wait for it anyway and return (result, the CancelledError). The caller can
    then record the result before re-raising. If the caller is cancelled before the
    function starts, it is not called.
    """
    future: Future[Any] = Future()

    def call_and_set_future() -> None:
        if not future.set_running_or_notify_cancel():
            return
        try:
            future.set_result(function(*args))
        except BaseException as error:
            future.set_exception(error)

    try:
        await sync_to_async(call_and_set_future)()
    except asyncio.CancelledError as cancel:
        if future.cancel():
            raise
        with contextlib.suppress(asyncio.CancelledError):
            await run_generator_async(_wait_until_done(future), float("inf"), cancel)
        value = future.result()
        if inspect.isawaitable(value):
            # The function only returned an awaitable, whose work has not started. There
            # is no result to record, so let the cancellation propagate.
            if inspect.iscoroutine(value):
                value.close()
            raise
        return value, cancel
    return future.result(), None


def _wait_until_done(future: Future[Any]) -> WaitGenerator:
    while not future.done():
        yield future, _WAIT_TIMEOUT_SECONDS


async def _await_future(future: Future[Any], seconds: float) -> None:
    """Wait up to `seconds` for a future that another thread completes."""
    loop, done = asyncio.get_running_loop(), asyncio.Event()

    def wake_event_loop(_: Future[Any]) -> None:
        # The loop may have been closed in the meantime.
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(done.set)

    future.add_done_callback(wake_event_loop)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await done.wait()


def call_sync(function: Callable[..., Any], *args: Any) -> WaitGenerator:
    """Call a function that uses the task's database connections, and return its result."""
    if not is_in_event_loop():
        return function(*args)
    future = asyncio.run_coroutine_threadsafe(
        sync_to_async(function)(*args), asyncio.get_running_loop()
    )
    yield from _wait_until_done(future)
    return future.result()


def is_in_event_loop() -> bool:
    """Return whether this thread is running an event loop."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


class Mutex:
    """A lock that threads and coroutines can share."""

    def __init__(self) -> None:
        # Holds at most one future, which completes when the lock is released.
        self._holder: dict[None, Future[None]] = {}

    def run(self, generator: WaitGenerator) -> WaitGenerator:
        """Run a generator while holding the lock, and return its result."""
        released: Future[None] = Future()
        try:
            while (holder := self._holder.setdefault(None, released)) is not released:
                yield holder, _POLL_SECONDS
            return (yield from generator)
        finally:
            if self._holder.get(None) is released:
                self._holder.clear()
                released.set_result(None)
