"""Run the examples of docs/guide/changing_tasks.md."""

import re

import pytest

from django_leasequeue.testing import run_jobs
from tests.manual.pages import run_command
from tests.support.factories import JobFactory


@pytest.fixture
def page(manual):
    """Return the page, with a pending job that the old code has dispatched."""
    JobFactory(task="shop.tasks.mail_receipt", args=[42])
    return manual("guide/changing_tasks.md")


def test_renamed_task_runs_pending_job(page, mailoutbox):
    page.run()
    run_jobs()
    [mail] = mailoutbox
    assert (mail.subject, mail.body) == ("Your receipt", "You paid 9.00.")


@pytest.mark.parametrize(
    ("omitted", "warnings"),
    [
        ("", []),
        ('aliases=["shop.tasks.mail_receipt"]', ["W115"]),
        ('="Your receipt"', ["W116"]),
    ],
)
def test_check_reports_a_missing_alias_or_default(page, omitted, warnings):
    task, check = page.blocks()
    task.code = task.code.replace(omitted, "")
    task.run()
    _, output = run_command(check.code.removeprefix("$ "))
    assert re.findall("W11[56]", output) == warnings
