"""The benchmark tasks for procrastinate, whose worker imports this module by name."""

import os

from procrastinate.contrib.django import app

from benchmarks.harness.record import record_start
from benchmarks.peers.job import insert_row, wait_in_event_loop, work

if "IN_THREAD" in os.environ:

    @app.task(name="noop")
    def noop(i):
        work(i)

elif "WAITS_IN" in os.environ:

    @app.task(name="noop")
    async def noop(i):
        # By default, the queries of all jobs would take turns in one thread.
        await wait_in_event_loop(i, thread_sensitive=False)

else:

    @app.task(name="noop")
    async def noop(i):
        record_start(i)


@app.task(name="insert")
def insert(number):
    insert_row(number)
