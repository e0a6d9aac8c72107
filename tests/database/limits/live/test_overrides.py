"""Tests for replacing the limit of a concurrency key or a rate."""

from datetime import timedelta

import pytest

from django_leasequeue import Concurrency, Rate
from django_leasequeue.limits import slots
from django_leasequeue.models import Job, LimitKey, WaitingLine
from django_leasequeue.states import Blocked
from tests.support.job_rows import ids, row, temporary_task
from tests.support.live_limits import HOUR, KINDS, claim_once, dispatch, finish, start

pytestmark = [pytest.mark.server, pytest.mark.spread]

each_kind = pytest.mark.parametrize("options", KINDS.values(), ids=KINDS)
limits = LimitKey.objects


def overrides():
    return set(limits.overridden().values_list("key", "per", "limit"))


@each_kind
@pytest.mark.parametrize("queues", ["a", "ab"])
def test_raised_limit_reaches_waiting_jobs(options, queues):
    for queue in queues:
        dispatch(10, queue=queue, **options)
    assert len(start()) == 2
    assert limits.override("k", 5)
    assert not limits.override("k", 5)
    assert len(start()) == 3


@each_kind
def test_lowered_limit_lasts_until_reset(options, clock):
    dispatch(10, **options)
    running = start()
    limits.override("k", 1)
    finish(running[:1])
    assert start() == []
    finish(running[1:])
    clock.move(2 * HOUR)
    assert len(start()) == 1
    assert limits.reset("k")
    assert len(start()) == 1
    assert not limits.reset("k")


@each_kind
def test_pause_and_override_outlast_each_other(options):
    dispatch(10, **options)
    limits.override("k", 3)
    limits.pause("k")
    limits.resume("k")
    assert len(start()) == 3
    limits.pause("k")
    limits.reset("k")
    assert limits.paused().exists()


def test_override_replaces_different_limits_of_one_key():
    dispatch(3, concurrency="k")
    dispatch(3, concurrency=Concurrency("k", 50))
    limits.override("k", 4)
    assert len(start()) == 4


def test_lowered_limit_wakes_no_job_in_several_queues():
    for queue in "ab":
        dispatch(3, queue=queue, concurrency=Concurrency("k", 50))
    limits.override("k", 1)
    assert len(start()) == 1
    slots.recover_missed_wakeups(Job.objects.all())
    assert not Job.objects.pending().filter(blocked=Blocked.NO).exists()


def test_job_that_ends_wakes_the_front_of_the_line_under_a_raised_limit():
    jobs = dispatch(5, concurrency=["k", Concurrency("all", 99)])
    limits.override("k", 3)
    finish(start()[:1])
    assert row(jobs[3])["blocked"] == Blocked.NOT_BLOCKED_WITH_LIMITS


def test_raised_limit_leaves_a_slot_to_an_earlier_job_in_the_line():
    dispatch(2, concurrency="k")
    limits.override("k", 2)
    running = start()
    earlier = dispatch(concurrency=["k", "other"])
    assert start() == []
    dispatch(concurrency="k")
    finish(running[:1])
    # The line's job takes longer to reach the slot.
    Job.objects.filter(pk__in=earlier).update(blocked=Blocked.AWAITS_TURN_IN_LINE)
    assert claim_once().jobs == []


def test_job_that_costs_more_than_the_override_starts_alone(clock):
    def tokens(cost):
        return Rate("k", 100, per=HOUR, cost=cost)

    first, dear, last = (dispatch(rate=tokens(cost))[0] for cost in (1, 80, 1))
    limits.override("k", 10)
    for pk in first, dear, last:
        assert ids(start()) == [pk]
        clock.move(HOUR)


def test_override_of_one_rate_leaves_the_other_limits_of_its_key():
    dispatch(10, rate=[Rate("k", 1, per=HOUR), Rate("k", 4, per=2 * HOUR)])
    limits.override("k", 8, per=timedelta(hours=1))
    assert len(start()) == 4


def test_key_with_several_limits_needs_a_period():
    dispatch(concurrency="k", rate=Rate("k", 1, per=60))
    with pytest.raises(ValueError, match=r"per=0 \(the concurrency key\) or per=60\."):
        limits.override("k", 5)
    with pytest.raises(ValueError, match="no limit with per=30"):
        limits.override("k", 5, per=30)
    limits.override("k", 5, per=0)
    limits.override("k", 6, per=60)
    assert overrides() == {("k", None, 5), ("k", 60, 6)}
    with pytest.raises(ValueError, match="no limit with per=30"):
        limits.reset("k", per=30)
    assert limits.reset("k", per=0)
    assert not limits.reset("k", per=0)
    assert overrides() == {("k", 60, 6)}
    limits.override("k", 5, per=0)
    assert limits.reset("k")
    assert overrides() == set()


@pytest.mark.parametrize("per", [None, 8.57, 60 / 7])
def test_odd_period_may_be_left_out_or_rounded(per):
    dispatch(5, rate=Rate("k", 1, per=60 / 7))
    limits.override("k", 5, per)
    assert len(start()) == 5


@pytest.mark.parametrize(("kind", "per"), [("key", None), ("rate", HOUR)])
def test_period_is_known_from_a_finished_job(kind, per):
    dispatch(**KINDS[kind])
    finish(start())
    Job.objects.all().remove()
    limits.override("k", 5)
    assert overrides() == {("k", per, 5)}


def test_period_is_known_from_tasks_and_settings(settings):
    def send(tenant, url): ...

    queues = {"mail": {"RATE": {"limit": 5, "per": 30}}, "pdf": {"CONCURRENCY": 2}}
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "QUEUES": queues}
    keys = ["{url}", "plan.{tenant}:jobs"]
    with temporary_task(send, rate=Rate("plan.{tenant}", 5, per=60), concurrency=keys):
        for key in ("plan.7", "plan.7:jobs", "queue:mail", "queue:pdf"):
            limits.override(key, 9)
    assert overrides() == {
        ("plan.7", 60, 9),
        ("plan.7:jobs", None, 9),
        ("queue:mail", 30, 9),
        ("queue:pdf", None, 9),
    }


def test_unknown_key_needs_a_period():
    limits.override("rate", 3, per=60)
    limits.override("key", 3, per=0)
    with pytest.raises(ValueError, match="such as per=60, or per=0"):
        limits.override("unknown", 3)
    assert overrides() == {("rate", 60, 3), ("key", None, 3)}


def test_override_can_be_changed_after_its_line_was_pruned():
    dispatch(**KINDS["rate"])
    limits.override("k", 5)
    finish(start())
    Job.objects.all().remove()
    WaitingLine.objects.all().delete()
    limits.override("k", 6)
    assert overrides() == {("k", HOUR, 6)}


@pytest.mark.parametrize(
    ("limit", "per", "error", "message"),
    [
        (0, 0, ValueError, "pause the key"),
        (-1, 0, ValueError, "at least 1"),
        (2**31, 0, ValueError, "at most"),
        (None, 0, TypeError, "must be an int"),
        (True, 0, TypeError, "must be an int"),
        (1, -1, ValueError, "per must be at least"),
        (1, "1m", TypeError, "per must be seconds"),
    ],
)
def test_invalid_override_stores_nothing(limit, per, error, message):
    with pytest.raises(error, match=message):
        limits.override("k", limit, per)
    assert not limits.exists()


def test_override_finds_a_new_rate_of_a_key_that_workers_know():
    dispatch(rate=Rate("k", 1, per=HOUR))
    assert start()
    dispatch(3, rate=Rate("k", 1, per=60))
    with pytest.raises(ValueError, match="several limits"):
        limits.override("k", 3)
    limits.override("k", 3, per=60)
    assert len(start()) == 3


def test_rate_of_a_function_is_not_mistaken_for_a_concurrency_key():
    def send(seller): ...

    def get_rate(seller):
        return Rate(f"seller:{seller}", 3, per=60)

    with temporary_task(send, concurrency="seller:{seller}", rate=get_rate):
        limits.override("seller:7", 60, per=60)
        with pytest.raises(ValueError, match="such as per=60"):
            limits.override("seller:8", 60)
        dispatch(concurrency="seller:9")
        with pytest.raises(ValueError, match="no limit with per=60"):
            limits.override("seller:9", 60, per=60)
    assert overrides() == {("seller:7", 60, 60)}


def test_why_names_the_real_cost_under_a_lower_override():
    *_, last = dispatch(2, rate=Rate("k", 5000, per=HOUR, cost=1000))
    limits.override("k", 200)
    start()
    assert "costs 1000 of the 200" in str(Job.objects.get(pk=last).why()[0])
