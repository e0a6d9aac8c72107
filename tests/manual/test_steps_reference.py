"""Run the example in docs/reference/steps_reference.md."""

import pytest

from django_leasequeue.testing import run_jobs


@pytest.mark.usefixtures("needs_no_guess")
def test_concurrent_async_steps(manual):
    page = manual("reference/steps_reference.md")
    page.run()
    calls = []

    def update(sku, **fields):
        calls.append(sku)
        if sku == "TEA-8" and calls.count(sku) == 1:
            raise OSError

    page.shop.search.update = update
    job = page.shop.tasks.index_products.dispatch(["TEA-7", "TEA-8"]).job
    assert [run.word for run in run_jobs(through=60)] == ["to be retried", "succeeded"]
    assert calls.count("TEA-8") == 2
    assert job.steps.count() == 2
    assert job.steps.get(name="index:TEA-8").attempt == 2
