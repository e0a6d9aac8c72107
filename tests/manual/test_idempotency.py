"""Run the examples in docs/guide/idempotency.md."""

import re

from django_leasequeue.testing import run_jobs


def test_the_mistake_and_its_cures(manual, mailoutbox):
    page = manual("guide/idempotency.md")
    page.run()
    assert len(mailoutbox) == 1
    page.shop.tasks.book_stock.dispatch(42)
    run_jobs()
    assert page.shop.models.Product.objects.get(pk=7).stock == 98


def test_only_a_manual_retry_changes_the_key(manual):
    page = manual("guide/idempotency.md")
    page.run("The mistake", "Idempotency keys")
    charge = page.shop.payments.charge
    charge.side_effect = [TimeoutError, "ch_1001", "ch_1002"]
    job = page.shop.tasks.charge_order.dispatch(42).job
    run_jobs(through=600)
    job.retry()
    run_jobs()
    first, second, third = [c.kwargs["idempotency_key"] for c in charge.call_args_list]
    assert first == second != third
    assert re.fullmatch("[0-9a-f]{32}:charge", first)
