"""Check the tables in docs/reference/jobs.md."""

import re

import pytest
from django.db import transaction

from django_leasequeue.exceptions import LeaseQueueError
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from tests.support import documents
from tests.support.factories import JobFactory
from tests.support.job_rows import claim
from tests.support.processes import ROOT

PAGE = (ROOT / "docs/reference/jobs.md").read_text()

pytestmark = pytest.mark.django_db(transaction=True)


def name_exception_of_wait(job):
    with pytest.raises(LeaseQueueError) as raised:
        job.wait(timeout=0)
    return f"`{raised.type.__name__}`"


def test_exceptions_of_wait():
    removed = JobFactory()
    Job.objects.all().remove()
    lost = JobFactory()
    Job.objects.settle([(claim()[0], Succeeded(None, "it is too large."))])
    jobs = [JobFactory(), JobFactory(failed=True), JobFactory(cancelled=True)]
    jobs += [removed, lost]
    names = [name_exception_of_wait(job) for job in jobs]
    with transaction.atomic():
        names.append(name_exception_of_wait(jobs[0]))
    assert names == [row[0] for row in documents.table("exception", PAGE)]


@pytest.mark.parametrize(
    "method", ["run_now", "change", "cancel", "retry", "force_release", "remove"]
)
def test_what_a_method_skips_and_returns(method):
    [effects], [fields] = (
        [row[1:] for row in documents.table(heading, PAGE) if row[0] == f"`{method}()`"]
        for heading in ("method", "result of")
    )
    acted_on, skipped = (re.findall(r"\w+", cell) for cell in fields)
    jobs = [JobFactory(), JobFactory(leased=True), JobFactory(failed=True)]
    Job.objects.pending().change(delay=3600)
    keywords = {"priority": 5} if method == "change" else {}
    result = getattr(Job.objects.all(), method)(**keywords)
    assert {*acted_on, *skipped, "busy", "gone"} == set(result._fields)
    for job, effect in zip(jobs, effects, strict=True):
        [field] = [name for name, ids in result._asdict().items() if job.pk in ids]
        assert field in (skipped if effect == "is skipped" else acted_on)
