"""Hide the event loop that Playwright leaves running, until Playwright needs it again.

Playwright's sync API suspends its loop between calls, but leaves it marked as running.
Queries and asyncio.run() would then fail in the thread's later jobs.
"""

import threading
from asyncio import AbstractEventLoop
from typing import Any

from django_leasequeue.utils.private_api.event_loops import (
    get_playwright_base_classes,
    get_playwright_loop,
    get_running_loop_or_none,
    set_running_loop,
)
from django_leasequeue.worker.patches import scope

# Its attribute `loops` lists the event loops that were left running in this thread.
_hidden = threading.local()


def hide_running_loop(loop: AbstractEventLoop) -> bool:
    """Hide this thread's running loop, and return whether it is new and not the only one."""
    set_running_loop(None)
    if loop in (loops := _get_hidden_loops()):
        return False
    _hidden.loops = [*loops, loop]
    install()
    return bool(loops)


def install() -> None:
    """Make each use of a Playwright object reveal its loop, if this thread has hidden one."""
    if _get_hidden_loops():
        for base_class in get_playwright_base_classes():
            scope.wrap(base_class, "__getattribute__", _reveal_loop)


def _get_hidden_loops() -> list[AbstractEventLoop]:
    return [loop for loop in getattr(_hidden, "loops", ()) if not loop.is_closed()]


def _reveal_loop(get_attribute: Any, instance: object, name: str) -> Any:
    # isinstance() reads __class__, which must not count as using the object.
    if name != "__class__" and get_running_loop_or_none() is None:
        loop = get_playwright_loop(instance)
        if loop in _get_hidden_loops():
            set_running_loop(loop)
    return get_attribute(instance, name)
