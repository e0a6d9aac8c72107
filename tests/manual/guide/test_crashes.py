"""Tests that a dead worker's job is recovered as docs/guide/crashes.md shows."""

from uuid import uuid4

import pytest

from django_leasequeue.models import Job
from django_leasequeue.tasks.queue_selection import QueueSelection
from django_leasequeue.testing import run_jobs
from tests.manual.pages import run_command
from tests.manual.shop import append_to_module
from tests.support import documents
from tests.support.workers import expire_leases

TASK = """
from django_leasequeue import task

@task
def send_receipt(order_id):
    pass
"""


@pytest.fixture
def page(manual):
    append_to_module("tasks", TASK)
    return manual("guide/crashes.md")


def abandon_job(page):
    """Return a job that was claimed by a worker that no longer exists."""
    job = page.shop.tasks.send_receipt.dispatch(42).job
    Job.objects.claim(QueueSelection.parse(), 1, uuid4(), "app-1:812:5f0c9e1a")
    job.refresh_from_db()
    return job


def test_job_runs_again_only_after_its_lease(page):
    abandon_job(page)
    run_jobs()
    assert Job.objects.get().status == "running"
    expire_leases(Job.objects.all())
    run_jobs()
    assert Job.objects.values_list("status", "attempts").get() == ("succeeded", 1)
    page.run("A worker dies")


def test_release_ends_the_wait(page):
    abandon_job(page)
    command = "python manage.py jobs release 1"
    assert f"`{command}`" in page.text
    run_command(f"{command} --yes")
    run_jobs()
    assert Job.objects.get().status == "succeeded"


def test_only_second_recovery_makes_job_run_alone(page):
    page.run("Run recovered jobs side by side")
    job = abandon_job(page)
    for claimed in ([job.pk], []):
        expire_leases(Job.objects.all())
        result = Job.objects.claim(QueueSelection.parse(), 1, uuid4(), "app-2")
        assert [job.id for job in result.jobs] == claimed
    assert "runs_alone" in [cause.kind for cause in Job.objects.get().why()]


def test_table_shows_the_default_and_the_shorter_lease(page):
    page.settings.LEASEQUEUE = {}
    jobs = [abandon_job(page)]
    page.run("Recover sooner")
    jobs.append(abandon_job(page))
    for job, row in zip(jobs, documents.table("`LEASE`", page.text), strict=True):
        lease = round((job.processing_until - job.last_attempted_at).total_seconds())
        assert row[1] == f"{lease * 2 // 3} to {lease} seconds"
