"""Benchmark adapter for DBOS. Each job is a workflow on a queue."""

from benchmarks.peers.system import System, database_url, one_per_process
from benchmarks.peers.workloads import RATE_LIMIT, RATE_PERIOD_SECONDS, Workload

QUEUE = "benchmark"
# The number of workflows that a worker claims, including those that wait for a thread.
WORKER_CONCURRENCY = 100
CONFIG = "tuned"
worker = one_per_process("benchmarks.peers.systems.dbos_worker")


class Client:
    def setup(self):
        from dbos import DBOS

        DBOS.migrate(database_url())

    def open(self):
        from dbos import DBOSClient

        self.client = DBOSClient(system_database_url=database_url())
        self._register_queue(Workload())

    def close(self):
        self.client.destroy()

    def enqueue_one(self, number):
        self.client.enqueue({"queue_name": QUEUE, "workflow_name": "noop"}, number)

    def enqueue_many(self, numbers):
        # DBOS has no bulk API. This method only fills the queue and isn't reported.
        for number in numbers:
            self.enqueue_one(number)

    def enqueue_workload(self, workload, count):
        self._register_queue(workload)
        if workload.is_chain:
            name = "insert_in_steps" if workload.as_steps else "link"
            self.client.enqueue({"queue_name": QUEUE, "workflow_name": name}, 0, count)
            return
        for number in range(count):
            options = {"queue_name": QUEUE, "workflow_name": "insert"}
            if workload.keys > 1:
                options["queue_partition_key"] = workload.key(number)
            self.client.enqueue(options, number)

    def _register_queue(self, workload):
        limits = {"worker_concurrency": WORKER_CONCURRENCY}
        if workload.keys == 1:
            limits = {"global_concurrency": workload.limit}
        elif workload.keys:
            limits["partition_concurrency"] = workload.limit
        if workload.has_rate:
            limits["limiter"] = {"limit": RATE_LIMIT, "period": RATE_PERIOD_SECONDS}
        self.client.register_queue(
            QUEUE, polling_interval_sec=polling_interval(workload), **limits
        )


def polling_interval(workload: Workload) -> float:
    """Return the seconds between two polls of the queue that suit the workload."""
    if workload.is_chain:
        # Keep the default. Each link wakes the worker, so more polls only slow it down.
        return 1.0
    # Only a poll fills a free slot, so a single key runs `limit` jobs per poll at most.
    return 0.001 if workload.keys == 1 else 0.01


SYSTEM = System(
    packages=("dbos", "Django", "psycopg"),
    tables=(
        "dbos.workflow_status",
        "dbos.workflow_input",
        "dbos.workflow_output",
        "dbos.operation_outputs",
    ),
    unfinished_sql="SELECT 1 FROM dbos.workflow_status "
    "WHERE status IN ('ENQUEUED', 'PENDING') LIMIT 1",
    client=Client,
    configs={CONFIG: worker},
    pick_up_config=CONFIG,
    settings={"INSTALLED_APPS": []},
    has_bulk_api=False,
    worker_for=lambda workload: worker(1),
)
