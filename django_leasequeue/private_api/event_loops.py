"""Access to the internals of asyncio and Playwright that concern a thread's running loop."""

import asyncio
import sys
from collections.abc import Callable
from typing import Any

get_running_loop_or_none = asyncio._get_running_loop
set_running_loop = asyncio._set_running_loop


def call_on_playwright_use(callback: Callable[[Any], None]) -> None:
    """Make each object of Playwright's sync API pass its loop to `callback` when it is used."""

    def get_attribute(instance: object, name: str) -> Any:
        if name != "__class__":  # isinstance() is no use of the object.
            callback(object.__getattribute__(instance, "__dict__").get("_loop"))
        return object.__getattribute__(instance, name)

    for name, module in sys.modules.copy().items():
        # Forks of Playwright differ in the name of their package.
        if name.endswith("._impl._sync_base") and hasattr(module, "SyncBase"):
            module.SyncBase.__getattribute__ = get_attribute
