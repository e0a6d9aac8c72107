"""The benchmark tasks for procrastinate, whose worker imports this module by name."""

import os

from procrastinate.contrib.django import app

from benchmarks.peers.job import insert_row, work
from benchmarks.record import record_start

if "IN_THREAD" in os.environ:

    @app.task(name="noop")
    def noop(i):
        work(i)

else:

    @app.task(name="noop")
    async def noop(i):
        record_start(i)


@app.task(name="insert")
def insert(number):
    insert_row(number)
