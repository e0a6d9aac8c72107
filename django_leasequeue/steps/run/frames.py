"""Read from the task's stack frames the facts that Python doesn't pass to a called function."""

import dis
import sys
from decimal import Decimal
from traceback import walk_stack
from types import CodeType, FrameType
from typing import Any

COLLECTION_TYPES = (list, dict, set)
# The wrappers that end a loop before its items run out.
LIMITING_FUNCTIONS = {"islice", "takewhile", "zip"}


def get_calling_frame() -> FrameType:
    """Return the frame that has called the context."""
    frame = sys._getframe(1)
    while frame.f_back and get_module(frame).startswith(
        ("django_leasequeue.", "contextlib")
    ):
        frame = frame.f_back
    return frame


def get_module(frame: FrameType) -> str:
    """Return the name of the frame's module."""
    return frame.f_globals.get("__name__") or ""


def get_instruction(code: CodeType, offset: int) -> str:
    """Return the name of a bytecode instruction."""
    return dis.opname[code.co_code[offset]]


def get_names_on_stack() -> set[str]:
    """Return the global names and attribute names that the calling functions use."""
    return {
        name
        for frame, _ in walk_stack(get_calling_frame())
        for name in frame.f_code.co_names
    }


def get_empty_variables(frame: FrameType) -> set[str]:
    """Return the names of the frame's variables that are zero or empty."""
    variables = _get_variables(frame, (int, float, Decimal, *COLLECTION_TYPES))
    return {name for name, value in variables.items() if not value}


def get_collection_sizes(frame: FrameType) -> dict[int, int]:
    """Return the length of each of the frame's lists, dictionaries and sets, by its id()."""
    return {
        id(value): len(value)
        for value in _get_variables(frame, COLLECTION_TYPES).values()
    }


def _get_variables(frame: FrameType, types: tuple[type, ...]) -> dict[str, Any]:
    return {
        name: value
        for name, value in frame.f_locals.items()
        # isinstance() would evaluate lazy objects.
        if issubclass(type(value), types) and name not in frame.f_code.co_freevars
    }
