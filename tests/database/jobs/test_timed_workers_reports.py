"""why(), the admin and `jobs workers` mention a worker that a cron service starts."""

import pytest

from django_leasequeue.jobs.timed_workers import record_start
from django_leasequeue.tasks.queue_selection import QueueSelection
from django_leasequeue.testing import moving_clock
from tests.admin.pages import JOBS, QUEUES, WORKERS, get_job_page, page
from tests.database.management.commands.test_jobs import jobs  # noqa: F401
from tests.support.factories import JobFactory, make_worker
from tests.support.job_rows import capture_statements

pytestmark = pytest.mark.django_db


def test_why_names_the_timed_worker_of_the_queue(admin_client):
    job, excluded = JobFactory(), JobFactory(queue="mail")
    with capture_statements() as without_timed_worker:
        job.why()
    record_start("default", QueueSelection.parse("*", "mail"))
    with capture_statements() as statements:
        [cause] = job.why()
    assert len(statements) == len(without_timed_worker) + 1
    assert (cause.kind, cause.data["overdue"]) == ("no_worker", False)
    assert "A timed worker" in get_job_page(admin_client, job)
    assert "Start one with" in excluded.why()[0].sentence
    make_worker(queues=["mail"])
    [cause] = job.why()
    assert (cause.kind, cause.data["interval"]) == ("queue_not_taken", 0)


def test_queue_counts_as_served_until_its_worker_is_overdue(admin_client):
    JobFactory(), JobFactory(queue="mail")
    record_start("default", QueueSelection.parse("mail", ""))
    for url in (QUEUES, f"{JOBS}dashboard/"):
        assert page(admin_client, url).count(">timed worker<") == 1
    with moving_clock() as clock:
        clock.move(3600)
        assert ">timed worker<" not in page(admin_client, QUEUES)


def test_lists_of_workers(admin_client, jobs):  # noqa: F811
    record_start("default", QueueSelection.parse("*", "mail"))
    for text in (page(admin_client, WORKERS), jobs("workers").out):
        assert "A timed worker" in text
        assert "Queues: * except mail" in text
