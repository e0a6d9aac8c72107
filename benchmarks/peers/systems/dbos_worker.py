"""A DBOS worker in a Django project: `python -m benchmarks.peers.systems.dbos_worker`."""

import os
import signal

import django
from dbos import DBOS

from benchmarks.peers.job import CALLS_PER_JOB, insert_row, make_slow_call, work
from benchmarks.peers.system import database_url
from benchmarks.peers.systems.dbos import QUEUE

# Each thread keeps a Django connection, and by default there is no limit on threads.
THREADS = 8


if "LONG_JOBS" in os.environ:
    slow_step = DBOS.step()(make_slow_call)

    @DBOS.workflow(name="noop")
    async def noop(number):
        for _ in range(CALLS_PER_JOB):
            await slow_step(number)

else:

    @DBOS.workflow(name="noop")
    def noop(number):
        work(number)


@DBOS.workflow(name="insert")
def insert(number):
    # A step would add a checkpoint. Without one, a crash repeats the job, as elsewhere.
    insert_row(number)


@DBOS.workflow(name="link")
def link(number, total):
    """Insert a row, then enqueue the next link, which any worker may run."""
    insert_row(number)
    if number + 1 < total:
        DBOS.enqueue_workflow(QUEUE, link, number + 1, total)
        DBOS.wake_queue(QUEUE)


@DBOS.step()
def insert_step(number):
    insert_row(number)


@DBOS.workflow(name="insert_in_steps")
def insert_in_steps(first, total):
    for number in range(first, total):
        insert_step(number)


if __name__ == "__main__":
    django.setup()
    config = {
        "name": "peers",
        "system_database_url": database_url(),
        "max_executor_threads": THREADS,
        # Save the round trip that tests a pooled connection before each use.
        "db_engine_kwargs": {"pool_pre_ping": False},
    }
    DBOS(config=config)
    DBOS.launch()
    signal.pause()
