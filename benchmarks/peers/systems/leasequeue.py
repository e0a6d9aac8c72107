"""Benchmark adapter for this checkout of django_leasequeue."""

from benchmarks.peers.system import System, WorkerCommand

TASKS = "benchmarks.peers.systems.leasequeue_tasks"


class Client:
    def open(self):
        from benchmarks.peers.systems.leasequeue_tasks import noop
        from django_leasequeue.models import Job

        self.jobs, self.noop = Job.objects, noop

    def enqueue_one(self, number):
        self.noop.dispatch(number)

    def enqueue_many(self, numbers):
        self.jobs.dispatch_many(map(self.noop.spec, numbers))


def runjobs(*options: str):
    def start(processes: int) -> WorkerCommand:
        command = ["django", "runjobs", "--verbosity=0", f"--processes={processes}"]
        return WorkerCommand([*command, *options])

    return start


SYSTEM = System(
    packages=("Django", "psycopg"),
    tables=("leasequeue_job",),
    unfinished_sql="SELECT 1 FROM leasequeue_job "
    "WHERE status IN ('pending', 'running') LIMIT 1",
    client=Client,
    configs={"default": runjobs(), "1 thread": runjobs("--threads=1")},
    pick_up_config="default",
    real_jobs_config="default",
    settings={
        "INSTALLED_APPS": ["django_leasequeue"],
        "LEASEQUEUE": {"TASK_MODULES": [TASKS]},
    },
    scale=5,
)
