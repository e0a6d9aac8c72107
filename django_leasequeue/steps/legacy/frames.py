"""Read the variables and instructions of a task's stack frames."""

import asyncio
import dis
import inspect
from collections.abc import Iterator
from concurrent.futures import Future
from decimal import Decimal
from traceback import walk_tb
from types import CodeType, FrameType
from typing import Any

from django_leasequeue.exceptions import Retry, Snooze
from django_leasequeue.steps.run.blame import find_causes
from django_leasequeue.steps.run.frames import get_module

COLLECTION_TYPES = (list, dict, set)
# The wrappers that end a loop before its items run out.
LIMITING_FUNCTIONS = {"islice", "takewhile", "zip"}
# The instructions with which `break` and `return` drop an iterator. POP_ITER is from Python 3.14.
_BREAK_INSTRUCTIONS = {"POP_TOP", "POP_ITER"}


def get_instruction(code: CodeType, offset: int) -> str:
    """Return the name of a bytecode instruction."""
    return dis.opname[code.co_code[offset]]


def get_consumers(frame: FrameType | None) -> list[FrameType]:
    """Return a frame, and if it is a generator such as a progress bar, those that iterate it."""
    if frame is None:
        return []
    is_generator = frame.f_code.co_flags & inspect.CO_GENERATOR
    return [frame, *get_consumers(frame.f_back if is_generator else None)]


def is_at_break(frame: FrameType) -> bool:
    """Return whether the frame is ending a loop early, other than by an exception."""
    instruction = get_instruction(frame.f_code, frame.f_lasti)
    if instruction == "FOR_ITER":
        return not LIMITING_FUNCTIONS.isdisjoint(frame.f_code.co_names)
    return instruction in _BREAK_INSTRUCTIONS


def get_empty_variables(frame: FrameType) -> set[str]:
    """Return the names of the frame's variables that are zero or empty."""
    variables = get_variables(frame, (int, float, Decimal, *COLLECTION_TYPES))
    return {name for name, value in variables.items() if not value}


def get_collection_sizes(frame: FrameType) -> dict[int, int]:
    """Return the length of each of the frame's lists, dictionaries and sets, by its id()."""
    return {
        id(value): len(value)
        for value in get_variables(frame, COLLECTION_TYPES).values()
    }


def get_variables(frame: FrameType, types: tuple[type, ...]) -> dict[str, Any]:
    """Return the frame's own variables that have one of these types."""
    return {
        name: value
        for name, value in frame.f_locals.items()
        # isinstance() would evaluate lazy objects.
        if issubclass(type(value), types) and name not in frame.f_code.co_freevars
    }


def find_collections(error: BaseException) -> Iterator[set[str]]:
    """Yield the records of the step errors in each list or dictionary of the failed code."""
    for frame, _ in walk_tb(error.__traceback__):
        # Executor.map() has already removed the failed future from its list.
        is_executor = get_module(frame).startswith("concurrent.futures")
        for value in tuple(frame.f_locals.values()):
            # Look two levels deep, for futures and for (item, error) pairs.
            members = [
                m for part in _get_members(value) for m in (part, *_get_members(part))
            ]
            yield {
                name
                for member in ([*members, error] if is_executor else members)
                if issubclass(type(member), BaseException)
                for name in find_causes(member)
            }


def _get_members(value: Any) -> tuple[Any, ...]:
    if issubclass(type(value), dict):
        return (*dict.keys(value), *dict.values(value))
    if issubclass(type(value), Future | asyncio.Future):
        return (value.exception(),) if value.done() and not value.cancelled() else ()
    return tuple(value) if type(value) in (list, tuple, set) else ()


def is_raised_by_task(error: BaseException, modules: set[str]) -> bool:
    """Return whether a `raise` statement in one of the task's `modules` created an exception."""
    if isinstance(error, Retry | Snooze):
        return True
    last = error.__traceback__
    while last is not None and last.tb_next is not None:
        last = last.tb_next
    return (
        last is not None
        and get_module(last.tb_frame) in modules
        and get_instruction(last.tb_frame.f_code, last.tb_lasti) == "RAISE_VARARGS"
    )


def was_kept_for_later(error: BaseException, modules: set[str]) -> bool:
    """Return whether the task has kept an exception or its cause, as in `raise last_error`."""
    for frame, _ in walk_tb(error.__traceback__):
        module = get_module(frame)
        if module == "django_leasequeue.worker.context":
            break  # The remaining frames are inside the step.
        variables = frame.f_locals.values() if module in modules else ()
        if any(
            v is error or (v is not None and v is error.__cause__) for v in variables
        ):
            return True
    return False
