"""Benchmark adapter for procrastinate, using its Django integration."""

from benchmarks.peers.system import System, one_per_process

TASKS = "benchmarks.peers.systems.procrastinate_tasks"
WORKER = ["django", "procrastinate", "worker"]
QUIET = {"PROCRASTINATE_LOG_LEVEL": "warning"}


class Client:
    def open(self):
        from benchmarks.peers.systems.procrastinate_tasks import noop

        self.task = noop

    def enqueue_one(self, number):
        self.task.defer(i=number)

    def enqueue_many(self, numbers):
        self.task.batch_defer(*({"i": number} for number in numbers))


SYSTEM = System(
    packages=("procrastinate", "Django", "psycopg"),
    tables=("procrastinate_jobs", "procrastinate_events"),
    unfinished_sql="SELECT 1 FROM procrastinate_jobs "
    "WHERE status IN ('todo', 'doing') LIMIT 1",
    client=Client,
    configs={
        "default (1 at once), async": one_per_process(*WORKER, **QUIET),
        "10 at once, in threads": one_per_process(
            *WORKER, "--concurrency", "10", IN_THREAD="1", **QUIET
        ),
    },
    pick_up_config="default (1 at once), async",
    real_jobs_config="10 at once, in threads",
    settings={
        "INSTALLED_APPS": ["procrastinate.contrib.django"],
        "PROCRASTINATE_IMPORT_PATHS": [TASKS],
    },
)
