"""Benchmark adapter for the Celery bridge: Celery's own task and client, without Redis."""

from benchmarks.peers.system import System
from benchmarks.peers.systems import celery, leasequeue

SYSTEM = System(
    packages=("celery", "Django", "psycopg"),
    tables=leasequeue.SYSTEM.tables,
    unfinished_sql=leasequeue.SYSTEM.unfinished_sql,
    client=celery.Client,
    configs={celery.CONFIG: leasequeue.runjobs()},
    pick_up_config=celery.CONFIG,
    real_jobs_config=celery.CONFIG,
    settings={
        "INSTALLED_APPS": ["django_leasequeue", "django_leasequeue.contrib.celery"],
        "CELERY_BROKER_URL": "leasequeue://",
        "LEASEQUEUE": {"CELERY_APP": "benchmarks.peers.systems.celery_tasks.app"},
    },
    processes=celery.PROCESSES,
    has_bulk_api=False,
)
