"""Tests that the Python examples in docs/concurrency.md behave as documented."""

import re

import pytest

from django_leasequeue.conf import conf
from django_leasequeue.models import Job
from django_leasequeue.tasks import registry
from tests.support import documents
from tests.support.job_rows import claim, row
from tests.support.processes import ROOT

pytestmark = pytest.mark.django_db(transaction=True)

DOC_TEXT = (ROOT / "docs/concurrency.md").read_text()
TASKS, RATES, MULTIPLE_LIMITS_EXAMPLE = documents.blocks("python", DOC_TEXT)
DEFINITIONS, _, OVERRIDE = TASKS.rpartition("\n\n")


@pytest.fixture
def tasks(monkeypatch):
    monkeypatch.setattr(registry, "_tasks_by_name", {})
    exec(DEFINITIONS, namespace := {"__name__": "tests.tasks"})
    return namespace


def key_and_limit(dispatch):
    values = row(dispatch.job)
    return values["concurrency_key"], values["concurrency_limit"]


def test_keys(tasks):
    assert key_and_limit(tasks["synchronise"].dispatch(7)) == ("tenant:7", 1)
    assert key_and_limit(tasks["locate"].dispatch(7)) == ("geocoder", 3)


def test_supersedes_example(tasks):
    [code] = re.findall(r"`(Concurrency\(.+supersedes=True\))`", DOC_TEXT)
    exec(f"@task(concurrency={code})\ndef index(document_id): ...", tasks)
    old, new = tasks["index"].dispatch(7), tasks["index"].dispatch(7)
    assert [row(result.job)["status"] for result in (old, new)] == [
        "cancelled",
        "pending",
    ]


def test_per_dispatch_keys(tasks):
    exec(OVERRIDE, tasks)
    wider = tasks["Concurrency"]("import", limit=2)
    tasks["synchronise"].using(concurrency=wider).dispatch(8)
    stored = Job.objects.order_by("id").values_list(
        "concurrency_key", "concurrency_limit"
    )
    assert list(stored) == [("import", 1), ("import", 2)]
    braces = tasks["synchronise"].using(concurrency="{tenant_id}").dispatch(1)
    assert key_and_limit(braces) == ("{tenant_id}", 1)


def test_queue_concurrency_setting(settings, tasks):
    [code] = [part for part in DOC_TEXT.split("`") if part.startswith("LEASEQUEUE = ")]
    exec(code, namespace := {})
    settings.LEASEQUEUE = namespace["LEASEQUEUE"]
    assert conf.get_errors() == []
    from tests.tasks import add

    mail = add.using(queue="mail")
    assert key_and_limit(mail.dispatch(1, 2)) == ("queue:mail", 2)
    mail.dispatch(1, 2)
    mail.dispatch(1, 2)
    assert key_and_limit(tasks["locate"].using(queue="mail").dispatch(1)) == (
        "geocoder",
        3,
    )
    assert row(add.dispatch(1, 2).job)["concurrency_key"] is None
    assert len(claim()) == 4


def test_rates_and_several_limits(tasks):
    exec(RATES + MULTIPLE_LIMITS_EXAMPLE, tasks)
    assert Job.objects.get().limits == [{"key": "trial", "limit": 1, "per": 10}]
    job = tasks["call_api"].dispatch(7).job
    assert job.limits == [{"key": "api:7", "limit": 100, "per": 60}]
    exports = [tasks["export"].dispatch(tenant) for tenant in (1, 1, 2)]
    assert key_and_limit(exports[0]) == ("tenant:1", 1)
    claim()
    assert [row(result.job)["claims"] for result in exports] == [1, 0, 1]
