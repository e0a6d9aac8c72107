"""Stage each incident of docs/reference/incidents.md, and follow the page's instructions."""

import logging
import socket
from datetime import timedelta

import pytest
from django.db import OperationalError

from django_leasequeue import db
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job, StackRequest
from django_leasequeue.monitoring import stack_requests
from django_leasequeue.testing import run_jobs
from django_leasequeue.worker.connections.database_outage import DatabaseRetry
from tests.database.worker.child.test_stack_replies import get_reply
from tests.manual.pages import matches, run_command
from tests.manual.shop import append_to_module
from tests.support import documents
from tests.support.executor import ExecutorHarness
from tests.support.factories import JobFactory, make_worker
from tests.support.helpers import DEADLINE, eventually

WORKER = "app-1:812:5f0c9e1a"
SEND_RECEIPT, INDEX_PRODUCT = "shop.tasks.send_receipt", "shop.tasks.index_product"
PAYMENTS = """\
import logging

def charge(amount, idempotency_key):
    logging.getLogger(__name__).info("Charging %s", amount)
    reply = connection.recv(1024)
"""


def minutes_ago(minutes):
    return DatabaseNow(-timedelta(minutes=minutes))


def add_worker(busy_threads=0):
    make_worker(
        name=WORKER,
        queues=["*"],
        tasks=[SEND_RECEIPT, INDEX_PRODUCT],
        versions={"protocol": stack_requests._MIN_WORKER_PROTOCOL},
        threads=4,
        busy_threads=busy_threads,
        async_tasks=50,
        busy_async_tasks=0,
    )


def test_backlog_grows(manual, mailoutbox):
    page = manual("reference/incidents.md")
    page.blocks("Pause, fix and retry")[1].run()
    add_worker(busy_threads=4)
    index = {"task": INDEX_PRODUCT, "queue": "search", "args": [7]}
    JobFactory.create_batch(4, leased=True, worker=WORKER, **index)
    Job.objects.bulk_create(
        JobFactory.build(pk=pk, run_at=minutes_ago(14), **index) for pk in range(5, 201)
    )
    for pk in (201, 202, 203):
        JobFactory(
            pk=pk, task=SEND_RECEIPT, queue="mail", args=[42], run_at=minutes_ago(12)
        )
    page.run("The backlog grows")
    assert page.exit_codes == [1, 0, 0, 0, 0, 0, 0]
    assert len(mailoutbox) == 3

    change = "jobs change --queue mail --status pending --priority 50"
    assert f"`{change}`" in page.text
    JobFactory(pk=204, queue="mail")
    run_command(f"python manage.py {change} --yes")
    assert Job.objects.get(pk=204).priority == 50


def test_deploy_broke_a_task(manual, mailoutbox):
    page = manual("reference/incidents.md")
    *repair, check = page.blocks("A deploy broke a task")
    [fix] = [block for block in repair if block.language == "python"]
    append_to_module("tasks", fix.code.replace("order.email", "order.mail"))
    add_worker()
    for order_id in [13, *[42] * 24]:
        page.shop.tasks.send_receipt.dispatch(order_id)
    run_jobs(raises=False)
    for block in repair:
        block.run()
    run_jobs()
    check.run()
    assert page.exit_codes == [1, 0, 0, 0, 0, 0]
    assert len(mailoutbox) == 24


def test_job_hangs(manual, settings, monkeypatch, caplog):
    """The task really hangs. The test passes on the request for its stack, as a supervisor does."""
    page = manual("reference/incidents.md")
    listing, stack, release, check, fix = page.blocks("A job hangs")
    settings.LEASEQUEUE = {"LOG_RECORDS": 50}
    caplog.set_level(logging.INFO, "shop")
    append_to_module("payments", PAYMENTS)
    append_to_module("tasks", fix.code.replace("timeout=60, max_attempts=3", ""))
    page.shop.tasks.charge_order.dispatch(42)
    add_worker(busy_threads=1)

    def request_and_reply(*args, request=stack_requests.request_stack):
        request_id = request(*args)
        StackRequest.objects.update(reply=get_reply(run), received_at=DatabaseNow())
        return request_id

    monkeypatch.setattr(stack_requests, "request_stack", request_and_reply)
    page.shop.payments.connection, provider = socket.socketpair()
    with page.shop.payments.connection:
        with provider:
            harness = ExecutorHarness()
            [job] = harness.start_all()
            run = harness.running.get_run(job.token, job.id)
            eventually(lambda: "recv" in get_reply(run).get("stack", ""))
            times = ("created_at", "run_at", "started_at", "last_attempted_at")
            Job.objects.update(worker=WORKER, **dict.fromkeys(times, minutes_ago(40)))
            for block in (listing, stack, release):
                block.run()
        harness.wait_for_outcome(job)
        harness.executor.close(DEADLINE, 0)
        fix.run()
        run_jobs()
    Job.objects.update(worker="app-2:640:b71d03c4")
    check.run()
    assert page.exit_codes == [0, 0, 0, 0]
    assert Job.objects.get().attempts == 1


@pytest.mark.django_db
def test_cancelled_job_is_not_repeated_after_its_release():
    job = JobFactory(leased=True)
    for verb, status in [("cancel", "running"), ("release", "cancelled")]:
        run_command(f"python manage.py jobs {verb} {job.pk} --yes")
        assert Job.objects.get().status == status


def test_database_failed_over(manual, monkeypatch, caplog):
    """The outage is simulated. tests/crash/test_failover.py promotes a real standby."""
    page = manual("reference/incidents.md")
    page.blocks("Pause, fix and retry")[1].run()
    add_worker()
    with monkeypatch.context() as patch:
        patch.setattr(db, "accepts_writes", lambda using: False)
        page.run("Check which server you reach")

    retry = DatabaseRetry("claim jobs", "default")
    for _ in range(12):
        retry.record_failure(OperationalError("connection refused"))
    retry.record_success()
    shown = "".join(documents.blocks("text", page.text))
    assert matches(shown, "\n".join(caplog.messages))

    times = ("created_at", "run_at", "started_at", "last_attempted_at")
    JobFactory(
        expired=True,
        task=SEND_RECEIPT,
        args=[42],
        worker=WORKER,
        **dict.fromkeys(times, minutes_ago(6)),
    )
    run_jobs()
    Job.objects.update(worker="app-2:640:b71d03c4")
    page.run("Check and prepare for the next failover")
    assert page.exit_codes == [1, 0, 0]
    assert Job.objects.values_list("status", "attempts").get() == ("succeeded", 1)
