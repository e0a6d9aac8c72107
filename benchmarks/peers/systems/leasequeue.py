"""Benchmark adapter for this checkout of django_leasequeue."""

from benchmarks.harness.workers import RUNJOBS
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

    def enqueue_workload(self, workload, count):
        from django.core.management import call_command

        from benchmarks.peers.specs import build_specs
        from benchmarks.peers.systems.leasequeue_tasks import insert, insert_in_steps

        # Limits, dependencies and steps have tables of their own.
        call_command("flush", interactive=False, verbosity=0)
        if workload.as_steps:
            insert_in_steps.dispatch(count)
        else:
            self.jobs.dispatch_many(build_specs(insert, workload, count))


def runjobs(*options: str):
    def start(processes: int) -> WorkerCommand:
        command = [*RUNJOBS, f"--processes={processes}"]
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
    worker_for=lambda workload: runjobs()(1),
)
