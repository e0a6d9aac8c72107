"""Benchmark adapter for django-tasks-db, the reference backend of django.tasks."""

from benchmarks.peers.system import System, one_per_process


class Client:
    def open(self):
        from benchmarks.peers.systems.django_tasks import noop

        self.task = noop

    def enqueue_one(self, number):
        self.task.enqueue(number)

    def enqueue_many(self, numbers):
        # django-tasks-db has no bulk API. This method only fills the queue and isn't reported.
        from django_tasks_db.models import DBTaskResult, get_date_max

        DBTaskResult.objects.bulk_create(
            DBTaskResult(
                args_kwargs={"args": [number], "kwargs": {}},
                priority=0,
                task_path=self.task.module_path,
                queue_name="default",
                backend_name="default",
                run_after=get_date_max(),
            )
            for number in numbers
        )


SYSTEM = System(
    packages=("django-tasks-db", "Django", "psycopg"),
    tables=("django_tasks_database_dbtaskresult",),
    unfinished_sql="SELECT 1 FROM django_tasks_database_dbtaskresult "
    "WHERE status IN ('READY', 'RUNNING') LIMIT 1",
    client=Client,
    configs={
        "default": one_per_process("django", "db_worker", "--no-startup-delay"),
    },
    pick_up_config="default",
    real_jobs_config="default",
    settings={
        "INSTALLED_APPS": ["django_tasks_db"],
        "TASKS": {"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}},
    },
    has_bulk_api=False,
)
