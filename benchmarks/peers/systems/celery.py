"""Benchmark adapter for Celery on Redis, set up for Django as its documentation recommends."""

import os

from benchmarks.peers.system import System, WorkerCommand

PROCESSES = 4
CONFIG = f"{PROCESSES} processes"


class Client:
    def open(self):
        from benchmarks.peers.systems.celery_tasks import noop

        self.task = noop

    def enqueue_one(self, number):
        self.task.delay(number)

    def enqueue_many(self, numbers):
        # Celery has no bulk API. This method only fills the queue and isn't reported.
        for number in numbers:
            self.enqueue_one(number)

    def enqueue_workload(self, workload, count):
        from benchmarks.peers.systems.celery_tasks import insert, start_chain

        if workload.is_chain:
            start_chain(0, count)
        else:
            for number in range(count):
                insert.delay(number)


def worker(processes: int) -> WorkerCommand:
    app = ["celery", "--app", "benchmarks.peers.systems.celery_tasks"]
    return WorkerCommand([*app, "worker", f"--concurrency={processes}"])


def worker_for(workload) -> WorkerCommand | None:
    # Celery has no concurrency keys or steps, and each worker counts its own rate limit.
    if workload.keys or workload.has_rate or workload.as_steps:
        return None
    return worker(PROCESSES)


SYSTEM = System(
    packages=("celery", "redis", "Django", "psycopg"),
    tables=(),
    # Celery acknowledges a job before running it, so there is no final write to wait for.
    unfinished_sql="SELECT 1 WHERE false",
    client=Client,
    configs={CONFIG: worker},
    pick_up_config=CONFIG,
    real_jobs_config=CONFIG,
    settings={"CELERY_BROKER_URL": os.environ.get("REDIS")},
    processes=PROCESSES,
    has_bulk_api=False,
    uses_redis=True,
    worker_for=worker_for,
)
