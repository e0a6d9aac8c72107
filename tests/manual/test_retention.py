"""Run the examples of docs/reference/retention.md."""

from datetime import timedelta

from django.db.models import F

from django_leasequeue.conf import conf
from django_leasequeue.conf.settings import RetentionRule
from django_leasequeue.models import Job
from django_leasequeue.states import FINAL
from django_leasequeue.testing import run_jobs
from tests.support.factories import JobFactory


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
    page.shop.tasks.index_product.dispatch(7)
    failed = page.shop.tasks.index_product.dispatch(999).job
    run_jobs(raises=False)
    Job.objects.prune()
    assert list(Job.objects.all()) == [failed]


def test_dry_run(manual):
    page = manual("reference/retention.md")
    JobFactory.create_batch(3, succeeded=True)
    Job.objects.update(finished_at=F("finished_at") - timedelta(days=2))
    page.run("How jobs are removed")
    assert Job.objects.count() == 3
