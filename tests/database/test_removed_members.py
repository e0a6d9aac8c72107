"""A follower of a group never gets a part of the results, however members were removed."""

from functools import partial

import pytest

from django_leasequeue import Group
from django_leasequeue.exceptions import JobWasCancelled
from django_leasequeue.models import Dependency, Job
from django_leasequeue.testing import run_jobs
from django_leasequeue.workflows import followers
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
    """Remove a member. To this release, delete() looks like the prune of an older one."""

    def remove(job):
        if request.param == "prune":
            settings.LEASEQUEUE = {"QUEUES": {"short": {"RETENTION": 0}}}
            Job.objects.filter(pk=job.pk).update(queue="short")
            Job.objects.prune()
        else:
            getattr(Job.objects.filter(pk=job.pk), request.param)()
        assert row(job) is None

    return remove


def member(number, **options):
    return add.using(group="g", **options).dispatch(number, 0).job


@pytest.mark.parametrize("removed", [0, 2], ids=["first", "added later"])
def test_a_resumed_follower_is_cancelled(collect, remove, removed):
    members = [member(100), member(20)]
    job, _ = collect.dispatch()
    members.append(member(3))
    members[1].cancel()
    run_jobs()
    remove(members[removed])
    member(4)  # must not make up for the removed one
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


def test_a_follower_that_has_succeeded_fails_when_it_is_retried(collect, remove):
    first, _ = member(100), member(20)
    job, _ = collect.dispatch()
    run_jobs()
    assert job.wait(0) == [100, 20]
    remove(first)
    job.retry()
    run_jobs(raises=False)
    assert row(job)["errors"][-1]["exception_class"].endswith("JobGone")


@pytest.mark.parametrize("verb", ["prune", "remove"])
def test_a_member_that_joined_while_the_follower_was_cancelled(collect, settings, verb):
    member(100)
    job, _ = collect.dispatch()
    job.cancel()
    late = member(20, queue="short")
    run_jobs()
    settings.LEASEQUEUE = {"QUEUES": {"short": {"RETENTION": 0}}}
    Job.objects.prune() if verb == "prune" else Job.objects.filter(pk=late.pk).remove()
    job.retry()
    assert job.status == "cancelled"


@pytest.mark.parametrize("late", [False, True], ids=["recorded", "added later"])
def test_a_pending_member_that_is_removed_by_hand_stops_counting(collect, late):
    member(100)
    unwanted = None if late else member(20)
    waiting = [
        collect.using(even_if_failed=flag).dispatch().job for flag in (False, True)
    ]
    assert Job.objects.filter(pk=(unwanted or member(20)).pk).remove().removed
    run_jobs()
    assert [job.wait(0) for job in waiting] == [[100], [100]]


def test_a_follower_is_resumed_without_a_member_that_was_removed_by_hand(collect):
    _, unwanted = member(100), member(20)
    job, _ = collect.dispatch()
    unwanted.cancel()
    run_jobs()
    Job.objects.filter(pk=unwanted.pk).remove()
    job.retry()
    run_jobs()
    assert job.wait(0) == [100]


def test_a_removal_between_the_reads_of_the_count_and_of_the_members(collect):
    member(100)
    unwanted = member(20)
    job, _ = collect.dispatch()
    check = partial(followers.progress_of, Job.objects.all(), {job.pk: 0})
    with paused(followers, "_statuses_of") as pause, in_thread(check) as other:
        pause.wait()
        Job.objects.filter(pk=unwanted.pk).remove()
        pause.resume()
        assert not other.result()[job.pk].must_cancel


def test_a_pending_member_is_deleted_while_followers_wait(collect):
    _, lost = member(100), member(20)
    strict, _ = collect.dispatch()
    last, _ = collect.using(after=strict).dispatch()
    lenient, _ = collect.using(even_if_failed=True).dispatch()
    Job.objects.filter(pk=lost.pk).delete()
    assert strict.why()[0].data["group"] == "g"
    run_jobs()
    assert strict.why()[0].data["group"] == last.why()[0].data["group"] == "g"
    assert lenient.wait(0) == [100, None]


def test_jobs_that_were_removed_before_the_dispatch_are_no_members(collect):
    Job.objects.filter(pk=member(100).pk).remove()
    member(20)
    job, _ = collect.dispatch()
    member(3)
    run_jobs()
    assert job.wait(0) == [20, 3]


def test_a_follower_of_an_older_release(collect):
    first, _ = member(100), member(20)
    job, _ = collect.dispatch()
    Dependency.objects.update(member_count=None, last_member_id=None)
    run_jobs()
    assert job.wait(0) == [100, 20]
    Job.objects.filter(pk=first.pk).delete()
    job.retry()
    run_jobs(raises=False)
    assert row(job)["status"] == "failed"
