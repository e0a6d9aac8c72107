"""The registry of the functions that are tried as scripts and as tasks."""

from collections.abc import Callable
from dataclasses import dataclass

FUNCTIONS = {}


@dataclass(frozen=True)
class Function:
    # Takes the URL of a gate, waits there in the middle of its work, and returns JSON.
    call: Callable
    # The module of the third-party library that the function uses.
    library: str | None = None
    is_slow: bool = False
    needs_main_thread: bool = False
    # Whether the function's processes keep running after it returns, and after Python exits.
    outlives_call: bool = False
    outlives_exit: bool = False
    # Whether the function's program escapes a signal to the script's process group.
    escapes_group: bool = False
    # Whether the function works in a thread of its own, which a timeout doesn't stop.
    works_in_thread: bool = False


def function(**traits):
    def register(call):
        FUNCTIONS[call.__name__] = Function(call, **traits)
        return call

    return register
