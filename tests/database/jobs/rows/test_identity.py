"""Tests that a stale Job instance never acts on another job that reuses its id."""

import pytest

from django_leasequeue.exceptions import JobGone, RetryRefused
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from tests.support.factories import JobFactory
from tests.support.job_rows import claim, row
from tests.tasks import add

JOB_CREATORS = {
    "dispatch": lambda: add.dispatch(1, 2).job,
    "series": lambda: Job.objects.dispatch_many([add.spec(1, 2)] * 2)[0].job,
    "batch": lambda: (
        Job.objects.dispatch_many([add.using(dedup="k").spec(1, 2)])[0].job
    ),
    "read": lambda: Job.objects.get(pk=add.dispatch(1, 2).job.pk),
    "without a nonce": JobFactory,
}


@pytest.fixture(params=JOB_CREATORS)
def stale_job(request):
    """Return a job whose row was deleted and whose id now belongs to a new pending job."""
    job = JOB_CREATORS[request.param]()
    Job.objects.all().delete()
    Job.objects.filter(pk=add.dispatch(3, 4).job.pk).update(id=job.pk)
    return job


def finish():
    Job.objects.settle([(run, Succeeded("7")) for run in claim()])


def test_cancel(stale_job):
    assert stale_job.cancel() is False
    assert (row(stale_job)["status"], stale_job.status) == ("pending", "pending")


def test_retry(stale_job):
    finish()
    with pytest.raises(RetryRefused, match="row was removed"):
        stale_job.retry()
    assert row(stale_job)["round"] == 1


@pytest.mark.parametrize("has_ended", [False, True])
def test_wait(stale_job, has_ended):
    if has_ended:
        finish()
    with pytest.raises(JobGone):
        stale_job.wait(0)


def test_reads(stale_job):
    assert stale_job.timeline() == []
    with pytest.raises(Job.DoesNotExist):
        stale_job.refresh_from_db()


@pytest.mark.parametrize(
    "instance", [lambda pk: Job(pk=pk), lambda pk: Job.objects.only("pk").get(pk=pk)]
)
def test_instance_with_only_pk_matches_by_id(instance):
    job = instance(add.dispatch(1, 2).job.pk)
    assert job.cancel()
    assert job.status == "cancelled"


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("verb", ["retry", "cancel"])
def test_job_deleted_right_after_operation(verb, monkeypatch):
    job = JobFactory(failed=verb == "retry")
    refresh = Job.refresh_from_db

    def after_a_quick_worker(self, *args, **options):
        Job.objects.all().delete()
        refresh(self, *args, **options)

    monkeypatch.setattr(Job, "refresh_from_db", after_a_quick_worker)
    assert getattr(job, verb)() is not False
    assert row(job) is None
