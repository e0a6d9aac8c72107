"""Tests for the warnings about succeeded and outdated jobs in a bulk retry."""

import pytest
from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.db.models import Q

from django_leasequeue import Concurrency
from django_leasequeue.models import Job
from django_leasequeue.states import Status
from tests.admin.action_requests import request_action
from tests.support.factories import JobFactory
from tests.support.job_rows import expire
from tests.tasks import add

pytestmark = [pytest.mark.server, pytest.mark.django_db]


@pytest.mark.parametrize(
    "condition", [Q(), ~Q(status="cancelled"), Q(status="failed") | Q(pk__gt=0)]
)
def test_succeeded_job_is_retried_after_a_warning(condition):
    job, jobs = JobFactory(succeeded=True), Job.objects.filter(condition)
    with pytest.raises(RuntimeWarning):
        jobs.retry()
    with pytest.warns(RuntimeWarning, match=f"has succeeded: job {job.pk}"):
        assert jobs.retry().retried == {job.pk}


def test_async_warning_points_to_the_caller():
    async def retry():
        await Job.objects.all().aretry()

    JobFactory(succeeded=True)
    with pytest.warns(RuntimeWarning) as caught:
        async_to_sync(retry)()
    assert caught[0].filename == __file__


@pytest.mark.parametrize(
    "select",
    [
        lambda job: Job.objects.filter(status=Status.SUCCEEDED)[:1],
        lambda job: Job.objects.finished(),
        lambda job: Job.objects.filter(pk__in=Job.objects.filter(status="succeeded")),
        lambda job: Job.objects.filter(id__in=[str(job.pk)]),
    ],
)
def test_asking_for_a_succeeded_job_causes_no_warning(select):
    job = JobFactory(succeeded=True)
    assert select(job).retry().retried == {job.pk}


@pytest.fixture
def jobs():
    """Return the ids of four outdated jobs, and of two that are worth a retry."""
    expire(expired := JobFactory())
    Job.objects.all().run_now()
    newest_only = add.using(concurrency=Concurrency("k", supersedes=True))
    superseded, newest = (newest_only.dispatch(1, 2).job for _ in range(2))
    newest.cancel()
    last_run = JobFactory(failed=True, superseded_by=newest.pk)
    replaced, same = (
        JobFactory(failed=True, released_dedup_id="d", dedup_hold="finished", args=[n])
        for n in (1, 2)
    )
    JobFactory(succeeded=True, dedup_id="d", args=[2])
    return [expired.pk, superseded.pk, last_run.pk, replaced.pk], {newest.pk, same.pk}


@pytest.mark.parametrize("no", [False, 0])
def test_outdated_jobs_are_reported_or_left_out(jobs, no):
    outdated, wanted = jobs
    ended = Job.objects.filter(status__in=["failed", "cancelled"])
    with pytest.raises(RuntimeWarning, match=f"job {outdated[0]} and 3 more"):
        ended.retry()
    with pytest.raises(TypeError):
        ended.retry(outdated="no")
    assert ended.retry(outdated=no).retried == wanted
    Job.objects.get(pk=outdated[0]).retry()
    assert ended.retry(outdated=True).retried == set(outdated[1:3])


@pytest.mark.parametrize("flags", [[], ["--outdated"], ["--no-outdated"]])
def test_command_reports_or_leaves_out_outdated_jobs(jobs, flags, capsys):
    expired, superseded, *_ = jobs[0]
    call_command("jobs", "retry", "--status=cancelled", "--yes", *flags)
    assert (f"job: {expired}, {superseded}." in capsys.readouterr().err) == (not flags)
    assert Job.objects.pending().count() == (1 if "--no-outdated" in flags else 3)


def test_admin_names_outdated_jobs_before_the_retry(jobs, admin_client):
    html = request_action(
        admin_client, "retry", *Job.objects.exclude(status="succeeded")
    )
    assert f"would run: {', '.join(map(str, jobs[0]))}." in html
