"""Tests that the examples in docs/transactions.md behave as documented."""

import pytest
from django.contrib.auth.models import User
from django.db import transaction

from django_leasequeue.models import Job
from django_leasequeue.outcomes import Cancelled
from django_leasequeue.tasks import registry
from tests.support import documents
from tests.support.job_rows import claim
from tests.support.processes import ROOT

pytestmark = pytest.mark.django_db(transaction=True)

TEXT = (ROOT / "docs/transactions.md").read_text()


@pytest.mark.parametrize(
    "function, jobs_before_commit", [("sign_up", 1), ("sign_up_then_dispatch", 0)]
)
def test_only_a_committed_user_gets_a_job(monkeypatch, function, jobs_before_commit):
    monkeypatch.setattr(registry, "_tasks_by_name", dict(registry._tasks_by_name))
    namespace = {"__name__": "tests.tasks.transactions_docs"}
    exec("".join(documents.blocks("python", TEXT)), namespace)
    with transaction.atomic():
        namespace[function]("bob")
        assert Job.objects.count() == jobs_before_commit
        transaction.set_rollback(True)
    namespace[function]("ann")
    assert Job.objects.get().args == [User.objects.get().pk]


def test_an_export_is_restarted(monkeypatch):
    monkeypatch.setattr(registry, "_tasks_by_name", dict(registry._tasks_by_name))
    namespace = {"__name__": "tests.tasks.transactions_docs"}
    exec("".join(documents.blocks("python", TEXT)), namespace)
    job = namespace["export"].dispatch("old").job
    [run] = claim()
    namespace["restart_export"](job, "new")
    Job.objects.settle([(run, Cancelled())])
    job.refresh_from_db()
    assert (job.status, job.args) == ("pending", ["new"])
