"""Tests that the examples in docs/guide/shares.md behave as documented."""

from django_leasequeue.testing import run_jobs
from tests.support import documents


def test_sellers_take_turns(manual):
    page = manual("guide/shares.md")
    page.run()
    [order] = documents.blocks("text", page.text)
    assert [run.job.args[1] for run in run_jobs()] == order.split()
    assert page.shop.models.Product.objects.get(seller=2).name == "Atlas"
