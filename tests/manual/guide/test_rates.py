"""Tests that the examples in docs/guide/rates.md behave as documented."""

from collections import Counter

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.manual.http_responses import answer_with


@pytest.fixture
def page(manual):
    return manual("guide/rates.md")


def test_rate_holds_jobs_back_and_429_uses_no_attempt(page):
    # A lower limit saves a hundred runs.
    page.text = page.text.replace('"marketplace", 100', '"marketplace", 1')
    page.run("Stay within an API's limit")
    for product_id in (7, 8):
        page.shop.tasks.publish_price.dispatch(product_id)
    with answer_with(200, 429, 503, 200) as send:
        assert [run.word for run in run_jobs()] == ["succeeded"]
        runs = run_jobs(through=600)
    assert (len(runs), runs[-1].word, runs[-1].job.attempts) == (3, "succeeded", 2)
    assert send.call_args.args[0].body == b'{"price": "3.90"}'


def test_new_plan_reaches_the_waiting_jobs_of_one_seller(page):
    page.run("A rate for each plan")
    upgrade, command = page.blocks("When a plan or limit changes")
    create_label, sellers = (
        page.shop.tasks.create_label,
        page.shop.models.Seller.objects,
    )
    Job.objects.dispatch_many(
        create_label.spec(seller, order) for seller in (1, 2) for order in range(70)
    )

    def count_labels():
        run_jobs()
        done = Job.objects.of_task(create_label).filter(status="succeeded")
        return Counter(job.args[0] for job in done)

    assert count_labels() == {1: 3, 2: 3}
    upgrade.run()
    assert count_labels() == {1: 60, 2: 3}
    sellers.filter(pk=1).update(plan="enterprise")
    sellers.filter(pk=2).delete()
    page.shop.tasks.LABELS_PER_MINUTE["free"] = 5
    command.run()
    assert count_labels() == {1: 70, 2: 5}


def test_snooze_postpones_one_job_and_has_no_event(page):
    page.run("Stay within an API's limit")
    job, _ = page.shop.tasks.publish_price.dispatch(7)
    page.shop.tasks.publish_price.dispatch(8)
    with answer_with(429, 200):
        assert [run.word for run in run_jobs()] == ["snoozed", "succeeded"]
    job.refresh_from_db()
    assert {event.kind for event in job.timeline()} <= {"dispatched", "claimed", "due"}


def test_plan_is_read_for_each_job(page):
    page.run("A rate for each plan")
    create_label = page.shop.tasks.create_label
    with CaptureQueriesContext(connection) as queries:
        Job.objects.dispatch_many([create_label.spec(1, pk) for pk in range(3)])
    assert sum("shop_seller" in query["sql"] for query in queries) == 3
