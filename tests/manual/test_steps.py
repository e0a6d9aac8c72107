"""Run the examples in docs/reference/steps.md, with and without the guesses for older tasks."""

import csv
from collections import Counter
from datetime import timedelta
from unittest import mock

import pytest
from django.core import mail
from django.core.files.storage import default_storage

from django_leasequeue.testing import (
    run_jobs,
    simulate_crash,
    simulate_shutdown,
)
from django_leasequeue.testing.context import InlineContext

pytestmark = pytest.mark.usefixtures("needs_no_guess")


@pytest.fixture
def shop(manual):
    """Return the shop with the guide's tasks, none of which has run."""
    page = manual("reference/steps.md")
    for block in page.blocks():
        if block.language == "python":
            block.run()
    return page.shop


def run_words(**options):
    return [run.word for run in run_jobs(**options)]


def add_orders(shop, count):
    """Create more orders, and return all of them."""
    Order = shop.models.Order
    Order.objects.bulk_create(
        Order(email="zoë@example.com", product_id=7) for _ in range(count)
    )
    return list(Order.objects.order_by("pk"))


def test_examples(manual):
    page = manual("reference/steps.md")
    page.run()
    page.shop.payments.charge.assert_called_once()
    page.shop.shipping.create_label.assert_called_once()
    page.shop.payments.refund.assert_called_once()


def test_a_manual_retry_charges_with_the_same_key(shop):
    job, _ = shop.tasks.fulfil_order.dispatch(42)
    run_jobs()
    assert job.wait() == "ch_1001"
    job.retry()
    run_jobs()
    first, second = shop.payments.charge.call_args_list
    assert first == second
    assert shop.shipping.create_label.call_count == 2


def test_polling_asks_again_and_apologises_once(shop):
    shop.shipping.get_tracking_url.side_effect = [*[LookupError] * 3, "the link"]
    shop.tasks.send_tracking_link.dispatch(42)
    assert run_words(through=4 * 3600) == [*["snoozed"] * 3, "succeeded"]
    assert [sent.body for sent in mail.outbox] == ["Your parcel is late.", "the link"]


@pytest.mark.parametrize(
    ("answers", "words"),
    [
        ([OSError, "label"], ["succeeded"]),
        ([OSError, TimeoutError, "label"], ["to be retried", "succeeded"]),
        ([OSError, OSError, OSError, "label"], ["to be retried", "succeeded"]),
    ],
)
def test_each_attempt_begins_with_the_first_provider(shop, answers, words):
    shop.shipping.create_label.side_effect = answers
    job, _ = shop.tasks.buy_label.dispatch(42)
    assert (run_words(through=600), job.wait()) == (words, "label")
    carriers = [c.kwargs["carrier"] for c in shop.shipping.create_label.mock_calls]
    assert carriers == ["post", "courier", "post", "courier"][: len(answers)]


@pytest.mark.parametrize("interrupt", [simulate_shutdown, simulate_crash])
def test_billing_charges_every_order_once(shop, interrupt):
    orders = add_orders(shop, 3)
    keys = [str(order.payment_key) for order in orders]
    failures, charged = Counter({keys[0]: 2, keys[2]: 1}), []

    def charge(amount, idempotency_key):
        if failures[idempotency_key]:
            failures[idempotency_key] -= 1
            raise OSError
        charged.append(keys.index(idempotency_key))

    shop.payments.charge = charge
    job, _ = shop.tasks.bill_orders.dispatch()
    with interrupt(after=f"charge:{orders[1].pk}"):
        words = run_words(through=600)
    assert words[1:] == ["to be retried", "to be retried", "succeeded"]
    assert charged == [1, 3, 2, 0]
    job.refresh_from_db()
    assert str([orders[0].pk, orders[2].pk]) in str(job.errors)


def test_billing_does_not_charge_an_invoiced_order(shop):
    declined, _ = add_orders(shop, 1)
    shop.payments.charge.side_effect = [shop.payments.Declined, OSError, "ch_1"]
    shop.tasks.bill_orders.dispatch()
    assert run_words(through=600) == ["to be retried", "succeeded"]
    assert str(declined.payment_key) not in str(shop.payments.charge.mock_calls[1:])
    shop.payments.send_invoice.assert_called_once_with(declined.pk)


def test_billing_does_not_retry_a_cancelled_order(shop):
    shop.payments.charge.side_effect = OSError
    shop.tasks.bill_orders.dispatch()
    assert run_words() == ["to be retried"]
    shop.models.Order.objects.update(status="cancelled")
    assert run_words(through=600) == ["succeeded"]
    shop.payments.charge.assert_called_once()


@pytest.mark.parametrize(
    ("interrupt", "point", "words"),
    [
        (simulate_shutdown, "row 98", ["succeeded"]),
        # To the task, a deploy that can't wait for it is the same as a crash.
        (simulate_crash, "row 98", ["crashed", "succeeded"]),
        (simulate_crash, "save", ["crashed", "succeeded"]),
    ],
)
def test_export_has_every_row(shop, settings, tmp_path, interrupt, point, words):
    settings.MEDIA_ROOT = tmp_path / "media"
    orders = add_orders(shop, 299)

    def progress(context, done, total, text, report=InlineContext.progress):
        if done == total:  # The test helpers would write every report.
            report(context, done, total, text)
        context.inject_fault(f"row {done}", raise_on_crash=True)

    job, _ = shop.tasks.export_orders.dispatch()
    with mock.patch.object(InlineContext, "progress", progress), interrupt(after=point):
        assert run_words() == words
    job.refresh_from_db()
    with default_storage.open(job.result) as file:
        rows = list(csv.reader(file.read().decode().splitlines()))
    assert rows == [[str(order.pk), order.email, "placed"] for order in orders]
    assert job.progress == {"done": 300, "total": 300, "text": "orders"}
    assert default_storage.listdir("exports") == ([], ["orders.csv"])


def test_atomic_steps_raise_each_price_once(shop):
    prices = shop.models.Product.objects.order_by("pk").values_list("price", flat=True)
    expected = [price + 1 for price in prices]
    shop.tasks.raise_prices.dispatch()
    with simulate_crash(after="products"):
        run_jobs()
    assert list(prices.all()) == expected


def test_only_a_timely_approval_is_paid(shop):
    approve = shop.approvals.approve_refund
    approved, declined = (shop.tasks.refund_order.dispatch(42).job for _ in range(2))
    run_jobs()
    declined.signal("approval", {"approved": False})
    assert approve(approved) == "Approved."
    assert approve(declined) == "Someone has already answered."
    run_jobs()
    assert (approved.wait(), declined.wait()) == ("refunded", "declined")

    late, _ = shop.tasks.refund_order.dispatch(42)
    answers = []

    def approve_before_the_job_ends(context, point, **options):
        if point == "run" and late.steps.filter(ended_at__isnull=False).exists():
            answers.append(approve(late))

    with mock.patch.object(InlineContext, "inject_fault", approve_before_the_job_ends):
        run_jobs(through=timedelta(days=4))
    assert answers == ["It is too late to approve this refund."]
    assert late.wait() == "nobody answered"
    shop.payments.refund.assert_called_once()
