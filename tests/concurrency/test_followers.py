"""Followers beside the settles, prunes, retries and looks of other connections."""

from contextlib import contextmanager

import pytest
from django.db import connection

from django_leasequeue import Group, db
from django_leasequeue.exceptions import JobGone
from django_leasequeue.jobs import dependencies, followers, groups
from django_leasequeue.jobs.settle import Verdict
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Failed, Succeeded
from django_leasequeue.states import AWAITS_JOBS
from tests.factories import JobFactory
from tests.helpers import in_thread, paused, together
from tests.job_rows import claim, ids, locked, row, settle_through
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
    with held_at(followers, "_describe_failures", lambda: look(first.pk)) as late:
        job.cancel()
    assert (late.result(), row(job)["status"]) == (0, "cancelled")


def test_a_late_look_does_not_cancel_a_retried_follower():
    job = follow(first := JobFactory())
    last = follow(job)
    Job.objects.settle([(*claim(), Failed({"message": "as asked"}))])
    with held_at(followers, "_describe_failures", lambda: look(first.pk)):
        look(first.pk)
        Job.objects.all().retry()
    assert row(job)["blocked"] == row(last)["blocked"] == AWAITS_JOBS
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
