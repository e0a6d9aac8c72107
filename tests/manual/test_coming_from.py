"""Tests that each "after" example in docs/reference/coming_from.md matches its "before" example."""

import sys
from datetime import timedelta
from types import SimpleNamespace
from unittest import mock

import pytest
from django.conf import settings
from django.core import mail

from django_leasequeue.testing import run_jobs
from tests.manual.shop import append_to_module

pytestmark = pytest.mark.skipif(
    settings.DATABASE != "sqlite",
    reason="Doesn't depend on the database, so it runs on SQLite only",
)


@pytest.fixture
def page(manual):
    page = manual("reference/coming_from.md")
    page.blocks("Porting by hand")[0].run()
    return page


def run_after_example(page, title):
    before, after = (block.code for block in page.blocks(title))
    assert before.startswith("# before\n") and after.startswith("# after\n")
    compile(before, page.name, "exec")
    append_to_module("tasks", after)


def test_ported_task_runs_from_the_command_line(page):
    page.run("Porting by hand")
    assert len(mail.outbox) == 1


@pytest.mark.parametrize("title", ["Celery", "huey", "RQ and django-rq"])
def test_receipt_example_runs_two_jobs(page, title):
    run_after_example(page, title)
    first, second = run_jobs(through=timedelta(minutes=1))
    assert [message.to for message in mail.outbox] == [["ann@example.com"]] * 2
    assert {first.job.max_attempts, second.job.max_attempts} == {4}
    assert second.job.queue == ("default" if title == "huey" else "mail")
    assert second.job.run_at - second.job.created_at == timedelta(minutes=1)


def test_celery_forwarding_task(page, monkeypatch):
    celery = SimpleNamespace(shared_task=lambda **options: lambda function: function)
    monkeypatch.setitem(sys.modules, "celery", celery)
    page.blocks("Porting by hand")[1].run()
    page.run("Moving without downtime")
    [imported] = settings.CELERY_IMPORTS
    for message_id, mails in [("a", 1), ("a", 1), ("b", 2)]:
        bound = SimpleNamespace(request=SimpleNamespace(id=message_id))
        sys.modules[imported].forward_receipt(bound, 42)
        run_jobs()
        assert len(mail.outbox) == mails


def test_celery_retry_example(page, capsys):
    run_after_example(page, "Celery")
    with mock.patch("shop.mails.send_mail", side_effect=[OSError, 1]) as send_mail:
        run_jobs(through=timedelta(seconds=30))
    assert send_mail.call_count == 2
    assert capsys.readouterr().out == "Retrying the receipt of order 42\n"


def test_django_q_hook_and_schedule_example(page, capsys):
    run_after_example(page, "django-q2")
    [run] = run_jobs()
    assert (run.job.group, len(mail.outbox)) == ("receipts", 1)
    assert capsys.readouterr().out == "Job 1 succeeded\n"
    report = page.shop.tasks.build_sales_report
    assert [schedule.text for schedule in report.options.schedule] == ["0 8 * * *"]
    assert report() == {"orders": 1}


def test_django_tasks_db_settings_example(page):
    after, update = page.blocks("django-tasks-db")
    compile(update.code, page.name, "exec")
    exec(after.code, namespace := {})
    assert {
        alias: config["BACKEND"] for alias, config in namespace["TASKS"].items()
    } == {
        "default": "django_leasequeue.backend.LeaseQueueBackend",
        "old": "django_tasks_db.DatabaseBackend",
    }
