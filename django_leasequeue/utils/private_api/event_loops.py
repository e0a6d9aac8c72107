"""Access to the internals of asyncio and Playwright that concern a thread's running loop."""

import asyncio
import sys
from typing import Any

get_running_loop_or_none = asyncio._get_running_loop
set_running_loop = asyncio._set_running_loop


def get_playwright_base_classes() -> list[type]:
    """Return the base class of Playwright's sync API, and those of its forks, if imported."""
    return [
        module.SyncBase
        for name, module in sys.modules.copy().items()
        if name.endswith("._impl._sync_base") and hasattr(module, "SyncBase")
    ]


def get_playwright_loop(instance: object) -> Any:
    """Return the event loop of a Playwright object, without calling its __getattribute__()."""
    return object.__getattribute__(instance, "__dict__").get("_loop")
