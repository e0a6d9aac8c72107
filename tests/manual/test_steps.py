"""Run the examples in docs/steps.md."""

from django_leasequeue.testing import run_jobs, simulate_crash


def test_retry_resumes_at_the_failed_step(manual):
    page = manual("steps.md")
    page.run()
    page.shop.payments.charge.assert_called_once()
    page.shop.shipping.create_label.assert_called_once()
    job = page.shell["job"]
    assert job.wait() == "ch_1001"
    assert {step.round for step in job.steps.all()} == {1}


def test_a_manual_retry_charges_with_the_same_key(manual):
    page = manual("steps.md")
    page.run()
    page.shell["job"].retry()
    run_jobs()
    first, second = page.shop.payments.charge.call_args_list
    assert first == second
    assert page.shop.shipping.create_label.call_count == 2


def test_atomic_steps_raise_each_price_once(manual):
    page = manual("steps.md")
    page.run()
    prices = page.shop.tasks.Product.objects.order_by("pk").values_list(
        "price", flat=True
    )
    expected = [price + 1 for price in prices]
    page.shop.tasks.raise_prices.dispatch()
    with simulate_crash(after="products"):
        run_jobs()
    assert list(prices.all()) == expected


def test_concurrent_async_steps(manual):
    page = manual("steps.md")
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
