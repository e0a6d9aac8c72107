"""Helpers with which steps wait for database queries and for functions in other threads.

The step logic is written as generators that yield the futures to wait for, so that the
same code works in a thread and in an event loop.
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


# A generator that yields (future, timeout in seconds) for each wait, and returns a result.
WaitGenerator = Generator[tuple[Future[Any], float], None, Any]


def run_generator_blocking(generator: WaitGenerator) -> Any:
    """Run a WaitGenerator to completion, blocking this thread, and return its result."""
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
    """Run a WaitGenerator to completion without blocking the event loop; return its result.

    If this coroutine is cancelled, it continues for up to `cancel_grace_seconds` before
    it raises the CancelledError. `cancel` is a CancelledError that the caller has
    already caught.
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


async def call_in_thread(
    function: Callable[..., Any], *args: Any
) -> tuple[Any, asyncio.CancelledError | None]:
    """Call a sync function in a thread; return its result and any CancelledError received.

    A cancellation before the function starts prevents the call. Once the function has
    started, this waits for it despite a cancellation, so that its result can be
    recorded.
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
