"""Real workers whose LOGGING lists JobLogHandler."""

import pytest

from django_leasequeue.models import Job
from tests.support.tasks import logging_tasks


@pytest.mark.parametrize(
    "flag", ["--threads=2", pytest.param("--in-process", marks=pytest.mark.slow)]
)
def test_jobs_store_filtered_records_and_the_worker_still_prints(
    worker_process, settings, flag
):
    settings.LEASEQUEUE = logging_tasks.SETTINGS
    jobs = [
        task.dispatch(order).job
        for order, task in enumerate([logging_tasks.charge, logging_tasks.charge_async])
    ]
    env = {"DJANGO_SETTINGS_MODULE": "tests.support.settings.job_log"}
    worker = worker_process("--drain", flag, settings=logging_tasks.SETTINGS, env=env)
    assert worker.wait() == 1
    for order, job in enumerate(jobs):
        [error] = Job.objects.get(pk=job.pk).errors
        assert [one["message"] for one in error["log"]] == [f"Order {order}: (card)"]
        assert f"Job {job.pk} ({job.task}) failed after" in worker.output
