"""Tests that the examples in docs/reference/jobs.md behave as documented."""

import re

import pytest

from django_leasequeue.jobs.actions.cancel import CancelResult
from django_leasequeue.jobs.actions.change import ChangeResult
from django_leasequeue.jobs.actions.remove import RemoveResult
from django_leasequeue.jobs.actions.retry import RetryResult, RunNowResult
from django_leasequeue.jobs.leases.lease import ReleaseResult
from django_leasequeue.models import Job
from tests.support import documents
from tests.support.factories import JobFactory
from tests.support.job_rows import claim
from tests.support.processes import ROOT

DOC_TEXT = (ROOT / "docs/reference/jobs.md").read_text()


def test_examples_in_order(manual):
    page = manual("reference/jobs.md")
    for block in page.blocks():
        if "Release a running job" in block.headings:
            claim()
        block.run()
    assert page.shell["report"] == "Sales: 9.00"
    moved = Job.objects.get(pk=2)
    assert (moved.queue, moved.priority, moved.status) == ("night", -10, "pending")
    assert Job.objects.get(pk=3).dispatched_by == "year-end audit"


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    "traits, report",
    [
        ({"succeeded": True}, 3),
        ({"leased": True, "progress": {"done": 1}}, {"done": 1}),
        ({"failed": True}, "builtins.ValueError: as asked"),
        ({"cancelled": True}, None),
    ],
    ids=["succeeded", "running", "failed", "cancelled"],
)
def test_wait(traits, report):
    [code] = [code for code in documents.blocks("python", DOC_TEXT) if ".wait(" in code]
    exec(
        code.replace("timeout=20", "timeout=0"), names := {"job": JobFactory(**traits)}
    )
    assert names["report"] == report


@pytest.mark.parametrize(
    "section, answer",
    [
        ("## Cancel", CancelResult),
        ("## Run a delayed job now", RunNowResult),
        ("## Change a job that waits", ChangeResult),
        ("## Retry a job", RetryResult),
        ("## Release a running job", ReleaseResult),
        ("## Remove jobs", RemoveResult),
    ],
)
def test_each_section_names_the_fields_of_its_result(section, answer):
    text = "".join(
        DOC_TEXT.partition(heading)[2].partition("\n##")[0]
        for heading in ("## Manage jobs", section)
    )
    assert sorted(re.findall(r"`done\.(\w+)`", text)) == sorted(answer._fields)
