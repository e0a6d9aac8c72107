"""A task module that sets an event loop policy, as uvloop.install() does."""

import asyncio
from os import system

from django_leasequeue import task

asyncio.set_event_loop_policy(asyncio.DefaultEventLoopPolicy())


@task
def read_mark_in_loop(path):
    loop = asyncio.get_event_loop()
    loop.run_until_complete(asyncio.sleep(0))
    system(f"grep 'Max file locks' /proc/self/limits > {path}")
