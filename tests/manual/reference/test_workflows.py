"""Check the tables of docs/reference/workflows.md."""

import re

import pytest

from django_leasequeue import Group
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.support import documents
from tests.support.job_rows import temporary_task
from tests.support.processes import ROOT

pytestmark = pytest.mark.django_db


@pytest.fixture
def divide():
    with temporary_task(lambda divisor: 6 // divisor, name="divide") as task:
        yield task.using(group="parts")


@pytest.fixture
def collect():
    with temporary_task(
        lambda context: context.results(), name="collect", takes_context=True
    ) as task:
        yield task


def test_order_of_results(divide, collect):
    a, b, c = (divide.dispatch(divisor) for divisor in (1, 2, 3))
    followers = [
        collect.using(after=after).dispatch().job
        for after in ([b, a.job, c.job.pk], Group("parts"), Job.objects.group("parts"))
    ]
    run_jobs()
    assert [job.wait(0) for job in followers] == [[3, 6, 2], [6, 3, 2], [2, 3, 6]]


def test_followers_of_a_group_with_a_failed_job(divide, collect):
    divide.dispatch(0)
    strict, _ = collect.using(after=Group("parts")).dispatch()
    lenient, _ = collect.using(after_group="parts").dispatch()
    run_jobs(raises=False)
    strict.refresh_from_db()
    assert (strict.status, lenient.wait(0)) == ("cancelled", [])


def test_resume_needs_the_successful_predecessors(divide, collect):
    failed, succeeded = divide.dispatch(0).job, divide.dispatch(1).job
    follower, _ = collect.using(after=[failed, succeeded]).dispatch()
    run_jobs(raises=False)
    Job.objects.filter(pk=succeeded.pk).remove()
    assert failed.resume().cannot_start == {follower.pk}


def test_fields_of_a_resume_are_complete():
    rows = documents.table("field", (ROOT / "docs/reference/workflows.md").read_text())
    fields = {name for row in rows for name in re.findall(r"\w+", row[0])}
    assert fields == set(Job.objects.group("parts").resume()._fields)
