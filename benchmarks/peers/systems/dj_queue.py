"""Benchmark adapter for dj-queue, a django.tasks backend modeled on Solid Queue."""

import json
import os

from benchmarks.peers.system import System, WorkerCommand
from benchmarks.peers.systems import django_tasks_db


class Client(django_tasks_db.Client):
    def enqueue_many(self, numbers):
        jobs = [(self.task, [number], {}) for number in numbers]
        self.task.get_backend().enqueue_all(jobs)


def worker(**options: int):
    def start(processes: int) -> WorkerCommand:
        workers = json.dumps([{"processes": processes, **options}])
        return WorkerCommand(["django", "dj_queue"], variables={"WORKERS": workers})

    return start


SYSTEM = System(
    packages=("dj-queue", "Django", "psycopg"),
    tables=("dj_queue_jobs", "dj_queue_processes"),
    unfinished_sql="SELECT 1 FROM dj_queue_jobs WHERE finished_at IS NULL LIMIT 1",
    client=Client,
    configs={
        "default (3 threads)": worker(),
        "3 threads, 99 claimed ahead": worker(prefetch_multiplier=33),
    },
    pick_up_config="default (3 threads)",
    real_jobs_config="3 threads, 99 claimed ahead",
    settings={
        "INSTALLED_APPS": ["dj_queue"],
        "DATABASE_ROUTERS": ["dj_queue.routers.DjQueueRouter"],
        "TASKS": {
            "default": {
                "BACKEND": "dj_queue.backend.DjQueueBackend",
                "QUEUES": [],
                "OPTIONS": {"workers": json.loads(os.environ.get("WORKERS", "[{}]"))},
            }
        },
    },
)
