"""Tests that the examples in docs/reference/retention.md behave as documented."""

from django_leasequeue.conf import conf
from django_leasequeue.conf.settings import RetentionRule
from django_leasequeue.models import Job
from django_leasequeue.states import FINAL
from django_leasequeue.testing import run_jobs
from tests.manual.shop import append_to_module

TASKS = """
from django_leasequeue import task

@task(retention={"succeeded": 0})
def invert(number):
    return 1 / number
"""


def test_rules(manual):
    page = manual("reference/retention.md")
    page.run("Choose how long jobs are kept")
    assert conf.get_errors() == []
    assert conf.retention("audit") == dict.fromkeys(FINAL, RetentionRule())
    assert conf.retention("mail") == {
        "succeeded": RetentionRule(3600),
        "failed": RetentionRule(90 * 86400, 1000),
        "cancelled": RetentionRule(0),
    }
    append_to_module("tasks", TASKS)
    page.shop.tasks.invert.dispatch(1)
    failed = page.shop.tasks.invert.dispatch(0).job
    run_jobs(raises=False)
    Job.objects.prune()
    assert list(Job.objects.all()) == [failed]
