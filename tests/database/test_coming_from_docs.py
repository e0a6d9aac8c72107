"""Tests that each "after" example in docs/coming_from.md matches its "before" example."""

import re
import sys
from datetime import timedelta
from textwrap import dedent
from types import SimpleNamespace

import pytest
from django.conf import settings

from django_leasequeue.tasks import registry
from django_leasequeue.testing import run_jobs
from tests.support import documents
from tests.support.job_rows import temporary_task
from tests.support.processes import ROOT

pytestmark = [
    pytest.mark.django_db,
    pytest.mark.skipif(
        settings.DATABASE != "sqlite",
        reason="Doesn't depend on the database, so it runs on SQLite only",
    ),
]
DOC_TEXT = (ROOT / "docs/coming_from.md").read_text()
EXAMPLES_BY_TITLE = {
    title: documents.blocks("python", section)
    for title, section in re.findall(
        r"^## (.+?)\n(.*?)(?=^## |\Z)", DOC_TEXT, re.M | re.S
    )
}


@pytest.fixture
def run_after_example(monkeypatch):
    """Return a function that runs a section's "after" example.

    That function returns the example's namespace and a list of the calls it makes.
    """
    monkeypatch.setattr(registry, "_tasks_by_name", {})

    def run(title):
        called = []
        names = ["log_retry", "mail_invoice", "mail_reminders", "notify"]
        namespace = {"__name__": "tests.tasks", "timedelta": timedelta}
        for name in names:
            namespace[name] = lambda *args, name=name: called.append((name, *args))
        before, code = EXAMPLES_BY_TITLE[title]
        assert before.startswith("# before\n") and code.startswith("# after\n")
        exec(code, namespace)
        return namespace, called

    return run


def test_every_block_is_python():
    blocks = [block for blocks in EXAMPLES_BY_TITLE.values() for block in blocks]
    assert len(blocks) == 10
    for block in blocks:
        compile(block, "docs/coming_from.md", "exec")
        assert block.startswith(("# before", "# after"))


@pytest.mark.parametrize("title", ["Celery", "huey", "RQ and django-rq"])
def test_invoice_example_runs_two_jobs(run_after_example, title):
    _, called = run_after_example(title)
    first, second = run_jobs(through=timedelta(minutes=1))
    assert called == [("mail_invoice", 7)] * 2
    assert {first.job.max_attempts, second.job.max_attempts} == {4}
    assert second.job.queue == ("default" if title == "huey" else "mail")
    assert second.job.run_at - second.job.created_at == timedelta(minutes=1)


def test_celery_forwarding_task(monkeypatch):
    blocks = re.findall(r"^    ```python\n(.*?)^    ```$", DOC_TEXT, re.M | re.S)
    _, module, setting = map(dedent, blocks)
    exec(setting, namespace := {})
    [imported] = namespace["CELERY_IMPORTS"]
    assert module.startswith(f"# {imported.replace('.', '/')}.py\n")

    celery = SimpleNamespace(shared_task=lambda **options: lambda function: function)
    monkeypatch.setitem(sys.modules, "celery", celery)
    welcomed = []
    with temporary_task(lambda pk: welcomed.append(pk), name="welcome") as welcome:
        shop = SimpleNamespace(tasks=SimpleNamespace(send_welcome=welcome))
        monkeypatch.setitem(sys.modules, "shop", shop)
        exec(module, namespace)
        for message_id, user_id in [("a", 1), ("a", 1), ("b", 1), ("c", 2)]:
            bound = SimpleNamespace(request=SimpleNamespace(id=message_id))
            namespace["old_send_welcome"](bound, user_id)
            run_jobs()
    assert welcomed == [1, 1, 2]


def test_celery_retry_example(run_after_example):
    namespace, called = run_after_example("Celery")

    def fails_once(order_id):
        called.append(("tried", order_id))
        if len(called) == 1:
            raise OSError

    namespace["mail_invoice"] = fails_once
    run_jobs(through=timedelta(seconds=30))
    assert called == [("tried", 7), ("log_retry", 7), ("tried", 7)]


def test_django_q_hook_and_schedule_example(run_after_example):
    namespace, called = run_after_example("django-q2")
    [run] = run_jobs()
    assert [name for name, *_ in called] == ["mail_invoice", "notify"]
    assert run.job.group == "invoices"
    [schedule] = namespace["send_reminders"].options.schedule
    assert schedule.text == "0 8 * * *"


def test_django_tasks_db_settings_example():
    after, _ = EXAMPLES_BY_TITLE["django-tasks-db"]
    exec(after, namespace := {})
    assert {
        alias: config["BACKEND"] for alias, config in namespace["TASKS"].items()
    } == {
        "default": "django_leasequeue.backend.LeaseQueueBackend",
        "old": "django_tasks_db.DatabaseBackend",
    }
