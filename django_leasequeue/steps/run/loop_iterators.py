"""The iterators that each() and aeach() return, which notice when the task leaves its loop.

Python doesn't tell an iterator about `break`. But a `for` statement drops its iterator as
soon as it is left, and the instruction that is running then shows why. If that reason is
unclear, the loop assumes an exception, and so never gives up its remaining items.
"""

import inspect
import sys
from collections.abc import Coroutine
from types import CodeType, FrameType
from typing import Any, Self

from django_leasequeue.steps.run import frames
from django_leasequeue.steps.run.generators import (
    WaitGenerator,
    run_generator_async,
    run_generator_blocking,
)
from django_leasequeue.steps.run.loops import LoopGenerator, NextValue, ResumableLoop
from django_leasequeue.utils.caller_warnings import warn_at_caller

# The instructions with which `break` and `return` drop an iterator. POP_ITER is from Python 3.14.
_BREAK_INSTRUCTIONS = {"POP_TOP", "POP_ITER"}


class _BaseIterator:
    def __init__(self, loop: ResumableLoop) -> None:
        self._loop, self._generator = loop, loop.iterate()
        # The code that has asked for the current item.
        self._callers: list[CodeType] = []
        # The caller's variables that were zero or empty before the first item, and still are.
        self._empty_variables: set[str] = set()

    def _note_caller(self, frame: FrameType) -> None:
        """Remember the code that iterates, and notice the variables in which it keeps totals."""
        consumers = _get_consumers(frame)
        self._empty_variables -= self._loop.watch_failures(consumers[-1])
        if not self._callers:
            self._empty_variables = frames.get_empty_variables(consumers[-1])
        elif self._empty_variables and consumers[-1].f_code is self._callers[-1]:
            totals = self._empty_variables - frames.get_empty_variables(consumers[-1])
            self._empty_variables -= totals
            self._loop.note_totals(totals)
        self._callers = [consumer.f_code for consumer in consumers]

    def __del__(self) -> None:
        consumers = _get_consumers(sys._getframe().f_back)
        self._loop.leave(
            is_break=any(
                frame.f_code in self._callers and _is_at_break(frame)
                for frame in consumers
            )
        )

    def close(self) -> None:
        """Stop iterating, like a generator's close()."""
        self._generator.close()
        self._loop.leave(is_break=False)


class LoopIterator(_BaseIterator):
    """The iterator of each()."""

    def __iter__(self) -> Self:
        return self

    def __length_hint__(self) -> int:
        # list(), tuple() and sorted() call this before they read all items.
        warn_at_caller(
            "Collecting the items of context.each() marks them all as done, so an interrupted "
            "job loses them. Loop over each() itself, with chunk_size if you need lists."
        )
        return 0

    def __next__(self) -> Any:
        self._note_caller(sys._getframe(1))
        if (
            found := run_generator_blocking(_advance(self._loop, self._generator))
        ) is None:
            raise StopIteration
        return found.value


class AsyncLoopIterator(_BaseIterator):
    """The iterator of aeach(). An async generator would be finalized only later."""

    def __aiter__(self) -> Self:
        return self

    def __anext__(self) -> Coroutine[Any, Any, Any]:
        self._note_caller(sys._getframe(1))
        return self._get_next()

    async def _get_next(self) -> Any:
        async with self._loop.steps.in_coroutine():
            found = await run_generator_async(_advance(self._loop, self._generator))
        if found is None:
            raise StopAsyncIteration
        return found.value

    async def aclose(self) -> None:
        """Async version of close()."""
        self.close()


def _get_consumers(frame: FrameType | None) -> list[FrameType]:
    """Return a frame, and if it is a generator such as a progress bar, those that iterate it."""
    if frame is None:
        return []
    is_generator = frame.f_code.co_flags & inspect.CO_GENERATOR
    return [frame, *_get_consumers(frame.f_back if is_generator else None)]


def _is_at_break(frame: FrameType) -> bool:
    instruction = frames.get_instruction(frame.f_code, frame.f_lasti)
    if instruction == "FOR_ITER":
        return not frames.LIMITING_FUNCTIONS.isdisjoint(frame.f_code.co_names)
    return instruction in _BREAK_INSTRUCTIONS


def _advance(loop: ResumableLoop, generator: LoopGenerator) -> WaitGenerator:
    """Run the loop up to its next value and return that, or None at the end."""
    try:
        for event in generator:
            if isinstance(event, NextValue):
                return event
            yield event
    except BaseException:
        generator.close()
        loop.leave(is_break=False)
        raise
    loop.leave(is_break=False)
    return None
