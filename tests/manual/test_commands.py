"""Run the examples of commands.md. tests/celery/beat/test_import.py runs the last one."""

from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from django_leasequeue import dispatched_by
from django_leasequeue.models import Job
from django_leasequeue.monitoring import stack_requests
from django_leasequeue.testing import run_jobs
from tests.manual.pages import run_command
from tests.manual.shop import append_to_module
from tests.support.factories import JobFactory, make_worker

TASKS = """\
from django_leasequeue import cron, task

@task
def charge_order(order_id):
    raise ConnectionError("The provider is down")

@task(queue="search")
def index_product(product_id):
    if product_id == 8:
        raise TimeoutError("No answer")

@task(queue="mail")
def send_receipt(order_id: int): ...

@task(takes_context=True)
def refund_order(context, order_id):
    context.wait_for("approval", timeout=7 * 86400)

@task(schedule=cron("30 2 * * *"))
def build_sales_report(): ...

@task
def sync_seller(seller_id): ...
"""
WORKER = "worker1:812:5f3a"


@pytest.fixture
def page(manual, monkeypatch):
    monkeypatch.setenv("LOGNAME", "deploy")
    page = manual("reference/commands.md")
    append_to_module("tasks", TASKS)
    return page


def create_jobs_of_an_outage(tasks):
    with dispatched_by("POST /checkout/"):
        charge, _ = tasks.charge_order.using(group="order:42").dispatch(order_id=42)
        tasks.send_receipt.using(group="order:42", after=[charge]).dispatch(42)
    tasks.index_product.dispatch(8)
    tasks.refund_order.dispatch(41)
    tasks.build_sales_report.using(delay=5 * 86400).dispatch()
    run_jobs(raises=False)
    JobFactory(leased=True, task=tasks.sync_seller.name, args=[2], worker=WORKER)
    names = [task.name for task in vars(tasks).values() if hasattr(task, "dispatch")]
    make_worker(
        name=WORKER,
        host="worker1",
        pid=812,
        threads=4,
        busy_threads=1,
        async_tasks=50,
        busy_async_tasks=0,
        tasks=names,
    )


def test_examples(page, monkeypatch, settings):
    # No worker runs here. tests/database/worker/child/test_stack_replies.py gets a real stack.
    reply = SimpleNamespace(
        worker=WORKER,
        at=datetime.now(UTC),
        stack="Stack (most recent call last):\n  File ...",
        keeps_log=False,
        log={},
    )
    monkeypatch.setattr(stack_requests, "fetch_stack", lambda *args: reply)
    page.shop.tasks.index_product.dispatch(7)
    page.run("runjobs")
    create_jobs_of_an_outage(page.shop.tasks)
    page.run("jobs", "checkjobs")
    assert page.exit_codes.pop() == 1
    assert Job.objects.get(pk=9).args == [42]
    settings.LEASEQUEUE = {"RETENTION": {"succeeded": 0}}
    page.run("pausequeue, resumequeue", "prunejobs", "syncschedules")
    assert set(page.exit_codes) == {0}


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
