"""URLs and helpers for fetching and parsing admin pages."""

import re
import sys
from datetime import UTC, datetime

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_leasequeue.admin.job_list import job_search
from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs import search
from django_leasequeue.models import Step
from tests.support import documents
from tests.support.processes import ROOT

JOBS = "/admin/leasequeue/job/"
QUEUES = "/admin/leasequeue/queue/"
WORKERS = "/admin/leasequeue/worker/"
NOON = datetime(2026, 7, 1, 12, 0, 7, tzinfo=UTC)


def patch_monitoring_limits(monkeypatch, **limits):
    """Override limit constants in every monitoring module that has them."""
    modules = [
        module
        for name, module in list(sys.modules.items())
        if name.startswith("django_leasequeue.monitoring.")
    ]
    for limit, value in limits.items():
        owners = [module for module in modules if hasattr(module, limit)]
        assert owners, f"No monitoring module defines {limit}."
        for module in owners:
            monkeypatch.setattr(module, limit, value)


def limit_search_to_one_batch(monkeypatch, jobs=2):
    """Make a search time out after one batch of `jobs` jobs."""
    monkeypatch.setattr(search, "SEARCH_BATCH_SIZE", jobs)
    monkeypatch.setattr(job_search, "SEARCH_TIME_LIMIT_SECONDS", 0)


def create_trigram_index():
    """Create the manual's search index on PostgreSQL, or skip the test."""
    [sql] = documents.blocks("sql", (ROOT / "docs/reference/admin.md").read_text())
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1 FROM pg_available_extensions WHERE name = 'pg_trgm'")
        if cursor.fetchone() is None:
            pytest.skip("this server was built without pg_trgm")
        cursor.execute(sql.replace("CONCURRENTLY", ""))


def create_step(job, **values):
    defaults = {"round": job.round, "result": 1, "seconds": 0.25, "attempt": 1}
    Step.objects.create(job=job, recorded_at=DatabaseNow(), **{**defaults, **values})


def create_long_steps(job, text):
    """Give the job an unfinished loop, sleep and wait, and a signal that came early."""
    position = {"done": 1, "total": 3, "key": text}
    create_step(job, kind="loop", name=f"loop:{text}", result=position)
    for kind in ("signal", "sleep"):
        wake_at = DatabaseNow(3600)
        create_step(job, kind=kind, name=f"{kind}:{text}", result=None, wake_at=wake_at)
    early = {"result": text, "signalled_at": DatabaseNow()}
    create_step(job, kind="signal", name=f"signal:{text}2", **early)


def page(client, url, status=200):
    """Fetch a page and return its HTML with the <wbr> tags removed."""
    response = client.get(url)
    assert response.status_code == status, response
    return response.content.decode().replace("<wbr>", "")


def get_job_page(client, job):
    return page(client, f"{JOBS}{job.pk}/change/")


def listed_ids(client, query=""):
    """Return the ids of the jobs in the changelist, in display order."""
    return [job.pk for job in client.get(JOBS + query).context["cl"].result_list]


def search_results(client, text):
    return client.get(JOBS, {"q": text}).context["cl"].result_list


def field_text(html, name):
    """Return the text of a read-only field, whether or not it shares its form row."""
    start = rf'(?:fieldBox|form-row) field-{name}">'
    match = re.search(
        rf'{start}.*?<div class="readonly">(.*?)</div>\s*</div>', html, re.S
    )
    return " ".join(re.sub(r"<[^>]+>", " ", match[1]).split())


def page_queries(client, url):
    """Return the SQL queries that a page runs once content types are cached."""
    page(client, url)
    with CaptureQueriesContext(connection) as captured:
        page(client, url)
    return [query["sql"] for query in captured]
