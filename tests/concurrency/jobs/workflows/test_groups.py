"""Tests for jobs that wait for a group, racing with settles, dispatches and checks."""

from django.db import transaction

from django_leasequeue.jobs.workflows import groups
from django_leasequeue.models import GroupWait, Job
from django_leasequeue.outcomes import Failed, Succeeded
from tests.support.factories import JobFactory
from tests.support.helpers import in_thread, paused, run_together, together
from tests.support.job_rows import claim, ids, row
from tests.tasks import add

FAILED = Failed({"message": "as asked"})


def dispatch_after_group(group="g", **options):
    return add.using(after_group=group, **options).dispatch(1, 2).job


def check_groups():
    return Job.objects.start_after_groups().started


def is_waiting(job):
    return GroupWait.objects.filter(pk=job.pk).exists()


def test_concurrent_last_settles_start_waiting_job_once():
    """The settles don't see each other, but the checks that follow start the job once."""
    for _ in range(5):
        JobFactory.create_batch(4, group="g")
        job = dispatch_after_group()
        claimed = claim()
        assert len(claimed) == 4

        def end(number, claimed=claimed):
            outcome = FAILED if number % 2 else Succeeded()
            Job.objects.settle([(claimed[number], outcome)])
            return check_groups()

        assert sum(together(4, end)) == 1
        assert ids(claim()) == [job.pk]
        assert claim() == []
        Job.objects.all().delete()


def test_concurrent_checks_start_each_job_once():
    for _ in range(5):
        last = JobFactory(group="g")
        jobs = [dispatch_after_group() for _ in range(6)]
        Job.objects.filter(pk=last.pk).delete()
        assert sum(together(4, lambda number: check_groups())) == 6
        assert not any(map(is_waiting, jobs))
        Job.objects.all().delete()


def test_dispatch_racing_with_last_settle():
    """Whichever commits last checks the group last and sees the other's changes."""
    for _ in range(10):
        JobFactory(group="g")
        [claimed] = claim()

        def end(claimed=claimed):
            Job.objects.settle([(claimed, Succeeded())])
            check_groups()

        job, _ = run_together([dispatch_after_group, end])
        assert not is_waiting(job)
        assert row(job)["blocked"] == 0
        Job.objects.all().delete()


def test_last_settle_racing_with_manual_cancel():
    for _ in range(5):
        JobFactory(group="g")
        [claimed] = claim()
        other = JobFactory(group="g")
        job = dispatch_after_group()

        def end(claimed=claimed):
            Job.objects.settle([(claimed, Succeeded())])
            check_groups()

        run_together([end, Job.objects.filter(pk=other.pk).cancel])
        assert not is_waiting(job)
        Job.objects.all().delete()


def test_job_dispatched_during_check_keeps_waiting():
    """The group looks finished to the check, and then gains a member."""
    last = JobFactory(group="g")
    job = dispatch_after_group()
    Job.objects.filter(pk=last.pk).delete()
    with (
        paused(groups, "_get_newest_unfinished_id", after=True) as pause,
        in_thread(check_groups) as background,
    ):
        pause.wait()
        with transaction.atomic():
            add.using(group="g").dispatch(1, 2)
            later = dispatch_after_group()
        assert is_waiting(later)
        pause.resume()
    assert background.result() == 0
    assert is_waiting(job) and is_waiting(later)


def test_late_check_leaves_job_waiting_that_was_just_retried_with_its_group():
    member = JobFactory(group="g")
    job = dispatch_after_group()
    Job.objects.settle([(*claim(), FAILED)])
    with (
        paused(groups, "_get_newest_unfinished_id", after=True) as pause,
        in_thread(check_groups) as late,
    ):
        pause.wait()
        job.cancel()
        assert Job.objects.finished().retry().retried == {member.pk, job.pk}
        pause.resume()
        assert late.result() == 0
    assert is_waiting(job) and ids(claim()) == [member.pk]
