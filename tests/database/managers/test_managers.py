"""Tests for the status filters of Job.objects and the methods that reject filters."""

import uuid

import pytest
from django.apps import apps

from django_leasequeue.models import Job, Step
from django_leasequeue.tasks.queue_selection import QueueSelection
from tests.support.factories import JobFactory
from tests.tasks import add


def test_status_filters():
    due = JobFactory()
    later = JobFactory(scheduled=True)
    running = JobFactory(leased=True)
    lost = JobFactory(expired=True)
    ended = [
        JobFactory(**{kind: True}) for kind in ("succeeded", "failed", "cancelled")
    ]
    jobs = Job.objects
    assert set(jobs.pending()) == {due, later}
    assert set(jobs.due()) == {due}
    assert set(jobs.running()) == {running, lost}
    assert set(jobs.expired()) == {lost}
    assert set(jobs.finished()) == set(ended)


def test_group_of_none_selects_no_jobs():
    """The label may come from a nullable column, and must not match the jobs without a group."""
    for state in ("scheduled", "leased", "failed"):
        JobFactory(**{state: True})
    before = list(Job.objects.order_by("pk").values())
    jobs = Job.objects.group(None)
    for name in ("cancel", "retry", "resume", "run_now", "force_release", "remove"):
        assert not any(getattr(jobs, name)())
    assert not any(jobs.change(priority=1))
    assert not any(jobs.wait(0).values())
    assert list(Job.objects.order_by("pk").values()) == before


@pytest.mark.parametrize(
    "operation",
    [
        lambda jobs: jobs.dispatch(add, [1, 2]),
        lambda jobs: jobs.dispatch_many([add.spec(1, 2)]),
        lambda jobs: jobs.claim(QueueSelection(), 1, uuid.uuid4(), "host:1"),
        lambda jobs: jobs.renew_all([uuid.uuid4()]),
        lambda jobs: jobs.settle([]),
        lambda jobs: jobs.release(uuid.uuid4()),
    ],
    ids=["dispatch", "dispatch_many", "claim", "renew", "settle", "release"],
)
def test_table_wide_methods_reject_filtered_queryset(operation):
    """The filter would be ignored, so release() could affect jobs of other queues."""
    with pytest.raises(TypeError, match="would ignore the filter"):
        operation(Job.objects.filter(queue="mail"))


def test_proxy_in_another_app_acts_like_job(monkeypatch):
    monkeypatch.setitem(apps.all_models, "reports", {})

    class ReportJob(Job):
        class Meta:
            app_label = "reports"
            proxy = True

    job = ReportJob.objects.get(pk=JobFactory().pk)
    job.signal("approval")
    assert job.why()
    assert ReportJob.objects.all().cancel().cancelled == {job.pk}
    assert ReportJob.objects.finished().retry().retried == {job.pk}
    job.signal("reminder")
    assert Step.objects.exists()
    ReportJob.objects.all().remove()
    assert not Job.objects.exists() and not Step.objects.exists()
