"""Tests for the followers that are unblocked by the transaction that stores a success."""

import pytest
from django.db import connection, transaction

from django_leasequeue import Group, Rate, chain
from django_leasequeue.db.queries import followers
from django_leasequeue.models import GroupWait, Job
from django_leasequeue.outcomes import Cancelled, Failed, Succeeded
from django_leasequeue.states import Blocked
from tests.support.job_rows import capture_statements, claim, ids, row
from tests.support.workflows import dispatch, finish, spec, states

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]

SUCCEEDED = Succeeded("7")


def settle(*claimed, outcome=SUCCEEDED, **options):
    """Store an outcome, and return for each job whether its worker must check its followers."""
    Job.objects.settle([(job, outcome) for job in claimed], **options)
    return [job.has_waiting_followers for job in claimed]


def count_queries(claimed):
    with capture_statements() as seen:
        settle(claimed)
    return len([sql for sql in seen if "leasequeue_" in sql])


def test_success_unblocks_followers():
    [first] = dispatch(spec())
    plain, rated = dispatch(spec(after=first), spec(after=first, rate=Rate("r", 5, 60)))
    assert settle(*claim()) == [False]
    assert row(plain)["blocked"] == Blocked.NO
    assert row(rated)["blocked"] == Blocked.NOT_BLOCKED_WITH_LIMITS
    assert row(plain)["unblocked_at"] >= row(first)["finished_at"]
    assert [event.kind for event in plain.timeline()] == ["dispatched", "unblocked"]
    assert not GroupWait.objects.exists()


def test_follower_that_was_dispatched_during_the_run_is_unblocked():
    [first], claimed = dispatch(spec()), claim()
    [follower] = dispatch(spec(after=first))
    assert (settle(*claimed), ids(claim())) == ([False], [follower.pk])


def test_rollback_of_an_atomic_task_leaves_its_follower_waiting():
    _, follower = dispatch(*chain(spec(), spec()))
    [claimed] = claim()
    with transaction.atomic():
        settle(claimed, with_writes=True)
        assert states(follower) == ["pending"]
        transaction.set_rollback(True)
    assert states(follower) == ["waiting"]
    assert GroupWait.objects.filter(job=follower).exists()


def test_predecessors_may_succeed_earlier_or_in_the_same_batch():
    *_, follower = dispatch(*chain([spec(), spec(), spec()], spec()))
    first, *others = claim()
    assert (settle(first), states(follower)) == ([True], ["waiting"])
    assert (settle(*others), states(follower)) == ([False, False], ["pending"])


@pytest.mark.parametrize("other", ["failed", "deleted"])
def test_follower_of_an_unsuccessful_job_is_left_for_the_check(other):
    first, _, follower = dispatch(*chain([spec(), spec()], spec()))
    finish("failed", first, check=False)
    if other == "deleted":
        Job.objects.filter(pk=first.pk).delete()
    assert (settle(*claim()), states(follower)) == ([True], ["waiting"])


def test_cancelled_follower_is_not_unblocked():
    _, follower = dispatch(*chain(spec(), spec()))
    finish("cancelled", follower, check=False)
    before = row(follower)
    settle(*claim())
    assert row(follower) == before


@pytest.mark.parametrize("outcome", [SUCCEEDED, Failed({"message": "no"}), Cancelled()])
def test_only_jobs_with_waiting_followers_ask_for_a_check(outcome):
    jobs = dispatch(*(spec(group=label) for label in (None, "a", "b", "c", None)))
    dispatch(spec(after=Group("b")), spec(after_group="c"), spec(after=jobs[-1]))
    expected = [False, False, True, True, outcome is not SUCCEEDED]
    assert settle(*claim(), outcome=outcome) == expected


def test_followers_beyond_the_limit_are_left_for_the_check(monkeypatch):
    monkeypatch.setattr(followers, "MAX_FOLLOWERS", 2)
    _, *jobs = dispatch(*chain(spec(), [spec(), spec(), spec()]))
    assert settle(*claim()) == [True]
    assert sorted(states(*jobs)) == ["pending", "pending", "waiting"]


def test_follower_with_many_predecessors_is_left_for_the_check(monkeypatch):
    monkeypatch.setattr(followers, "MAX_PREDECESSORS", 2)
    parts = dispatch(spec(), spec(), spec())
    jobs = dispatch(spec(after=parts[:2]), spec(after=parts))
    assert (settle(*claim()), states(*jobs)) == ([True] * 3, ["pending", "waiting"])


def test_number_of_queries():
    dispatch(spec(group="unawaited"), *chain(spec(), spec(), spec()))
    plain, first = claim()
    settle(first)
    expected = {"postgresql": (1, 1), "mysql": (2, 6), "sqlite": (1, 6)}
    assert (count_queries(plain), count_queries(*claim())) == expected[
        connection.vendor
    ]
