"""Test tasks that call a cache from each place where a job's code runs.

Each place has its own cache alias of the same name.
"""

import asyncio
import operator
import threading
from concurrent.futures import ThreadPoolExecutor

from asgiref.sync import async_to_sync, sync_to_async
from django.core.cache import caches

from django_leasequeue import task

SETTINGS = {"TASK_MODULES": [__name__]}
TENANTS = ["acme", "nadir", "zeta"]


async def call_in_loop(function):
    return function()


# Each function makes a call in one place, on behalf of a task.
PLAIN_PLACES = {
    "plain": operator.call,
    "plain_async_to_sync": async_to_sync(call_in_loop),
}
ASYNC_PLACES = {
    "async": call_in_loop,
    "async_database_thread": sync_to_async(operator.call),
    "async_shared_thread": sync_to_async(
        operator.call, thread_sensitive=False, executor=ThreadPoolExecutor(1)
    ),
}
PLACES = [*PLAIN_PLACES, *ASYNC_PLACES]

_plain_barrier = threading.Barrier(len(TENANTS))
_async_barrier = asyncio.Barrier(len(TENANTS))


def spec(plain_task, async_task, place, *args, **options):
    """Return the spec of the task that runs code in `place`."""
    chosen = plain_task if place in PLAIN_PLACES else async_task
    return chosen.using(**options).spec(place, *args)


def _store(place, value):
    return lambda: caches[place].set("key", value)


def _load(place):
    return lambda: caches[place].get("key")


@task
def echo(place, value):
    """Store a value, and return what the cache then has."""
    PLAIN_PLACES[place](_store(place, value))
    return PLAIN_PLACES[place](_load(place))


@task
async def aecho(place, value):
    await ASYNC_PLACES[place](_store(place, value))
    return await ASYNC_PLACES[place](_load(place))


@task
def echo_tenant(place, tenant):
    """Like echo(), but with the tenant's prefix, and in step with the other tenants."""
    caches[place].key_prefix = f"{place}:{tenant}"
    _plain_barrier.wait()
    PLAIN_PLACES[place](_store(place, tenant))
    _plain_barrier.wait()
    return PLAIN_PLACES[place](_load(place))


@task
async def aecho_tenant(place, tenant):
    caches[place].key_prefix = f"{place}:{tenant}"
    await _async_barrier.wait()
    await ASYNC_PLACES[place](_store(place, tenant))
    await _async_barrier.wait()
    return await ASYNC_PLACES[place](_load(place))


@task
def load(place):
    return PLAIN_PLACES[place](_load(place))


@task
async def aload(place):
    return await ASYNC_PLACES[place](_load(place))
