"""Tests that the examples in docs/reference/shares.md behave as documented."""

import re

from django_leasequeue.testing import run_jobs
from tests.support import documents


def test_sellers_take_turns_by_weight(manual):
    page = manual("reference/shares.md")
    page.run()
    [rounds] = documents.blocks("text", page.text)
    assert [ran.job.args[1] for ran in run_jobs()] == re.findall(r"\w+-\d", rounds)
