"""Check that the code samples and commands in docs/reference/workers.md work as described."""

import shlex
from unittest import mock
from uuid import uuid4

import pytest
from django.core.management import call_command

from django_leasequeue import run_job
from django_leasequeue.management.commands import pausequeue
from django_leasequeue.models import Job, Queue
from django_leasequeue.tasks.queue_selection import QueueSelection
from django_leasequeue.testing import run_jobs
from tests.manual.shop import append_to_module
from tests.support import documents
from tests.support.processes import ROOT

WORKERS_PAGE = (ROOT / "docs/reference/workers.md").read_text()
IMPORT_CATALOG = """
from django_leasequeue import task

@task
def import_catalog(seller_id):
    pass
"""
INDEX_PRODUCT = """
from django_leasequeue import Snooze, task
from django_leasequeue.models import Queue
from shop import search
from shop.models import Product

@task(queue="search")
def index_product(product_id):
    product = Product.objects.get(pk=product_id)
    response = search.update(product.sku, name=product.name, price=product.price)
    if response.status_code == 429:
        seconds = int(response.headers["Retry-After"])
        Queue.objects.pause("search", until=seconds, reason="The API answered 429.")
        raise Snooze(seconds)
"""


def test_queue_selection_table():
    """Each option in the table ranks the queues as documented."""
    expected = {
        '`--queues "*"` (the default)': [0, 0, 0],
        '`--queues "urgent,*"`': [0, 1, 1],
        '`--queues "*,slow"`': [0, 0, 1],
        "`--queues mail,reports`": [None, 0, None],
        "`--exclude video`": [0, 0, 0],
    }
    rows = [
        cells[0] for cells in documents.table("option | the worker takes", WORKERS_PAGE)
    ]
    assert rows == list(expected)
    for row, ranks in expected.items():
        option, value = shlex.split(row.strip("`").partition("`")[0])
        selection = QueueSelection.parse(**{option.removeprefix("--"): value})
        actual = [
            selection.get_queue_position(queue) for queue in ("urgent", "mail", "slow")
        ]
        assert actual == ranks, row
    assert QueueSelection.parse(exclude="video").get_queue_position("video") is None


def test_pause_and_resume(manual):
    page = manual("reference/workers.md")
    page.blocks("Pause and resume")[0].run()
    row = Queue.objects.get()
    assert (row.paused_by, row.resumed_by, row.is_paused) == ("ann", "bob", False)


def test_maintenance(manual, monkeypatch):
    monkeypatch.setattr(pausequeue, "connections", ["default"])
    manual("reference/workers.md").run("Stop everything for maintenance")


def test_timed_pause(manual):
    page = manual("reference/workers.md")
    append_to_module("tasks", INDEX_PRODUCT)
    response = mock.Mock(status_code=429, headers={"Retry-After": "3600"})
    page.shop.search.update.return_value = response
    page.shop.tasks.index_product.dispatch(7)
    run_jobs()
    assert Queue.objects.paused().get(name="search").resumes_at
    assert Job.objects.values_list("status", "attempts").get() == ("pending", 0)


def interrupt_job(**how):
    """Claim the only job, and release it as a supervisor does after its child has ended."""
    token, is_suspect = uuid4(), bool(Job.objects.get().suspect)
    Job.objects.claim(QueueSelection.parse(), 1, token, "worker", alone=is_suspect)
    assert Job.objects.release(token, **how)


def test_max_recoveries_table(manual):
    page = manual("reference/workers.md")
    append_to_module("tasks", IMPORT_CATALOG)
    rows = documents.table("crash", manual("internals/workers.md").text)
    assert len(rows) == 5
    for crashes, _, recoveries, lost_alone, result in rows:
        Job.objects.all().delete()
        job = page.shop.tasks.import_catalog.dispatch(1).job
        for row in rows[: int(crashes)]:
            interrupt_job(death="killed by SIGKILL", alone=row[1] == "alone")
        job.refresh_from_db()
        assert (job.recoveries, job.lost_alone) == (int(recoveries), int(lost_alone))
        run_jobs(raises=False)
        job.refresh_from_db()
        assert job.status == {"is recovered": "succeeded", "fails": "failed"}[result]
    assert job.errors[-1]["exception_class"].endswith(".WorkersLost")


@pytest.mark.parametrize("how", [{"death": "killed"}, {"why": "worker_stops"}])
def test_task_that_must_not_run_twice(manual, how):
    page = manual("reference/workers.md")
    page.run("Tasks that must not run twice")
    page.shop.tasks.buy_label.dispatch(42)
    interrupt_job(**how)
    run_jobs(raises=False)
    job = Job.objects.get(status="failed")
    assert job.errors[-1]["exception_class"].endswith("WorkersLost")
    page.shop.shipping.create_label.assert_not_called()


def test_run_one_job(manual):
    page = manual("reference/workers.md")
    page.run("Tasks that must not run twice")
    job = page.shop.tasks.buy_label.using(delay=3600).dispatch(42).job
    assert run_job(job.pk) == "succeeded"
    assert "`runjobs --job 41`" in WORKERS_PAGE
    job = page.shop.tasks.buy_label.dispatch(42).job
    call_command("runjobs", f"--job={job.pk}")
    job.refresh_from_db()
    assert job.result == "label_2001"
