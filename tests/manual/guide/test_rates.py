"""Tests that the examples in docs/guide/rates.md behave as documented."""

from collections import Counter

import pytest

from django_leasequeue.models import Job, LimitKey
from django_leasequeue.testing import run_jobs
from tests.manual.http_responses import answer_with
from tests.support.job_rows import claim
from tests.support.live_limits import update_limits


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


def test_spent_budget_is_seen_raised_and_reset(page):
    page.run("Stay within an API's limit")
    show, override, reset = page.blocks("When the budget is spent")
    publish_price = page.shop.tasks.publish_price
    Job.objects.dispatch_many(map(publish_price.spec, range(250)))

    def count_starts():
        return sum(len(claim()) for _ in range(4))

    assert count_starts() == 100
    show.run()
    override.run()
    assert count_starts() == 100
    reset.run()
    assert not LimitKey.objects.overridden().exists()
    page.text = page.text.replace('"marketplace", 100', '"marketplace", 210')
    page.run("Stay within an API's limit")
    assert count_starts() == 0
    own = publish_price.using(concurrency="import", delay=3600).dispatch(7).job
    update_limits()
    assert count_starts() == 10
    own.refresh_from_db()
    assert own.concurrency_key == "import"


def test_new_plan_reaches_the_waiting_jobs_of_one_seller(page):
    page.run("A rate for each plan")
    tasks = page.shop.tasks
    Job.objects.dispatch_many(
        tasks.create_label.spec(seller, order)
        for seller in (1, 2)
        for order in range(70)
    )

    def count_labels():
        run_jobs()
        return Counter(job.args[0] for job in Job.objects.filter(status="succeeded"))

    assert count_labels() == {1: 3, 2: 3}
    tasks.apply_plan(page.shop.models.Seller(pk=1, plan="pro"))
    assert count_labels() == {1: 60, 2: 3}


def test_snooze_postpones_one_job_and_has_no_event(page):
    page.run("Stay within an API's limit")
    job, _ = page.shop.tasks.publish_price.dispatch(7)
    page.shop.tasks.publish_price.dispatch(8)
    with answer_with(429, 200):
        assert [run.word for run in run_jobs()] == ["snoozed", "succeeded"]
    job.refresh_from_db()
    assert {event.kind for event in job.timeline()} <= {"dispatched", "claimed", "due"}
