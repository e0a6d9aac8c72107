"""An action on a selection that is confirmed in parts reaches each job once."""

from collections import Counter

import pytest
from django.db import connection

from django_leasequeue.admin import base
from django_leasequeue.admin.job_list import job_range
from django_leasequeue.models import Job
from tests.admin.action_requests import (
    confirm_action,
    hidden_fields,
    log_entries,
    request_action,
)
from tests.admin.pages import JOBS, create_trigram_index, limit_search_to_one_batch
from tests.support.factories import JobFactory

pytestmark = pytest.mark.server

TASK = "shop.tasks.seldom"
ERRORS = [{"exception_class": "Declined", "message": "card declined"}]


@pytest.fixture(autouse=True)
def short_searches(monkeypatch):
    limit_search_to_one_batch(monkeypatch)
    monkeypatch.setattr(job_range, "MAX_SCANNED_ROWS", 2)


def act_on_all(client, action, query):
    """Select all and confirm each part. Return how often each job was changed.

    Between the parts, the jobs fail again.
    """
    url, failed = JOBS + query, list(Job.objects.filter(status="failed"))
    html = request_action(client, action, failed[0], url=url, select_across="1")
    while "leasequeue-confirm" in html:
        Job.objects.bulk_update(failed, ["status", "finished_at", "errors"])
        fields = hidden_fields(html)
        if "rest" not in fields and '<input type="submit"' not in html:
            break
        html = confirm_action(client, html, url)
    return Counter(pk for pk, _ in log_entries())


def create_scattered_jobs():
    """Return three failed jobs of TASK, with other jobs between them."""
    jobs = []
    for _ in range(3):
        jobs.append(JobFactory(task=TASK, failed=True, errors=ERRORS))
        JobFactory.create_batch(2)
    return jobs


@pytest.mark.parametrize(
    ("action", "query"),
    [
        ("start_over", f"?q={TASK}"),
        ("start_over", f"?q={TASK}&o=1"),
        ("retry", "?q=declined"),
        ("retry", "?q=seldo"),
        ("resume", f"?q={TASK}"),
    ],
)
def test_search_reaches_each_job_once(admin_client, action, query):
    jobs = create_scattered_jobs()
    assert act_on_all(admin_client, action, query) == {job.pk: 1 for job in jobs}


def test_filter_reaches_each_job_once(admin_client, monkeypatch):
    monkeypatch.setattr(job_range, "MAX_INDEX_ENTRIES_READ", 1)
    jobs = create_scattered_jobs()
    counts = act_on_all(admin_client, "start_over", f"?task={TASK}")
    assert counts == {job.pk: 1 for job in jobs}


@pytest.mark.skipif(connection.vendor != "postgresql", reason="PostgreSQL only")
@pytest.mark.parametrize("term", [TASK, "declined"])
def test_trigram_search_reaches_each_job_once(admin_client, term):
    create_trigram_index()
    jobs = create_scattered_jobs()
    jobs += JobFactory.create_batch(3, failed=True, args=[term])
    counts = act_on_all(admin_client, "start_over", f"?q={term}")
    assert counts == {job.pk: 1 for job in jobs}


def test_first_part_has_all_listed_jobs(admin_client):
    jobs, url = create_scattered_jobs(), f"{JOBS}?q={TASK}"
    html = request_action(admin_client, "retry", jobs[0], url=url, select_across="1")
    assert "Retry: 3 jobs" in html
    # That list would have the same jobs.
    assert "List the remaining jobs" not in html


@pytest.mark.parametrize("is_exact", [True, False])
def test_later_part_keeps_the_kind_of_search(admin_client, monkeypatch, is_exact):
    monkeypatch.setattr(base, "MAX_LISTED_JOBS", 2)
    similar = JobFactory(group="import-2", failed=True)
    oldest = JobFactory(group="import", failed=not is_exact)
    newest = JobFactory.create_batch(2, group="import", failed=is_exact)
    counts = act_on_all(admin_client, "retry", "?q=import&status__exact=failed")
    assert counts == {job.pk: 1 for job in (newest if is_exact else [similar, oldest])}
