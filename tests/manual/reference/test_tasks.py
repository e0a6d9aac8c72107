"""Run the example in docs/reference/tasks.md, and check its forms of dispatch."""

import json

import pytest

from django_leasequeue import JobSpec
from django_leasequeue.exceptions import JobWasCancelled
from django_leasequeue.models import Job
from django_leasequeue.testing import moving_clock, run_jobs
from tests.support.job_rows import temporary_task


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


@pytest.mark.parametrize(("character", "size"), [("a", 1), ("ä", 6), ("😀", 12)])
def test_characters_count_as_their_json_escapes(db, character, size):
    count = (2**20 - len('[""]')) // size
    with temporary_task(lambda value: None, name="take") as task:
        task.dispatch(character * count)
        with pytest.raises(ValueError, match="1,048,576 bytes"):
            task.dispatch(character * (count + 1))


def test_arguments_are_nested_at_most_100_levels_deep(db):
    value = json.loads("[" * 100 + "]" * 100)
    with temporary_task(lambda value: None, name="take") as task:
        task.dispatch(value[0])
        with pytest.raises(ValueError, match="100 levels"):
            task.dispatch(value)
