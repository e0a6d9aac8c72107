"""Tests that the examples in docs/guide/concurrency.md behave as documented."""

import pytest

from django_leasequeue import Concurrency, Dedup, Rate
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.manual.pages import run_command
from tests.support.job_rows import claim
from tests.support.shares import sweep
from tests.tasks import add


@pytest.fixture
def page(manual):
    page = manual("guide/concurrency.md")
    page.run("")
    return page


def test_second_job_of_a_seller_waits(page):
    assert [job.id for job in claim()] == [1, 3]
    assert "running jobs: 1." in run_command("python manage.py jobs why 2")[1]


def test_all_jobs_run_in_the_end(page):
    page.shop.tasks.refund_charge.dispatch("ch_1")
    run_jobs()
    assert page.shop.search.update.call_count == 4
    page.shop.payments.refund.assert_called_once_with("ch_1")


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    "option, build_value, at_once, later",
    [
        ("dedup", str, "A1 B1", ""),
        ("dedup", lambda key: Dedup(key, replace=True), "A3 B1", ""),
        ("concurrency", lambda key: Concurrency(key, supersedes=True), "A3 B1", ""),
        ("concurrency", str, "A1 B1", "A2 A3"),
        ("rate", lambda key: Rate(key, 2, per=60), "A1 A2 B1", "A3"),
        ("share", str, "A1 B1 A2 A3", ""),
    ],
)
def test_same_dispatches_under_each_option(option, build_value, at_once, later):
    for seller, number in ("A1", "A2", "A3", "B1"):
        add.using(**{option: build_value(seller)}).dispatch(seller + number, "")
    sweep()
    started = [Job.objects.get(pk=job.id).args[0] for job in claim()]
    waiting = [job.args[0] for job in Job.objects.pending().order_by("pk")]
    assert (started, waiting) == (at_once.split(), later.split())


@pytest.mark.django_db(transaction=True)
def test_all_four_options_combine():
    task = add.using(dedup="d", concurrency="c", rate=Rate("r", 9, per=60), share="s")
    task.dispatch(1, 2)
    task.dispatch(3, 4)
    assert [run.job.result for run in run_jobs()] == [3]
