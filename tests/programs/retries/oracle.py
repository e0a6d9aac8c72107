"""The four rules for retries, in plain Python.

Each attempt runs straight through the task, and enters every item of every loop. The only
memory is a dictionary with the outcome of each step.
"""

import sys
from contextlib import contextmanager
from dataclasses import dataclass
from inspect import iscoroutinefunction

from asgiref.sync import sync_to_async
from django.db import transaction

from django_leasequeue import Snooze
from tests.programs.straight import StraightContext


@dataclass(eq=False)
class Item:
    retry_failed: bool | None
    is_finished: bool = False


@dataclass(eq=False)
class Failure:
    """An error that a step has raised in this attempt. The innermost item comes first."""

    step: str
    error: Exception
    items: list
    has_fallback: bool = False

    @property
    def retry_failed(self):
        # False counts only once its item is finished.
        choices = [
            i.retry_failed for i in self.items if i.retry_failed or i.is_finished
        ]
        return next((choice for choice in choices if choice is not None), False)

    def retries_items(self, raised):
        """Return whether raising this error, or raising from it, retries all failed items."""
        is_unfinished = not any(item.is_finished for item in self.items)
        return self.retry_failed and not (is_unfinished and isinstance(raised, Snooze))


class AsyncItems:
    """Unlike an async generator, this closes its items as soon as the task leaves the loop."""

    def __init__(self, items):
        self.items = items

    def __aiter__(self):
        return self

    async def __anext__(self):
        if (item := await sync_to_async(next)(self.items, None)) is None:
            raise StopAsyncIteration
        return item

    def __del__(self):
        self.items.close()


class OracleContext(StraightContext):
    has_crashed = False

    def __init__(self, shop):
        super().__init__(shop)
        self.outcomes, self.failures, self.items = {}, [], []

    @contextmanager
    def attempt(self):
        """Run the task or a step's function. If it fails, forget the errors to retry."""
        outer = self.failures, self.items
        self.failures, self.items = [], [*self.items]
        try:
            yield
        except Exception as error:
            causes = self._find_causes(error)
            retries_items = not causes or any(c.retries_items(error) for c in causes)
            for failure in self.failures:
                is_open = failure.retry_failed and not failure.has_fallback
                if failure in causes or (is_open and retries_items):
                    del self.outcomes[failure.step]
            raise
        finally:
            self.failures, self.items = outer

    def _find_causes(self, error):
        found = [failure for failure in self.failures if failure.error is error]
        if found or error is None:
            return found
        parts = [error.__cause__, *getattr(error, "exceptions", ())]
        return [cause for part in parts for cause in self._find_causes(part)]

    @contextmanager
    def _record(self, name):
        for failure in self._find_causes(sys.exception()):
            failure.has_fallback = True
        items = self.items[::-1]
        try:
            if isinstance(self.outcomes.get(name), Exception):
                raise self.outcomes[name]
            with self.attempt():
                yield
        except Exception as error:
            self.outcomes[name] = error
            self.failures.append(Failure(name, error, items))
            raise

    def step(self, name, function, *args):
        with self._record(name):
            if name not in self.outcomes:
                self.outcomes[name] = function(*args)
        return self.outcomes[name]

    async def astep(self, name, function, *args):
        if not iscoroutinefunction(function):
            function = sync_to_async(function)
        with self._record(name):
            if name not in self.outcomes:
                self.outcomes[name] = await function(*args)
        return self.outcomes[name]

    async def aatomic_step(self, name, function, *args):
        return await self.astep(name, transaction.atomic(function), *args)

    def sleep(self, name, duration):
        if name not in self.names:
            super().sleep(name, duration)

    def each(self, name, items, retry_failed=None, **options):
        # A traceback can keep this generator alive until a later attempt.
        open_items = self.items
        for value in super().each(name, items, **options):
            open_items.append(item := Item(retry_failed))
            try:
                yield value
                item.is_finished = True
            finally:
                open_items.remove(item)

    def aeach(self, *args, **kwargs):
        return AsyncItems(self.each(*args, **kwargs))
