"""Run the examples in docs/reference/tasks.md."""

import pytest

from django_leasequeue.exceptions import JobWasCancelled
from django_leasequeue.models import Job
from django_leasequeue.testing import moving_clock, run_jobs


@pytest.fixture
def page(manual):
    page = manual("reference/tasks.md")
    page.run("Write a task", "Dispatch")
    return page


def test_dispatches_store_their_options(page):
    sent, delayed, new_year, first, _, slow, named = Job.objects.order_by("pk")
    assert sent.status == "succeeded"
    assert delayed.priority == 20 and delayed.run_at > delayed.created_at
    assert new_year.run_at == page.shell["new_year"]
    assert (first.queue, first.priority, first.max_attempts) == ("search", -10, 4)
    assert slow.queue == "slow"
    assert named.meta == {"asked_by": "support"}
    page.run("Arguments", "Results")
    assert set(Job.objects.pending()) == {delayed, new_year}


def test_a_receiver_dispatches_a_job(page):
    Job.objects.all().delete()
    page.run("Calling a task makes no job")
    assert page.shop.search.update.call_count == 0
    run_jobs()
    assert page.shop.search.update.call_count == 1


def test_tasks_that_take_the_context(page):
    page.run("The context", "Interrupt a task")
    sync = page.shop.tasks.sync_seller.dispatch(1).job
    revenue = page.shop.tasks.sum_revenue.dispatch().job
    run_jobs()
    sync.refresh_from_db()
    assert (sync.progress["done"], sync.progress["total"]) == (2, 2)
    assert revenue.wait() == 9


def test_a_late_login_code_expires(page):
    page.run("Jobs that expire")
    job = page.shop.tasks.send_login_code.dispatch("ann@example.com", "1234").job
    with moving_clock() as clock:
        clock.move(301)
        run_jobs()
    with pytest.raises(JobWasCancelled) as raised:
        job.wait(timeout=1)
    assert raised.value.reason == "expired"
