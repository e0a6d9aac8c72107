"""Run the example tests in docs/reference/testing.md."""

import unittest

import pytest

from django_leasequeue.testing import capture_jobs, run_jobs


@pytest.mark.usefixtures("needs_no_guess")
def test_examples(manual):
    page = manual("reference/testing.md")
    page.run()
    result = unittest.TestResult()
    unittest.defaultTestLoader.loadTestsFromModule(page.shop.tests).run(result)
    assert result.errors == result.failures == []
    assert result.testsRun == page.text.count("    def test_")
    page.shop.test_orders.test_a_receipt(run_jobs, capture_jobs)
