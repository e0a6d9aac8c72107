"""Tests that an example which relies on a guess fails, with a documented warning."""

import re

import pytest

from django_leasequeue.testing import run_jobs
from tests.manual.guesses import assert_no_guess


@pytest.mark.parametrize(
    ("name", "omitted", "task", "args"),
    [
        ("reference/steps.md", ", retry_failed=True", "bill_sellers", ["2049-01"]),
        ("reference/steps.md", " from error", "track_parcel", [42, "ann@example.com"]),
    ],
)
def test_example_that_needs_a_guess_fails(manual, name, omitted, task, args):
    page = manual(name)
    page.text = page.text.replace(omitted, "")
    page.run()
    page.shop.payments.charge.side_effect = OSError
    page.shop.shipping.get_tracking_url.side_effect = LookupError
    getattr(page.shop.tasks, task).dispatch(*args)
    with pytest.raises(AssertionError) as failure, assert_no_guess("normal"):
        run_jobs()
    quotes = re.findall(r'^\| "(.*?)" \|', manual("reference/steps.md").text, re.M)
    first_warning = failure.value.args[0][0]
    assert any(re.search(quote.replace("…", ".*"), first_warning) for quote in quotes)
