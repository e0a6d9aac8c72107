"""Run the examples in docs/guide/idempotency.md, each by itself."""

import pytest

from django_leasequeue.testing import assert_idempotent, run_jobs, simulate_crash


@pytest.fixture
def page(manual):
    return manual("guide/idempotency.md")


@pytest.mark.parametrize("dispatches", [1, 2])
def test_the_stock_is_booked_once(page, dispatches):
    page.run("Make the task atomic")
    for _ in range(dispatches):
        page.shop.tasks.book_stock.dispatch(42)
    with simulate_crash():
        run_jobs()
    order = page.shop.models.Order.objects.get()
    assert (order.status, order.product.stock) == ("booked", 98)


def test_every_request_for_an_order_has_the_same_key(page):
    page.run("Idempotency keys")
    charge = page.shop.payments.charge
    charge.side_effect = [*[TimeoutError] * 5, "ch_1001"]
    job = page.shop.tasks.charge_order.dispatch(42).job
    run_jobs(through=3600, raises=False)
    job.retry()
    with simulate_crash():
        run_jobs()
    order = page.shop.models.Order.objects.get()
    keys = [call.kwargs["idempotency_key"] for call in charge.call_args_list]
    assert keys == [str(order.payment_key)] * 6
    assert order.charge_id == "ch_1001"


def test_one_receipt_is_sent(page, mailoutbox):
    page.run("When the service takes no key")
    assert_idempotent(page.shop.tasks.send_receipt, [42])
    assert [message.body for message in mailoutbox] == ["You paid 9.00."]
