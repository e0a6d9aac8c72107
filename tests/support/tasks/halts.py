"""Tasks that leave a lock held, or wait for it."""

import asyncio
import threading
import time

from django_leasequeue import task

_lock, _is_locked = threading.Lock(), threading.Event()


@task(timeout=1)
def leave_lock_held():
    _lock.acquire()
    _is_locked.set()
    while True:
        time.sleep(0.01)


@task(takes_context=True)
def use_lock(context):
    if not context.redelivered:
        _is_locked.wait()
    with _lock:
        pass


@task
async def wait_until_stopped():
    await asyncio.Event().wait()
