"""Tests that the Python examples in docs/hooks.md behave as documented."""

import re
import sys
from types import ModuleType

import django
import pytest
from django.core import mail
from django.core.management import CommandError, call_command

from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job
from django_leasequeue.signals import job_settled
from django_leasequeue.states import Status
from django_leasequeue.tasks import registry
from tests.support import documents

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def module(monkeypatch, settings):
    """Yield a module for the examples to run in, which workers can discover."""
    monkeypatch.setattr(registry, "_tasks_by_name", dict(registry._tasks_by_name))
    module = ModuleType("tests.tasks.hooks")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    address = "admin@example.com"
    settings.ADMINS = [address if django.VERSION >= (6, 0) else ("Admin", address)]
    if django.VERSION >= (6, 1):
        backend = "django.core.mail.backends.locmem.EmailBackend"
        settings.MAILERS = {"default": {"BACKEND": backend}}
    yield module
    job_settled.disconnect(module.count_failures)


def drain():
    try:
        call_command("runjobs", "--in-process", "--drain", verbosity=0)
    except CommandError as error:
        return str(error)


def test_examples_run(module, settings, capsys):
    blocks = documents.blocks("python", documents.HOOKS_PAGE)
    assert len(blocks) == 3
    for code in blocks:
        exec(code, vars(module))
    settings.LEASEQUEUE = {
        "MIDDLEWARE": [f"{module.__name__}.timed"],
        "TASK_MODULES": ["tests.support.tasks.worker_tasks"],
    }
    job = module.import_prices.dispatch("acme").job
    assert drain() is None
    printed = capsys.readouterr().out
    assert f"Job {job.pk} runs again in 0:00:0" in printed
    took = r"^tests\.tasks\.hooks\.import_prices: \d+\.\d{3} s$"
    assert re.search(took, printed, re.M)
    assert not mail.outbox
    Job.objects.update(max_attempts=2, run_at=DatabaseNow(-60))
    assert drain() == "1 job failed."
    assert Job.objects.get().status == Status.FAILED
    assert "import_prices has failed: acme" in capsys.readouterr().out
    [message] = mail.outbox
    assert message.subject.endswith("tests.tasks.hooks.import_prices has failed")
    assert "ConnectionError: acme" in message.body
