"""A job that follows a group never gets partial results after members are removed."""

from functools import partial

import pytest

from django_leasequeue import Group
from django_leasequeue.exceptions import JobWasCancelled
from django_leasequeue.jobs.workflows import followers
from django_leasequeue.models import Dependency, Job
from django_leasequeue.testing import run_jobs
from tests.support.helpers import in_thread, paused
from tests.support.job_rows import row, temporary_task
from tests.tasks import add

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def collect():
    with temporary_task(
        lambda context: context.results(), name="tests.collect", takes_context=True
    ) as task:
        yield task.using(after=Group("g"), max_attempts=1)


@pytest.fixture(params=["prune", "remove", "delete"])
def remove(request, settings):
    """Return a function that removes a member. delete() leaves no record of it."""

    def remove(job):
        if request.param == "prune":
            settings.LEASEQUEUE = {"QUEUES": {"short": {"RETENTION": 0}}}
            Job.objects.filter(pk=job.pk).update(queue="short")
            Job.objects.prune()
        else:
            getattr(Job.objects.filter(pk=job.pk), request.param)()
        assert row(job) is None

    return remove


def dispatch_member(number, **options):
    return add.using(group="g", **options).dispatch(number, 0).job


@pytest.mark.parametrize("removed", [0, 2], ids=["first", "added later"])
def test_retried_follower_is_cancelled_if_member_was_removed(collect, remove, removed):
    members = [dispatch_member(100), dispatch_member(20)]
    job, _ = collect.dispatch()
    members.append(dispatch_member(3))
    members[1].cancel()
    run_jobs()
    remove(members[removed])
    dispatch_member(4)  # must not replace the removed member
    Job.objects.filter(status="cancelled").retry()
    run_jobs()
    sentence = (
        "Cancelled because a job of the group “g”, which it follows, was removed."
    )
    assert str(job.why()[0]) == str(job.timeline()[-1]) == sentence
    with pytest.raises(JobWasCancelled, match="group 'g'"):
        job.wait(0)
    job.retry()
    assert job.status == "cancelled"


def test_succeeded_follower_fails_on_retry_if_member_was_removed(collect, remove):
    first, _ = dispatch_member(100), dispatch_member(20)
    job, _ = collect.dispatch()
    run_jobs()
    assert job.wait(0) == [100, 20]
    remove(first)
    job.retry(keep_steps=False)
    run_jobs(raises=False)
    assert row(job)["errors"][-1]["exception_class"].endswith("JobGone")


@pytest.mark.parametrize("verb", ["prune", "remove"])
def test_removal_of_member_added_while_follower_was_cancelled(collect, settings, verb):
    dispatch_member(100)
    job, _ = collect.dispatch()
    job.cancel()
    late = dispatch_member(20, queue="short")
    run_jobs()
    settings.LEASEQUEUE = {"QUEUES": {"short": {"RETENTION": 0}}}
    Job.objects.prune() if verb == "prune" else Job.objects.filter(pk=late.pk).remove()
    job.retry()
    assert job.status == "cancelled"


@pytest.mark.parametrize("late", [False, True], ids=["recorded", "added later"])
def test_follower_ignores_manually_removed_pending_member(collect, late):
    dispatch_member(100)
    unwanted = None if late else dispatch_member(20)
    waiting = [
        collect.using(even_if_failed=flag).dispatch().job for flag in (False, True)
    ]
    assert Job.objects.filter(pk=(unwanted or dispatch_member(20)).pk).remove().removed
    run_jobs()
    assert [job.wait(0) for job in waiting] == [[100], [100]]


def test_retried_follower_ignores_manually_removed_member(collect):
    _, unwanted = dispatch_member(100), dispatch_member(20)
    job, _ = collect.dispatch()
    unwanted.cancel()
    run_jobs()
    Job.objects.filter(pk=unwanted.pk).remove()
    job.retry()
    run_jobs()
    assert job.wait(0) == [100]


def test_member_removed_between_count_and_status_queries(collect):
    dispatch_member(100)
    unwanted = dispatch_member(20)
    job, _ = collect.dispatch()
    check = partial(followers.get_awaited_job_states, Job.objects.all(), {job.pk: 0})
    with (
        paused(followers, "_count_group_jobs_by_status") as pause,
        in_thread(check) as other,
    ):
        pause.wait()
        Job.objects.filter(pk=unwanted.pk).remove()
        pause.resume()
        assert not other.result()[job.pk].must_cancel_dependent_job


def test_pending_member_deleted_while_followers_wait(collect):
    _, lost = dispatch_member(100), dispatch_member(20)
    strict, _ = collect.dispatch()
    last, _ = collect.using(after=strict).dispatch()
    lenient, _ = collect.using(even_if_failed=True).dispatch()
    Job.objects.filter(pk=lost.pk).delete()
    assert strict.why()[0].data["group"] == "g"
    run_jobs()
    assert strict.why()[0].data["group"] == last.why()[0].data["group"] == "g"
    assert lenient.wait(0) == [100, None]


def test_jobs_removed_before_follower_dispatch_are_not_members(collect):
    Job.objects.filter(pk=dispatch_member(100).pk).remove()
    dispatch_member(20)
    job, _ = collect.dispatch()
    dispatch_member(3)
    run_jobs()
    assert job.wait(0) == [20, 3]


def test_follower_dispatched_by_older_release(collect):
    first, _ = dispatch_member(100), dispatch_member(20)
    job, _ = collect.dispatch()
    Dependency.objects.update(member_count=None, last_member_id=None)
    run_jobs()
    assert job.wait(0) == [100, 20]
    Job.objects.filter(pk=first.pk).delete()
    job.retry(keep_steps=False)
    run_jobs(raises=False)
    assert row(job)["status"] == "failed"
