"""Benchmark adapter for procrastinate, using its Django integration."""

from benchmarks.peers.system import System, WorkerCommand, one_per_process

TASKS = "benchmarks.peers.systems.procrastinate_tasks"
WORKER = ["django", "procrastinate", "worker"]


class Client:
    def open(self):
        from benchmarks.peers.systems.procrastinate_tasks import noop

        self.task = noop

    def enqueue_one(self, number):
        self.task.defer(i=number)

    def enqueue_many(self, numbers):
        self.task.batch_defer(*({"i": number} for number in numbers))

    def enqueue_workload(self, workload, count):
        from benchmarks.peers.systems.procrastinate_tasks import insert

        for number in range(count):
            lock = workload.key(number) if workload.keys else None
            insert.configure(lock=lock).defer(number=number)


def worker_for(workload) -> WorkerCommand | None:
    # A lock has a limit of 1, and there are neither rate limits nor dependencies.
    if workload.limit > 1 or workload.has_rate or workload.is_chain:
        return None
    # Releasing a lock wakes no worker. A worker with spare threads would wait for its
    # next poll, whereas one with a single thread fetches the next job at once.
    threads = 1 if workload.keys == 1 else 10
    return WorkerCommand([*WORKER, f"--concurrency={threads}"])


SYSTEM = System(
    packages=("procrastinate", "Django", "psycopg"),
    tables=("procrastinate_jobs", "procrastinate_events"),
    unfinished_sql="SELECT 1 FROM procrastinate_jobs "
    "WHERE status IN ('todo', 'doing') LIMIT 1",
    client=Client,
    configs={
        "default (1 at once), async": one_per_process(*WORKER),
        "10 at once, in threads": one_per_process(
            *WORKER, "--concurrency", "10", IN_THREAD="1"
        ),
    },
    pick_up_config="default (1 at once), async",
    real_jobs_config="10 at once, in threads",
    settings={
        "INSTALLED_APPS": ["procrastinate.contrib.django"],
        "PROCRASTINATE_IMPORT_PATHS": [TASKS],
    },
    worker_for=worker_for,
)
