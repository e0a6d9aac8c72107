"""Turns keep the order of the jobs that have a concurrency key of limit 1."""

from datetime import timedelta

import pytest
from django.db.models import F

from django_leasequeue import Concurrency, Rate, db
from django_leasequeue.limits.shares import key_order
from django_leasequeue.limits.shares import sweep as sweep_module
from django_leasequeue.models import Job
from tests.support.job_rows import claim, ids, settle_with_retry
from tests.support.many_jobs import analyze, insert_copies
from tests.support.query_plans import capture_query_plans
from tests.support.shares import flood, keys, new_sweeper, run_one_by_one, sweep

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]
WIDE = Concurrency("api", limit=10)


@pytest.fixture(autouse=True)
def small_window(monkeypatch):
    monkeypatch.setattr(sweep_module, "MIN_WINDOW", 12)
    monkeypatch.setattr(sweep_module, "FIRST_WINDOW", 12)


def select(pks):
    return Job.objects.filter(pk__in=pks)


def in_claim_order(pks):
    return ids(select(pks).order_by("run_at", "pk"))


@pytest.mark.parametrize("earlier", ['k"é', [WIDE, 'k"é']], ids=["one", "two"])
@pytest.mark.parametrize("later", ['k"é', [WIDE, 'k"é']], ids=["one", "two"])
def test_job_waits_for_an_earlier_one_without_a_share(earlier, later):
    flood("a", 3)
    flood("-", concurrency=earlier)
    # SQLite's clock has only milliseconds, and a tie between two lanes ignores the ids.
    Job.objects.update(run_at=F("run_at") - timedelta(seconds=1))
    flood("b", concurrency=later)
    assert keys(run_one_by_one(5, new_sweeper())) == "aaa-b"


@pytest.mark.parametrize("concurrency", ["k", [WIDE, "k"]], ids=["slot", "line"])
def test_job_waits_for_an_earlier_one_that_is_blocked(concurrency):
    flood("-", 2, concurrency=concurrency), flood("b", concurrency=concurrency)
    flood("a", concurrency=concurrency)
    [running] = claim()
    sweep()
    settle_with_retry(running)
    assert keys(claim()) == "-"


def test_job_waits_for_an_earlier_suspect():
    flood("a", 3)
    jobs = flood("b", 2, concurrency="k")
    select(jobs[:1]).update(suspect=True)
    sweep()
    assert in_claim_order(jobs) == jobs


def test_only_the_jobs_that_are_linked_by_keys_wait():
    flood("a", 3)
    first = flood("b", concurrency="k")
    linked = flood("-", concurrency="k") + flood("b", concurrency=["k", "l"])
    linked += flood("b", concurrency="l")
    free = flood("b", concurrency="m")
    sweep()
    assert in_claim_order(first + linked + free) == first + free + linked


def test_turn_is_withdrawn_when_an_earlier_job_joins_the_lane():
    flood("a", 3)
    earlier = flood("-", concurrency="k", queue="other")
    jobs = earlier + flood("b", concurrency="k")
    sweep()
    assert in_claim_order(jobs) != jobs
    select(earlier).change(queue="default")
    sweep()
    assert in_claim_order(jobs) == jobs


def test_job_waits_for_one_deep_in_the_backlog_of_its_share():
    flood("b", 30, concurrency="busy")
    _, *jobs = flood("b", 2, concurrency="k")
    claim()
    flood("a", 3)
    jobs += flood("b", concurrency="k")
    sweep()
    assert in_claim_order(jobs) == jobs


def test_jobs_of_a_share_stay_in_order_if_their_other_limits_differ():
    flood("b", 3, concurrency=["busy", WIDE])
    claim()
    flood("a", 3)
    jobs = flood("b", concurrency=["k", "busy"]) + flood("b", concurrency=["k", "l"])
    sweep()
    assert in_claim_order(jobs) == jobs


def test_job_waits_if_too_many_earlier_ones_may_have_its_key(monkeypatch):
    monkeypatch.setattr(key_order, "MAX_UNMOVABLE_JOBS", 2)
    flood("a", 3), flood("-", 2, concurrency=["l", "m"])
    jobs = flood("-", concurrency="k") + flood("b", concurrency="k")
    sweep()
    assert in_claim_order(jobs) == jobs


@pytest.mark.parametrize(
    "limit", [{"concurrency": WIDE}, {"rate": Rate("r", 9, per=1)}]
)
def test_job_without_a_share_doesnt_stop_the_turns_at_a_wide_limit(limit):
    flood("a", 3, **limit), flood("-", **limit), flood("b", 2, **limit)
    assert keys(run_one_by_one(4, new_sweeper())) == "abab"


@pytest.mark.parametrize("others", [[], [WIDE]], ids=["slot", "line"])
def test_later_jobs_dont_starve_a_job_without_a_share_at_a_full_limit(others):
    limits = [Concurrency("pair", limit=2), *others]
    flood("-", 2, concurrency=limits)
    running, _ = claim()
    for key, count, age in [("a", 2, 120), ("-", 1, 60), ("a", 9, 0), ("b", 9, 0)]:
        select(flood(key, count, concurrency=limits)).update(
            run_at=db.DatabaseNow(-age)
        )
    sweeper, started = new_sweeper(), ""
    for _ in range(5):
        sweeper.sweep()
        assert not claim()
        settle_with_retry(running)
        [running] = claim()
        started += keys([running])
    assert "-" in started


def test_search_for_earlier_jobs_doesnt_read_the_backlog():
    for key in "ab-":
        insert_copies(select(flood(key, concurrency=key)).get(), 1500, using="default")
    analyze("default")
    sweep()
    with capture_query_plans("default") as statements:
        sweep()
    assert len(statements) == 4
    for statement in statements:
        assert statement.rows_read < 300, statement.plan


def test_stuck_share_doesnt_let_jobs_pass_others_at_another_slow_limit(monkeypatch):
    monkeypatch.setattr(sweep_module, "MIN_WINDOW", 200)
    pair = Concurrency("pair", limit=2)
    select(flood("h", 5, concurrency="h")).update(run_at=db.DatabaseNow(-7200))
    flood("-", 2, concurrency=pair)
    *_, running = claim()
    select(flood("a", 2, concurrency=pair)).update(run_at=db.DatabaseNow(-3600))
    select(flood("-", concurrency=pair)).update(run_at=db.DatabaseNow(-1800))
    flood("a", 15, concurrency=pair)
    assert not claim()
    flood("f", 80)
    sweeper, started = new_sweeper(), ""
    for _ in range(9):
        sweeper.sweep()
        assert keys(claim(4)) == "ffff"
        sweeper.sweep()
        settle_with_retry(running)
        [running] = [job for job in claim(3) if keys([job]) != "f"]
        started += keys([running])
    assert "-" in started
