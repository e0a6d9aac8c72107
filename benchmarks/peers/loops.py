"""Lets the synchronous benchmark call queue systems that only have an async API."""

import asyncio
from collections.abc import Coroutine
from typing import Any


class AsyncClientBase:
    """Base class for clients that run coroutines on a private event loop, one at a time."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()

    def run(self, coroutine: Coroutine) -> Any:
        """Run the coroutine to completion and return its result."""
        return self._loop.run_until_complete(coroutine)
