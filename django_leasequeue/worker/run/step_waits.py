"""Wait for what a step needs: answers of the database, and the ends of functions in threads.

What a run has to wait for is yielded by a generator, so that the same code serves a thread and an
event loop.
"""

import asyncio
import contextlib
import inspect
from collections.abc import Callable, Generator
from concurrent.futures import Future, wait
from typing import Any

from asgiref.sync import sync_to_async

from django_leasequeue import clock

# The longest sleep before a look at a function that a thread runs, in seconds.
_LONG = 60.0


# Yields what a run has to wait for, an answer, and for how many seconds at the most.
Waiting = Generator[tuple[Future[Any], float], None, Any]


def waited(waiting: Waiting) -> Any:
    """Return what a generator of waits returns, waiting in this thread."""
    while True:
        try:
            future, seconds = next(waiting)
        except StopIteration as done:
            return done.value
        wait([future], seconds)


async def awaited(
    waiting: Waiting,
    after_cancel: float = 0.0,
    cancel: asyncio.CancelledError | None = None,
) -> Any:
    """Return the same without holding up the event loop.

    If this coroutine is cancelled, it goes on for `after_cancel` seconds at the most before it
    raises that. `cancel`: what it was cancelled by before.
    """
    ends = clock.now() + after_cancel
    while True:
        try:
            future, seconds = next(waiting)
        except StopIteration as done:
            if cancel is not None:
                raise cancel from None
            return done.value
        try:
            await _done(future, seconds)
        except asyncio.CancelledError as error:
            if cancel is None:
                cancel, ends = error, clock.now() + after_cancel
        if cancel is not None and clock.now() >= ends:
            waiting.close()
            raise cancel


async def in_thread(
    function: Callable[..., Any], *args: Any
) -> tuple[Any, asyncio.CancelledError | None]:
    """Return what a plain function returns, which a thread calls, and a cancel that came meanwhile.

    A cancel keeps the function from being called. Once it has begun, it is waited for: what it did
    is to be recorded.
    """
    call: Future[Any] = Future()

    def work() -> None:
        if not call.set_running_or_notify_cancel():
            return
        try:
            call.set_result(function(*args))
        except BaseException as error:
            call.set_exception(error)

    try:
        await sync_to_async(work)()
    except asyncio.CancelledError as cancel:
        if call.cancel():
            raise
        with contextlib.suppress(asyncio.CancelledError):
            await awaited(_end_of(call), float("inf"), cancel)
        value = call.result()
        if inspect.isawaitable(value):
            # Nothing of it has run.
            if inspect.iscoroutine(value):
                value.close()
            raise
        return value, cancel
    return call.result(), None


def _end_of(call: Future[Any]) -> Waiting:
    while not call.done():
        yield call, _LONG


async def _done(future: Future[Any], seconds: float) -> None:
    """Wait for a future of another thread, for `seconds` at the most."""
    loop, done = asyncio.get_running_loop(), asyncio.Event()

    def tell(_: Future[Any]) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed by now
            loop.call_soon_threadsafe(done.set)

    future.add_done_callback(tell)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await done.wait()
