"""Tests that a group's followers wait for the holder of a member that was a duplicate."""

from contextlib import nullcontext

import pytest
from django.db import connection, transaction

from django_leasequeue import Dedup, Group
from django_leasequeue.models import Dependency, Job, SkippedMember
from django_leasequeue.monitoring.problems.stuck import _find_ids_awaiting_dependencies
from django_leasequeue.testing import run_jobs
from django_leasequeue.worker.chores.pruner import delete_unused_rows
from tests.support.helpers import run_together
from tests.support.job_rows import claim, row, settle_with_retry, temporary_task
from tests.tasks import add

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]

once = add.using(dedup="id")
each_way_to_follow = pytest.mark.parametrize(
    "follow",
    [{"after": Group("g")}, {"after_group": "g"}],
    ids=["after", "after_group"],
)


@pytest.fixture
def report():
    def report(context):
        return context.results()

    with temporary_task(report, name="report", takes_context=True) as task:
        yield task


def get_status(job):
    return row(job)["status"]


def run_holder(holder):
    Job.objects.filter(pk=holder.pk).run_now()
    run_jobs()


@each_way_to_follow
@pytest.mark.parametrize("order", ["earlier", "later", "in_atomic", "in_one_call"])
def test_follower_waits_for_the_holder(report, follow, order):
    holder = once.using(delay=3600, group="its own").dispatch(1, 1).job
    specs = [
        add.using(group="g").spec(2, 2),
        once.using(group="g").spec(1, 1),
        report.using(**follow).spec(),
    ]
    if order == "in_one_call":
        Job.objects.dispatch_many(specs)
    else:
        with transaction.atomic() if order == "in_atomic" else nullcontext():
            for index in (0, 2, 1) if order == "earlier" else (0, 1, 2):
                Job.objects.dispatch_many([specs[index]])
    follower = Job.objects.of_task(report).get()
    run_jobs()
    assert get_status(follower) == "pending"
    [cause] = [cause for cause in follower.why() if "left" in cause.data]
    assert cause.data["left"] == 1
    now = row(follower)["created_at"].replace(year=2100)
    assert _find_ids_awaiting_dependencies(Job.objects.all(), {follower.pk}, now)
    run_holder(holder)
    assert follower.wait(0) == ([2, 4] if "after" in follow else [])
    assert row(holder)["group"] == "its own"


def test_result_is_listed_within_its_group(report):
    last = add.dispatch(9, 0).job
    add.using(group="g").dispatch(1, 0)
    once.dispatch(2, 0)
    add.using(group="g").dispatch(3, 0)
    once.using(group="g").dispatch(2, 0)
    follower = report.using(after=[Group("g"), last]).dispatch().job
    run_jobs()
    assert follower.wait(0) == [1, 2, 3, 9]


def test_cancelling_the_group_leaves_the_holder_alone(report):
    holder = once.dispatch(1, 1).job
    once.using(group="g").dispatch(1, 1)
    add.using(group="g").dispatch(2, 2)
    follower = report.using(after=Group("g")).dispatch().job
    assert Job.objects.group("g").cancel().cancelled == {holder.pk + 1}
    run_jobs()
    assert (get_status(holder), get_status(follower)) == ("succeeded", "cancelled")


def test_follower_is_cancelled_and_retried_with_the_holder(report):
    holder = once.dispatch(1, 1).job
    once.using(group="g").dispatch(1, 1)
    follower = report.using(after=Group("g")).dispatch().job
    holder.cancel()
    assert get_status(follower) == "cancelled"
    holder.retry()
    run_jobs()
    assert follower.wait(0) == [2]


def test_finished_holder_supplies_its_result(report):
    throttled = add.using(dedup=Dedup("id", ttl=60))
    throttled.dispatch(1, 1)
    run_jobs()
    throttled.using(group="g").dispatch(1, 1)
    follower = report.using(after=Group("g")).dispatch().job
    run_jobs()
    assert follower.wait(0) == [2]


def test_holder_is_kept_for_the_follower(report):
    with temporary_task(lambda: 7, name="brief", retention=0, dedup="id") as brief:
        member = add.using(group="g", delay=3600).dispatch(2, 2).job
        follower = report.using(after=Group("g")).dispatch().job
        brief.dispatch()
        brief.using(group="g").dispatch()
        run_jobs()
        Job.objects.prune()
        run_holder(member)
    assert follower.wait(0) == [4, 7]


def test_retried_follower_waits_for_holders_that_it_has_missed(report):
    add.using(group="g").dispatch(2, 2)
    follower = report.using(after=Group("g")).dispatch().job
    follower.cancel()
    holder = once.using(delay=3600).dispatch(1, 1).job
    once.using(group="g").dispatch(1, 1)
    follower.retry()
    run_jobs()
    assert get_status(follower) == "pending"
    run_holder(holder)
    assert follower.wait(0) == [4, 2]


@pytest.mark.skipif(
    not connection.features.has_select_for_update, reason="SQLite has a single writer"
)
def test_dispatches_that_cannot_see_each_other(report):
    holder = once.using(delay=3600).dispatch(1, 1).job
    add.using(group="g").dispatch(2, 2)
    with transaction.atomic():
        once.using(group="g").dispatch(1, 1)
        [(follower, _)] = run_together([report.using(after=Group("g")).dispatch])
    assert not Dependency.objects.filter(predecessor=holder).exists()
    run_jobs()
    assert get_status(follower) == "pending"
    run_holder(holder)
    assert follower.wait(0) == [2, 4]


@each_way_to_follow
def test_running_follower_does_not_come_to_wait_for_itself(report, follow):
    follower = report.using(**follow, dedup="id").dispatch().job
    [claimed] = claim()
    report.using(group="g", dedup="id").dispatch()
    settle_with_retry(claimed)
    follower.retry(keep_steps=False)
    run_jobs()
    assert follower.wait(0) == []


def test_many_duplicates_are_recorded_once(report):
    def dispatch(group):
        specs = (add.using(dedup=f"{n}", group=group).spec(n, 0) for n in range(200))
        Job.objects.dispatch_many(specs)

    dispatch("old")
    dispatch("new")
    follower = report.using(after=Group("new")).dispatch().job
    dispatch("new")
    assert (SkippedMember.objects.count(), Dependency.objects.count()) == (200, 201)
    run_jobs()
    assert follower.wait(0) == list(range(200))


def test_deleted_holder_is_forgotten(report):
    for name in "ab":
        holder = add.using(dedup=name).dispatch(1, 1).job
        add.using(dedup=name, group="g").dispatch(1, 1)
    Job.objects.filter(pk=holder.pk).remove()
    follower = report.using(after=Group("g")).dispatch().job
    run_jobs()
    assert follower.wait(0) == [2]
    delete_unused_rows("default")
    assert SkippedMember.objects.get().job_id != holder.pk
