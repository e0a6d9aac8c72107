"""Benchmark adapter for the open-source edition of Oban for Python, with async jobs."""

import os
import sys

from benchmarks.peers.loops import AsyncClientBase
from benchmarks.peers.system import System, database_url, one_per_process

MODULE = "benchmarks.peers.systems.oban"
TASKS = "benchmarks.peers.systems.oban_tasks"


class Client(AsyncClientBase):
    async def _open(self):
        from oban import Oban
        from psycopg_pool import AsyncConnectionPool

        self.pool = AsyncConnectionPool(
            database_url(), min_size=1, max_size=4, open=False
        )
        await self.pool.open()
        self.oban = Oban(pool=self.pool)

    def open(self):
        from benchmarks.peers.systems.oban_tasks import Noop

        self.new = Noop.new
        self.run(self._open())

    def setup(self):
        from oban.schema import install

        self.open()
        self.run(install(self.pool))
        self.close()

    def close(self):
        self.run(self.pool.close())

    def enqueue_one(self, number):
        self.run(self.oban.enqueue(self.new({"i": number})))

    def enqueue_many(self, numbers):
        self.run(self.oban.enqueue_many([self.new({"i": n}) for n in numbers]))


def start(size: str) -> None:
    """Replace this process with `oban start`."""
    command = os.path.join(os.path.dirname(sys.executable), "oban")
    options = ["--dsn", database_url(), "--queues", f"default:{size}"]
    options += ["--cron-modules", TASKS]
    os.execv(sys.executable, [sys.executable, command, "start", *options])


SYSTEM = System(
    packages=("oban", "psycopg"),
    tables=("oban_jobs",),
    unfinished_sql="SELECT 1 FROM oban_jobs WHERE state <> 'completed' LIMIT 1",
    client=Client,
    configs={
        "10 at once": one_per_process(MODULE, "10"),
        "100 at once": one_per_process(MODULE, "100"),
    },
    pick_up_config="10 at once",
)

if __name__ == "__main__":
    start(sys.argv[1])
