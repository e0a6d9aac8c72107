"""Run the example in docs/guide/retries.md, and check its table of exceptions."""

from contextlib import suppress

import pytest

import django_leasequeue
from django_leasequeue import Cancel, Discard, Retry, Snooze
from django_leasequeue.backoff import Exponential
from django_leasequeue.testing import moving_clock, run_jobs
from tests.support import documents


@pytest.fixture
def page(manual):
    page = manual("guide/retries.md")
    page.blocks()[0].run()
    return page


def run_once(page, order_id=42):
    page.shop.tasks.create_label.dispatch(order_id)
    [run] = run_jobs(raises=False)
    return run.word, run.job.attempts


def test_the_attempts_outlast_an_hour(page):
    create_label = page.shop.shipping.create_label
    create_label.side_effect = ConnectionError("The carrier is down.")
    page.run()
    with moving_clock():
        assert run_jobs(through=3600, raises=False)[-1].word == "to be retried"
        assert run_jobs(through=3600, raises=False)[-1].word == "failed"
    assert create_label.call_count == 10


def test_exponential_stops_growing_at_five_minutes():
    backoff = Exponential(base=60, factor=4, jitter=0)
    assert [backoff(attempt) for attempt in range(1, 5)] == [60, 240, 300, 300]


def test_missing_and_cancelled_orders_are_not_retried(page):
    assert run_once(page, 999) == ("failed", 1)
    page.shop.models.Order.objects.update(status="cancelled")
    assert run_once(page) == ("cancelled", 0)


def test_exceptions_that_decide(page):
    rows = documents.table("raise", page.text)
    names = {
        name: getattr(django_leasequeue, name) for name in django_leasequeue.__all__
    }
    page.shop.shipping.create_label.side_effect = [
        eval(row[0].strip("`"), names) for row in rows
    ]
    assert [run_once(page) for _ in rows] == [
        ("to be retried", 1),
        ("snoozed", 0),
        ("failed", 1),
        ("cancelled", 0),
    ]


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (Retry(), ("to be retried", 1)),
        (Snooze(1), ("snoozed", 0)),
        (Discard(), ("failed", 1)),
        (Cancel(), ("cancelled", 0)),
    ],
)
def test_exceptions_that_decide_pass_except_exception(page, error, outcome):
    def create_label(order_id):
        with suppress(Exception):
            raise error

    page.shop.shipping.create_label.side_effect = create_label
    assert run_once(page) == outcome


def test_order_is_marked_only_after_the_last_attempt(page):
    page.run("When the last attempt fails")
    page.shop.shipping.create_label.side_effect = OSError
    orders = page.shop.models.Order.objects
    page.shop.tasks.ship_order.dispatch(order_id=42)
    run_jobs(raises=False)
    assert orders.get().status == "placed"
    run_jobs(through=3600, raises=False)
    assert orders.get().status == "failed"
