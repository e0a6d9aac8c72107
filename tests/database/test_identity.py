"""An old instance never acts on another job that has got its id."""

import pytest

from django_leasequeue.exceptions import JobGone, RetryRefused
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from tests.support.factories import JobFactory
from tests.support.job_rows import claim, row
from tests.tasks import add

MAKERS = {
    "dispatch": lambda: add.dispatch(1, 2).job,
    "series": lambda: Job.objects.dispatch_many([add.spec(1, 2)] * 2)[0].job,
    "batch": lambda: (
        Job.objects.dispatch_many([add.using(dedup="k").spec(1, 2)])[0].job
    ),
    "read": lambda: Job.objects.get(pk=add.dispatch(1, 2).job.pk),
    "without a nonce": JobFactory,
}


@pytest.fixture(params=MAKERS)
def old(request):
    """A job whose row was lost, and whose id a new pending job has."""
    job = MAKERS[request.param]()
    Job.objects.all().delete()
    Job.objects.filter(pk=add.dispatch(3, 4).job.pk).update(id=job.pk)
    return job


def finish():
    Job.objects.settle([(run, Succeeded("7")) for run in claim()])


def test_cancel(old):
    assert old.cancel() is False
    assert (row(old)["status"], old.status) == ("pending", "pending")


def test_retry(old):
    finish()
    with pytest.raises(RetryRefused, match="gone"):
        old.retry()
    assert row(old)["round"] == 1


@pytest.mark.parametrize("has_ended", [False, True])
def test_wait(old, has_ended):
    if has_ended:
        finish()
    with pytest.raises(JobGone):
        old.wait(0)


def test_reads(old):
    assert old.timeline() == []
    with pytest.raises(Job.DoesNotExist):
        old.refresh_from_db()


@pytest.mark.parametrize(
    "instance", [lambda pk: Job(pk=pk), lambda pk: Job.objects.only("pk").get(pk=pk)]
)
def test_an_instance_that_knows_only_its_id_goes_by_that(instance):
    job = instance(add.dispatch(1, 2).job.pk)
    assert job.cancel()
    assert job.status == "cancelled"


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("verb", ["retry", "cancel"])
def test_a_job_that_is_removed_right_after_the_call(verb, monkeypatch):
    job = JobFactory(failed=verb == "retry")
    refresh = Job.refresh_from_db

    def after_a_quick_worker(self, *args, **options):
        Job.objects.all().delete()
        refresh(self, *args, **options)

    monkeypatch.setattr(Job, "refresh_from_db", after_a_quick_worker)
    assert getattr(job, verb)() is not False
    assert row(job) is None
