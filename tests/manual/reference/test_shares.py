"""Tests that the examples in docs/reference/shares.md behave as documented."""

import pytest

from django_leasequeue import Share
from django_leasequeue.testing import run_jobs
from tests.tasks import add


@pytest.mark.django_db(transaction=True)
def test_weight_is_the_number_of_starts_in_a_cycle():
    for _ in range(6):
        add.using(share=Share("seller:1", weight=3)).dispatch("A", "")
    for _ in range(2):
        add.using(share="seller:2").dispatch("B", "")
    order = [run.job.result for run in run_jobs()]
    assert sorted(order[:4]) == sorted(order[4:]) == list("AAAB")
