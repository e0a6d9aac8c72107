"""The oracle: a context that records nothing and never pauses, so a task is plain Python."""

from inspect import iscoroutinefunction

from asgiref.sync import sync_to_async
from django.db import transaction
from django.db.models import QuerySet

from django_leasequeue.exceptions import SignalTimeout
from tests.programs.shop import DAY


def iterate(items, chunk_size):
    """Yield the items or chunks of a loop, except rows that have stopped matching."""
    original = list(items.order_by("pk") if isinstance(items, QuerySet) else items)
    if chunk_size:
        for start in range(0, len(original), chunk_size):
            yield original[start : start + chunk_size]
        return
    for item in original:
        if not isinstance(items, QuerySet) or items.contains(item):
            yield item


class StraightContext:
    def __init__(self, shop):
        self.shop = shop
        self.names = set()
        #: The length of the shop's log when a name was first shared, or None.
        self.shared_at = None

    def _use(self, name):
        if name in self.names and self.shared_at is None:
            self.shared_at = len(self.shop.log)
        self.names.add(name)

    def step(self, name, function, *args, **kwargs):
        self._use(name)
        try:
            return function(*args, **kwargs)
        except Exception:
            self.names.discard(name)
            raise

    def atomic_step(self, *args, **kwargs):
        with transaction.atomic():
            return self.step(*args, **kwargs)

    def sleep(self, name, duration):
        self._use(name)
        self.shop.day += 1

    def wait_for(self, name, timeout, remind=None, remind_every=None):
        while remind and timeout > remind_every and name not in self.shop.answers:
            self.shop.day += 1
            timeout -= remind_every
            remind()
        if name not in self.shop.answers:
            self.shop.day += timeout // DAY
            self.shop.timeouts.add(name)
            raise SignalTimeout(0, name)
        self._use(name)
        return self.shop.answers[name]

    def each(self, name, items, function, batch_size=None, chunk_size=None):
        self._use(name)
        for item in iterate(items, chunk_size):
            function(item)

    async def astep(self, name, function, *args, **kwargs):
        if not iscoroutinefunction(function):
            function = sync_to_async(function)
        try:
            return await self.step(name, function, *args, **kwargs)
        except Exception:
            self.names.discard(name)
            raise

    async def aatomic_step(self, *args, **kwargs):
        return await sync_to_async(self.atomic_step)(*args, **kwargs)

    async def asleep(self, name, duration):
        self.sleep(name, duration)

    async def await_for(self, *args, **kwargs):
        return await sync_to_async(self.wait_for)(*args, **kwargs)

    async def aeach(self, name, items, function, batch_size=None, chunk_size=None):
        self._use(name)
        if not iscoroutinefunction(function):
            function = sync_to_async(function)
        values = iterate(items, chunk_size)
        while (item := await sync_to_async(next)(values, None)) is not None:
            await function(item)
