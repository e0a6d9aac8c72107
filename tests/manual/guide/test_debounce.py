"""Tests that the examples in docs/guide/debounce.md behave as documented."""

import pytest

from django_leasequeue.models import Job
from django_leasequeue.testing import moving_clock, run_jobs


@pytest.fixture
def page(manual):
    return manual("guide/debounce.md")


def indexed_prices(page):
    return [str(call.kwargs["price"]) for call in page.shop.search.update.mock_calls]


def define_task(page, option):
    page.text = page.text.replace("debounce=True, max_delay=60", option)
    page.blocks()[0].run()
    return page.shop.tasks.update_index


def test_only_the_last_price_is_indexed(page):
    page.run()
    run_jobs()
    assert indexed_prices(page) == []
    run_jobs(through=10)
    assert indexed_prices(page) == ["4.80"]


def test_deleted_product_is_removed(page):
    task = define_task(page, "debounce=True")
    task.dispatch("TEA-8")
    page.shop.models.Product.objects.get(pk=8).delete()
    task.dispatch("TEA-8")
    run_jobs(through=10)
    page.shop.search.remove.assert_called_once_with("TEA-8")


def test_product_that_keeps_changing_is_indexed_once_a_minute(page):
    page.blocks()[0].run()
    with moving_clock() as clock:
        for _ in range(30):
            page.shop.tasks.update_index.dispatch("TEA-7")
            clock.move(5)
            run_jobs()
    assert len(indexed_prices(page)) == 2


@pytest.mark.parametrize(
    "option, at_once, later",
    [
        ("debounce=True", ["4.50"], ["4.50", "4.90"]),
        ("rerun=True", ["4.50", "4.90"], ["4.50", "4.90"]),
        ("debounce=False", ["4.50"], ["4.50"]),
    ],
)
def test_dispatch_during_the_run(page, option, at_once, later):
    task = define_task(page, option)

    def change_once(sku, **values):
        page.shop.search.update.side_effect = None
        page.shop.models.Product.objects.update(price="4.90")
        task.dispatch(sku)

    page.shop.search.update.side_effect = change_once
    task.using(delay=0).dispatch("TEA-7")
    run_jobs()
    assert indexed_prices(page) == at_once
    run_jobs(through=10)
    assert indexed_prices(page) == later
    assert Job.objects.get().status == "succeeded"
