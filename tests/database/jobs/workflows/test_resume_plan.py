"""Tests for which jobs resume() retries, and for the cost of finding them."""

import sys

import pytest

from django_leasequeue import Concurrency, Group, chain
from django_leasequeue.jobs.rows import batching
from django_leasequeue.jobs.workflows.resume_plan import ReadLimit, Workflow
from django_leasequeue.models import Job
from tests.support.job_rows import capture_statements, expire
from tests.support.workflows import dispatch, finish, pks, select, spec

pytestmark = [pytest.mark.server, pytest.mark.django_db]


def plan(*jobs, **options):
    return Workflow(Job.objects.all(), select(*jobs)).plan(**options)


def test_every_job_of_a_diamond_leads_to_the_same_plan():
    jobs = dispatch(*chain(spec(), [spec(), spec(), spec()], spec(), spec()))
    first, left, middle, right, *rest = jobs
    finish("succeeded", first, middle)
    finish("failed", left, right)
    for job in jobs:
        assert plan(job) == (pks(left, right, *rest), set(), set(), set(), set())


def test_followers_are_found_across_groups():
    good, bad, *rest = dispatch(
        *[spec(group="a"), spec(group="a")],
        *[spec(group="b", after=Group("a")), spec(group="b", after=Group("a"))],
        spec(after=Group("b")),
    )
    finish("succeeded", good)
    finish("failed", bad)
    for job in (good, bad, rest[0], rest[-1]):
        assert plan(job).to_retry == pks(bad, *rest)


@pytest.mark.parametrize("has_succeeded", [True, False])
def test_shared_predecessor_does_not_join_workflows(has_succeeded):
    shared, mine, theirs = dispatch(spec(), spec(), spec())
    my_last, their_last = dispatch(
        spec(after=[shared, mine]), spec(after=[shared, theirs])
    )
    if has_succeeded:
        finish("succeeded", shared)
    finish("failed", mine, theirs)
    assert plan(my_last).to_retry == plan(mine).to_retry == pks(mine, my_last)
    assert plan(shared).to_retry == pks(mine, my_last, theirs, their_last)


def test_other_followers_of_a_failed_predecessor_are_included():
    a, b = dispatch(spec(), spec())
    followers = dispatch(spec(after=a), spec(after=[a, b]), spec(after=b))
    finish("failed", a, b)
    assert plan(followers[0]).to_retry == pks(a, b, *followers)


def test_group_label_and_after_group_link_no_jobs():
    a, b, after = dispatch(spec(group="g"), spec(group="g"), spec(after_group="g"))
    finish("failed", a, b)
    assert plan(a).to_retry == pks(a)
    assert plan(after).to_retry == set()


@pytest.mark.parametrize("status", ["succeeded", "pending", "failed"])
def test_even_if_failed_follower_runs_again_only_if_it_failed(status):
    a, b = dispatch(*chain(spec(), spec(even_if_failed=True)))
    finish("failed", a)
    if status != "pending":
        finish(status, b)
    assert plan(a) == plan(b)
    assert plan(b).to_retry == (pks(a, b) if status == "failed" else pks(a))


@pytest.mark.parametrize("how", ["by hand", "expired", "superseded"])
def test_job_cancelled_for_another_reason_stays_with_its_followers(how):
    a, b, c = dispatch(*chain(spec(), spec(concurrency="k", expires=600), spec()))
    if how == "by hand":
        b.cancel()
    elif how == "expired":
        expire(b)
        select(b).run_now()
    else:
        dispatch(spec(concurrency=Concurrency("k", supersedes=True)))
    finish("failed", a)
    assert plan(a) == plan(c) == (pks(a), set(), pks(c), pks(b), set())


def test_cancelled_predecessor_does_not_block_even_if_failed_follower():
    a, b = dispatch(*chain(spec(), spec(even_if_failed=True)))
    a.cancel()
    finish("failed", b)
    assert plan(b) == (pks(b), set(), set(), pks(a), set())


@pytest.mark.parametrize("through_group", [False, True])
def test_follower_of_removed_job_cannot_start(through_group):
    removed, failed = dispatch(spec(group="g"), spec())
    after = [Group("g") if through_group else removed, failed]
    followers = dispatch(*chain(spec(after=after), spec()))
    finish("succeeded", removed)
    finish("failed", failed)
    assert select(removed).remove().removed
    assert plan(failed) == (pks(failed), set(), pks(*followers), set(), set())


def test_failed_job_is_resumed_although_its_predecessor_was_removed():
    a, b, c = dispatch(*chain(spec(), spec(), spec()))
    finish("succeeded", a)
    finish("failed", b)
    assert select(a).remove().removed
    assert plan(c).to_retry == pks(b, c)


def test_followers_that_are_not_cancelled_yet_lead_to_the_failure():
    a, b, c = dispatch(*chain(spec(), spec(), spec()))
    finish("failed", a, check=False)
    assert plan(c) == (pks(a), pks(b, c), set(), set(), set())


def test_excluded_job_blocks_its_followers():
    a, b, c = dispatch(*chain([spec(), spec()], spec()))
    finish("failed", a, b)
    assert plan(a, only=pks(a, c)) == (pks(a), set(), pks(c), set(), set())


def test_cycle_through_groups_ends():
    [a] = dispatch(spec(group="a"))
    [b] = dispatch(spec(group="b", after=Group("a")))
    [c] = dispatch(spec(group="a", after=Group("b")))
    finish("failed", a)
    assert plan(c).to_retry == pks(a, b, c)


def test_wide_stages_cost_a_few_queries_per_batch(monkeypatch):
    first = dispatch(*[spec(group=f"g{n}") for n in range(40)])
    second = dispatch(*[spec(after=Group(f"g{n}"), group="h") for n in range(40)])
    [last] = dispatch(spec(after=Group("h")))
    finish("failed", *first)
    monkeypatch.setattr(batching, "BATCH_SIZE", 20)
    with capture_statements() as statements:
        assert plan(last).to_retry == pks(*first, *second, last)
    assert len(statements) < 30


@pytest.mark.parametrize("start", [0, -1])
@pytest.mark.parametrize(
    "length", [30, pytest.param(sys.getrecursionlimit() + 100, marks=pytest.mark.slow)]
)
def test_chain_costs_one_query_per_stage(length, start):
    jobs = dispatch(*chain(*[spec() for _ in range(length)]))
    finish("failed", jobs[0])
    with capture_statements() as statements:
        assert plan(jobs[start]).to_retry == pks(*jobs)
    assert len(statements) < length + 10


@pytest.mark.parametrize(
    "limit", [ReadLimit(rows=5), ReadLimit(queries=3), ReadLimit(group_size=9)], ids=str
)
def test_reading_stops_at_limit(limit):
    *_, last = dispatch(*[spec(group="g") for _ in range(10)], spec(after=Group("g")))
    assert Workflow(Job.objects.all(), select(last), limit).is_truncated
    assert not Workflow(
        Job.objects.all(), select(last), ReadLimit(20, 10, 10)
    ).is_truncated
