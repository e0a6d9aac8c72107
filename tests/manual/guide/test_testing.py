"""Run the example tests in docs/guide/testing.md."""

import unittest
from contextlib import nullcontext

import pytest

from django_leasequeue.testing import moving_clock, run_jobs


@pytest.fixture
def page(manual):
    return manual("guide/testing.md")


def list_failed_tests(page):
    page.run()
    result = unittest.TestResult()
    unittest.defaultTestLoader.loadTestsFromModule(page.shop.tests).run(result)
    assert result.errors == []
    assert result.testsRun == page.text.count("    def test_")
    return [test.id().rpartition(".")[2] for test, _ in result.failures]


def test_the_examples_pass(page):
    assert list_failed_tests(page) == []


def test_the_crash_test_catches_a_task_that_is_unsafe_to_repeat(page):
    page.text = page.text.replace('.status != "shipped"', "")
    assert list_failed_tests(page) == ["test_a_second_run_buys_no_second_label"]


def test_a_direct_call_gets_no_context(page):
    page.run()
    with pytest.raises(TypeError, match="missing 1 required"):
        page.shop.tasks.ship_order(42)


@pytest.mark.parametrize(("clock", "count"), [(nullcontext, 0), (moving_clock, 1)])
def test_times_add_up_only_on_a_moving_clock(page, clock, count):
    page.run()
    with clock():
        page.shop.tasks.ship_order.using(delay=900).dispatch(42)
        assert [len(run_jobs(through=600)) for _ in range(2)] == [0, count]
