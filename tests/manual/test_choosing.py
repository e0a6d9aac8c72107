"""Tests that the examples in docs/reference/choosing.md behave as documented."""

import pytest

import django_leasequeue
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.support import documents
from tests.support.job_rows import claim
from tests.support.processes import ROOT
from tests.support.shares import sweep
from tests.tasks import add

TEXT = (ROOT / "docs/reference/choosing.md").read_text()
DISPATCHES = {"A1": 1, "A2": 1, "A3": 1, "B1": 2}


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    "option, at_once, later, never",
    documents.table("option, as given for seller 1", TEXT),
)
def test_comparison_table(option, at_once, later, never):
    names = {
        name: getattr(django_leasequeue, name)
        for name in ("Concurrency", "Dedup", "Rate")
    }
    for name, seller in DISPATCHES.items():
        code = option.strip("`").replace("seller:1", f"seller:{seller}")
        options = {} if option == "none" else eval(f"dict({code})", names)
        add.using(**options).dispatch(name, "")
    sweep()
    started = [Job.objects.get(pk=job.id).args[0] for job in claim()]
    waiting = [job.args[0] for job in Job.objects.pending().order_by("pk")]
    dropped = [name for name in DISPATCHES if name not in started + waiting]
    assert [", ".join(jobs) for jobs in (started, waiting, dropped)] == [
        at_once,
        later,
        never,
    ]


def test_combined_options(manual):
    manual("reference/choosing.md").run()
    assert [ran.job.result for ran in run_jobs()] == ["label_2001"]
