"""A task's `retention` still applies once the task is unknown."""

import pytest

from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.actions.stored_retention import store_retention
from django_leasequeue.models import Job
from django_leasequeue.worker.in_process import InProcessWorker
from django_leasequeue.worker.reporting.drain import DrainProgress
from tests.support.factories import JobFactory
from tests.support.job_rows import capture_statements, temporary_task
from tests.support.workers import options

pytestmark = [pytest.mark.server, pytest.mark.django_db]
DAY = 24 * 3600


def deploy(**options):
    with temporary_task(lambda: None, name="pay", aliases=["former"], **options):
        store_retention("default")


def count_kept_jobs(task="pay"):
    """Return how many of three succeeded jobs, 2, 4 and 6 days old, survive a pruning."""
    for days in (2, 4, 6):
        JobFactory(task=task, succeeded=True, finished_at=DatabaseNow(-days * DAY))
    Job.objects.prune()
    return Job.objects.filter(task=task).count()


@pytest.mark.parametrize(
    "retention, kept",
    [(None, 3), (5 * DAY, 2), ({"count": 1}, 1), ({"failed": None}, 0)],
)
def test_rule_outlives_its_task(retention, kept):
    deploy(retention=retention)
    assert count_kept_jobs() == count_kept_jobs("former") == kept
    assert count_kept_jobs("other") == 0


@pytest.mark.parametrize("options, kept", [({"retention": 3 * DAY}, 1), ({}, 0)])
def test_latest_rule_applies(options, kept):
    deploy(retention=None)
    deploy(**options)
    assert count_kept_jobs() == kept


def test_longest_rule_fits_the_column():
    deploy(retention={"age": 1234567890.1234567, "count": 2**31 - 1})
    assert count_kept_jobs() == 3


def test_unchanged_rules_take_one_query():
    deploy(retention=None)
    with capture_statements() as sent:
        deploy(retention=None)
    assert len(sent) == 1


@pytest.mark.django_db(transaction=True)
def test_worker_stores_the_rules_when_it_starts():
    with temporary_task(lambda: None, name="pay", retention=None):
        InProcessWorker(options(drain=True), DrainProgress(None)).run()
    assert count_kept_jobs() == 3
