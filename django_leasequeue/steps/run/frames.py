"""Find the code that has called a task's context."""

import sys
from traceback import walk_stack
from types import FrameType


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


def get_names_on_stack() -> set[str]:
    """Return the global names and attribute names that the calling functions use."""
    return {
        name
        for frame, _ in walk_stack(get_calling_frame())
        for name in frame.f_code.co_names
    }
