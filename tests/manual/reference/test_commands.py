"""Run the examples of commands.md. tests/celery/beat/test_import.py runs the last one."""

import re

import pytest

from django_leasequeue.management.arguments import parse_duration_argument
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.manual.pages import run_command
from tests.manual.shop import append_to_module
from tests.support import documents
from tests.support.factories import JobFactory

TASKS = """\
from django_leasequeue import task

@task
def charge_order(order_id):
    raise TimeoutError("No answer")

@task(queue="mail")
def send_receipt(order_id: int): ...
"""


@pytest.fixture
def page(manual):
    page = manual("reference/commands.md")
    append_to_module("tasks", TASKS)
    return page


def test_examples(page):
    page.shop.tasks.charge_order.dispatch(order_id=42)
    run_jobs(raises=False)
    page.run("jobs")
    assert page.exit_codes == [0, 0]
    assert Job.objects.get().status == "pending"


def test_durations_and_times(page):
    spans, times = (
        re.findall(r'`"?(.+?)"?`', forms)
        for _, forms in documents.table("value", page.text)
    )
    minutes = [parse_duration_argument(span) / 60 for span in spans]
    assert minutes == [1.5, 15, 90, 90, 7 * 1440, 28 * 1440, 5 * 1440]
    dispatch = "python manage.py jobs dispatch shop.tasks.send_receipt --args [42]"
    for time in times:
        run_command(f"{dispatch} --run-at '{time}'")
    assert [job.run_at.hour for job in Job.objects.order_by("pk")] == [0, 8, 6, 8]


def test_exit_codes(page):
    JobFactory(failed=True)
    JobFactory(scheduled=True)
    for arguments, code in [
        ("retry 1", 2),
        ("resume 1", 2),
        ("change 2 --priority 5", 2),
        ("retry 99 --yes", 1),
        ("retry --queue mail --yes", 0),
        ("dispatch shop.tasks.send_receipt --args [4.2]", 2),
        ("signal 1 approval", 1),
        ("signal 2 approval", 0),
        ("signal 2 approval", 1),
        ("signal 99 approval", 1),
    ]:
        assert run_command(f"python manage.py jobs {arguments}")[0] == code, arguments
