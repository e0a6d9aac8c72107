"""Tests that the examples in docs/steps.md behave as documented on each database."""

import contextlib
import re
import sys
from types import ModuleType, SimpleNamespace

import pytest
from django.core.management import CommandError, call_command

from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job
from django_leasequeue.tasks import registry
from django_leasequeue.testing import run_jobs
from tests.support import documents
from tests.support.processes import ROOT
from tests.support.workers import with_worker_tasks

pytestmark = pytest.mark.django_db(transaction=True)
BLOCKS = documents.blocks("python", (ROOT / "docs/steps.md").read_text())


@pytest.fixture
def module(monkeypatch):
    """Execute the page's examples in a module that workers would discover."""
    monkeypatch.setattr(registry, "_tasks_by_name", dict(registry._tasks_by_name))
    module = ModuleType("tests.tasks.steps")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    for code in BLOCKS:
        exec(code, vars(module))
    module.calls = []
    return module


def drain():
    with with_worker_tasks(), contextlib.suppress(CommandError):
        call_command("runjobs", "--in-process", "--drain", verbosity=0)


def test_retry_resumes_at_the_failed_step(module):
    calls = module.calls

    def charge(order_id):
        calls.append("charge")
        return f"ch_{order_id}"

    def print_label(order_id):
        calls.append("label")
        if calls.count("label") == 1:
            raise OSError("The printer is out of paper.")
        return "label"

    def send_mail(order_id, charge_id, label):
        calls.append(f"mail {charge_id} {label}")

    module.charge, module.print_label, module.send_mail = charge, print_label, send_mail
    job = module.fulfil.dispatch(7).job
    drain()
    assert calls == ["charge", "label"]
    Job.objects.filter(pk=job.pk).update(run_at=DatabaseNow(-60))
    drain()
    job.refresh_from_db()
    assert calls == ["charge", "label", "label", "mail ch_7 label"]
    assert (job.status, job.result) == ("succeeded", "ch_7")
    steps = job.steps.values_list("name", "result", "attempt", "round")
    assert list(steps) == [
        ("charge", "ch_7", 1, 1),
        ("label", "label", 2, 1),
        ("mail", None, 2, 1),
    ]


def test_concurrent_async_steps(module):
    async def fetch(url):
        module.calls.append(url)
        if url == "c" and module.calls.count("c") == 1:
            raise OSError
        return 10

    module.fetch = fetch
    job = module.fetch_all.dispatch(["a", "b", "c"]).job
    drain()
    job.refresh_from_db()
    assert job.steps.count() < 3
    Job.objects.filter(pk=job.pk).update(run_at=DatabaseNow(-60))
    drain()
    job.refresh_from_db()
    assert (job.status, job.result) == ("succeeded", 30)
    assert module.calls.count("c") == 2
    assert job.steps.count() == 3


def test_a_retry_sends_the_same_idempotency_key(module):
    def refund(charge_id, idempotency_key):
        module.calls.append(idempotency_key)
        if len(module.calls) == 1:
            raise TimeoutError

    module.payments = SimpleNamespace(refund=refund)
    module.refund.dispatch("ch_7")
    with with_worker_tasks():
        run_jobs(through=600)
    first, second = module.calls
    assert first == second
    assert re.fullmatch("[0-9a-f]{32}:refund", first)
