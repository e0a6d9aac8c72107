"""Benchmark adapter for pgqueuer with asyncpg, the driver that its documentation uses.

Jobs run as coroutines or in threads. The worker is started with `pgqueuer.run()`, as
pgqueuer's own command does. pgqueuer moves finished jobs to its log table.
"""

import asyncio
import os
import sys
from contextlib import asynccontextmanager

from benchmarks.harness.record import record_start
from benchmarks.peers.loops import AsyncClientBase
from benchmarks.peers.system import System, database_url, one_per_process

MODULE = "benchmarks.peers.systems.pgqueuer"


class Client(AsyncClientBase):
    async def _open(self):
        import asyncpg
        from pgqueuer.db import AsyncpgDriver
        from pgqueuer.queries import Queries

        connection = await asyncpg.connect(database_url())
        self.queries = Queries(AsyncpgDriver(connection))

    def open(self):
        self.run(self._open())

    def setup(self):
        self.open()
        self.run(self.queries.install())

    def enqueue_one(self, number):
        self.run(self.queries.enqueue("noop", b"%d" % number))

    def enqueue_many(self, numbers):
        payloads = [b"%d" % number for number in numbers]
        names, priorities = ["noop"] * len(payloads), [0] * len(payloads)
        self.run(self.queries.enqueue(names, payloads, priorities))


@asynccontextmanager
async def main():
    import asyncpg
    from pgqueuer import PgQueuer
    from pgqueuer.db import AsyncpgDriver

    connection = await asyncpg.connect(database_url())
    queue = PgQueuer(AsyncpgDriver(connection))
    in_thread = "IN_THREAD" in os.environ

    @queue.entrypoint("noop")
    async def noop(job):
        if in_thread:
            await asyncio.to_thread(record_start, int(job.payload))
        else:
            record_start(int(job.payload))

    try:
        yield queue
    finally:
        await connection.close()


SYSTEM = System(
    packages=("pgqueuer", "asyncpg", "uvloop"),
    tables=("pgqueuer", "pgqueuer_log", "pgqueuer_statistics"),
    unfinished_sql="SELECT 1 FROM pgqueuer LIMIT 1",
    client=Client,
    configs={
        "default (10 at a time), async": one_per_process(MODULE, "10"),
        "100 at a time, async": one_per_process(MODULE, "100"),
        "100 at a time, in threads": one_per_process(MODULE, "100", IN_THREAD="1"),
    },
    pick_up_config="default (10 at a time), async",
    scale=5,
)

if __name__ == "__main__":
    import pgqueuer
    import uvloop

    uvloop.run(pgqueuer.run(f"{MODULE}:main", batch_size=int(sys.argv[1])))
