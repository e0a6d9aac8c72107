"""Run the examples in docs/reference/transactions.md."""

import pytest
from django.contrib.auth.models import User
from django.db import transaction

from django_leasequeue.models import Job
from django_leasequeue.outcomes import Cancelled
from django_leasequeue.testing import run_jobs, simulate_crash
from tests.support.job_rows import claim


@pytest.fixture
def shop(manual):
    page = manual("reference/transactions.md")
    page.run()
    return page.shop


@pytest.mark.parametrize(
    "function, jobs_before_commit", [("sign_up", 1), ("sign_up_then_dispatch", 0)]
)
def test_only_a_committed_user_gets_a_job(shop, function, jobs_before_commit):
    sign_up = getattr(shop.accounts, function)
    with transaction.atomic():
        sign_up("bob")
        assert Job.objects.count() == jobs_before_commit
        transaction.set_rollback(True)
    sign_up("ann")
    assert Job.objects.get().args == [User.objects.get().pk]


@pytest.mark.parametrize("dispatches", [1, 2])
def test_an_atomic_task_restocks_once(shop, dispatches):
    for _ in range(dispatches):
        shop.tasks.cancel_order.dispatch(42)
    with simulate_crash():
        run_jobs()
    order = shop.models.Order.objects.get()
    assert (order.status, order.product.stock) == ("cancelled", 102)


def test_a_job_is_restarted_with_the_corrected_price(shop):
    job = shop.tasks.set_prices.dispatch(1, 50).job
    [run] = claim()
    shop.tasks.correct_price(job, 1, 5)
    Job.objects.settle([(run, Cancelled())])
    job.refresh_from_db()
    assert (job.status, job.args) == ("pending", [1, 5])
    run_jobs()
    assert {product.price for product in shop.models.Product.objects.all()} == {5}
