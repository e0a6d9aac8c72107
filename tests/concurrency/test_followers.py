"""Followers beside the settles, prunes, retries and looks of other connections."""

from contextlib import contextmanager

import pytest
from django.db import connection

from django_leasequeue import Group, chain, db
from django_leasequeue.exceptions import JobGone
from django_leasequeue.jobs.settle import Verdict
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Failed, Succeeded
from django_leasequeue.states import Blocked
from django_leasequeue.workflows import dependencies, followers, groups
from tests.support.factories import JobFactory
from tests.support.helpers import in_thread, paused, together
from tests.support.job_rows import claim, ids, locked, row, settle_through
from tests.tasks import add

row_locks = pytest.mark.skipif(
    connection.vendor == "sqlite", reason="SQLite has one writer at a time"
)
by_id_or_group = pytest.mark.parametrize(
    "group", [None, Group("g")], ids=["id", "group"]
)


def follow(after):
    return add.using(after=after).dispatch(1, 2).job


def settle(held):
    return Job.objects.settle([(held, Succeeded("7"))])[0].verdict


def look(*ended):
    seen = groups.GroupState(backlog=followers.Backlog(ended=set(ended)))
    return Job.objects.start_after_groups(seen).started


@contextmanager
def held_at(owner, name, work, after=False):
    """Run `work` in a thread that is held at a function for as long as the block lasts."""
    with paused(owner, name, after=after) as pause, in_thread(work) as thread:
        pause.wait()
        try:
            yield thread
        finally:
            pause.resume()


def uncommitted_follower(after):
    return held_at(dependencies, "store", lambda: follow(after), after=True)


@by_id_or_group
def test_the_last_settles_at_once_start_it_once(group):
    jobs = JobFactory.create_batch(4, group="g")
    job, held = follow(group or jobs), claim()

    def end(number):
        settle_through(held[number], Succeeded("7"))
        return look(held[number].id)

    assert sum(together(4, end)) == 1
    assert ids(claim()) == [job.pk]


def test_a_late_look_does_not_start_a_cancelled_follower():
    job = follow(first := JobFactory())
    settle(*claim())
    with held_at(followers, "_links_after", lambda: look(first.pk)) as late:
        job.cancel()
    assert (late.result(), row(job)["status"]) == (0, "cancelled")


def test_a_late_look_does_not_cancel_a_retried_follower():
    job = follow(first := JobFactory())
    last = follow(job)
    Job.objects.settle([(*claim(), Failed({"message": "as asked"}))])
    with held_at(followers, "_links_after", lambda: look(first.pk)):
        look(first.pk)
        Job.objects.all().retry()
    assert row(job)["blocked"] == row(last)["blocked"] == Blocked.AWAITS_JOBS
    settle(*claim())
    assert look(first.pk) == 1


@by_id_or_group
def test_a_prune_keeps_a_job_that_got_a_follower_since_it_was_chosen(settings, group):
    settings.LEASEQUEUE = {"RETENTION": 0}
    first = JobFactory(succeeded=True, group="g")
    with held_at(db, "remove", Job.objects.prune):
        follow(group or first)
    assert row(first)


@row_locks
@by_id_or_group
def test_a_prune_beside_an_uncommitted_follower(settings, group):
    settings.LEASEQUEUE = {"RETENTION": 0}
    first, _ = JobFactory(succeeded=True, group="g"), JobFactory(succeeded=True)
    with uncommitted_follower(group or first):
        assert Job.objects.prune() == {"succeeded": 1}
    assert row(first)


@row_locks
def test_a_dispatch_that_loses_against_a_prune_is_refused(settings):
    settings.LEASEQUEUE = {"RETENTION": 0}
    first = JobFactory(succeeded=True)
    with pytest.raises(JobGone), held_at(db, "lock_rows", lambda: follow(first)):
        Job.objects.prune()
    assert not Job.objects.exists()


@row_locks
@by_id_or_group
def test_retention_0_beside_an_uncommitted_follower(settings, group):
    settings.LEASEQUEUE = {"RETENTION": 0}
    first, other = JobFactory(group="g"), JobFactory(group="f")
    held = claim()
    with uncommitted_follower(group or first):
        assert list(map(settle, held)) == [Verdict.BUSY, Verdict.WRITTEN]
    assert settle(held[0]) is Verdict.WRITTEN
    assert (row(first)["result"], row(other)) == (7, None)


@row_locks
@by_id_or_group
def test_a_slow_dispatch_holds_up_no_worker_and_sees_its_outcome(group):
    first = JobFactory(group="g")
    with uncommitted_follower(group or first) as dispatch:
        assert settle(*claim()) is Verdict.WRITTEN
        assert look(first.pk) == 0
    assert ids(claim()) == [dispatch.result().pk]


@row_locks
def test_a_locked_follower_is_left_for_the_next_look():
    first = JobFactory()
    job, _ = follow(first), follow(first)
    settle(*claim())
    seen = groups.GroupState(backlog=followers.Backlog(ended={first.pk}))
    with locked([job]):
        assert Job.objects.start_after_groups(seen).started == 1
    assert Job.objects.start_after_groups(seen).started == 1


# Beside a retry by hand


@by_id_or_group
@pytest.mark.parametrize("outcome", [Succeeded("7"), Failed({"message": "as asked"})])
def test_a_late_check_leaves_the_follower_of_a_retried_job_waiting(group, outcome):
    first = JobFactory(group="g")
    job = follow(group or first)
    last = follow(job)
    Job.objects.settle([(*claim(), outcome)])
    with held_at(followers, "_links_after", lambda: look(first.pk)):
        assert Job.objects.all().retry().retried == {first.pk}
    assert row(job)["blocked"] == row(last)["blocked"] == Blocked.AWAITS_JOBS
    settle(*claim())
    assert look(first.pk) == 1


@row_locks
@by_id_or_group
def test_a_predecessor_is_not_retried_while_its_follower_is_being_cancelled(group):
    first = JobFactory(group="g")
    job = follow(group or first)
    Job.objects.settle([(*claim(), Failed({"message": "as asked"}))])
    with held_at(followers, "lasting_failures", lambda: look(first.pk)):
        assert Job.objects.all().retry().busy == {first.pk}
    assert Job.objects.all().retry().retried == {first.pk, job.pk}


@row_locks
def test_an_uncommitted_retry_keeps_the_follower_waiting():
    job = follow(first := JobFactory())
    Job.objects.settle([(*claim(), Failed({"message": "as asked"}))])
    with held_at(dependencies, "wait_again", Job.objects.all().retry):
        look(first.pk)
    assert row(job)["blocked"] == Blocked.AWAITS_JOBS


@row_locks
@by_id_or_group
def test_followers_are_skipped_with_a_locked_predecessor(group):
    first = JobFactory(succeeded=True, group="g")
    job = follow(group or first)
    last = follow(job)
    Job.objects.all().cancel()
    with locked([first]):
        assert Job.objects.all().retry().busy == {first.pk, job.pk, last.pk}


# A predecessor with a dedup id


@row_locks
def test_one_batch_keeps_a_running_holder_for_its_follower(settings):
    settings.LEASEQUEUE = {"RETENTION": 0}
    holder, _ = add.using(dedup="k").dispatch(1, 2)
    [held] = claim()
    specs = chain(add.using(dedup="k").spec(1, 2), add.spec(1, 2))
    with held_at(
        dependencies, "store", lambda: Job.objects.dispatch_many(specs)
    ) as batch:
        assert settle(held) is Verdict.BUSY
    assert settle(held) is Verdict.WRITTEN
    assert (row(holder)["result"], look(holder.pk)) == (7, 1)
    assert ids(claim()) == [batch.result()[1].job.pk]
