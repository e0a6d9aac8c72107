"""Run the example in docs/reference/tasks.md, and check its forms of dispatch."""

import pytest

from django_leasequeue import JobSpec
from django_leasequeue.exceptions import JobWasCancelled
from django_leasequeue.models import Job
from django_leasequeue.testing import moving_clock, run_jobs


@pytest.fixture
def sum_revenue(manual):
    page = manual("reference/tasks.md")
    page.run()
    return page.shop.tasks.sum_revenue


def test_every_form_of_dispatch_runs_the_task(sum_revenue):
    name = "shop.tasks.sum_revenue"
    sum_revenue.dispatch()
    Job.objects.dispatch(name, [], {}, priority=1)
    Job.objects.dispatch_many(
        [sum_revenue.using(priority=2).spec(), JobSpec(name, [], {}, priority=3)]
    )
    ended = [(run.job.priority, run.job.result) for run in run_jobs()]
    assert ended == [(3, 9), (2, 9), (1, 9), (0, 9)]


def test_the_expiry_includes_the_delay(sum_revenue):
    job = sum_revenue.using(delay=60, expires=300).dispatch().job
    with moving_clock() as clock:
        clock.move(301)
        run_jobs()
    with pytest.raises(JobWasCancelled) as raised:
        job.wait(timeout=1)
    assert raised.value.reason == "expired"
