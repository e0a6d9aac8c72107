"""The order in which jobs with shares are claimed after a sweep."""

from collections import Counter
from datetime import UTC, datetime

import pytest
from django.db import connection

from django_leasequeue import Dedup, Rate, db
from django_leasequeue.limits import line_entries
from django_leasequeue.limits.shares import sweep as sweep_module
from django_leasequeue.limits.shares.alternation import MAX_SWEEPS_PASSING
from django_leasequeue.models import Job, Queue, WaitingLine
from tests.support.job_rows import (
    capture_statements,
    claim,
    ids,
    row,
    settle_with_retry,
    table,
)
from tests.support.many_jobs import analyze, insert_copies
from tests.support.query_plans import capture_query_plans
from tests.support.shares import (
    count_turns,
    due_times,
    flood,
    keys,
    new_sweeper,
    run_one_by_one,
    sweep,
)
from tests.support.token_guard import require_lease_token

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]


@pytest.fixture(autouse=True)
def small_window(monkeypatch):
    monkeypatch.setattr(sweep_module, "MIN_WINDOW", 12)
    monkeypatch.setattr(sweep_module, "FIRST_WINDOW", 12)


def select(pks):
    return Job.objects.filter(pk__in=pks)


def backdate(pks, seconds):
    select(pks).update(run_at=db.DatabaseNow(-seconds))
    return pks


def test_shares_take_turns_and_keep_their_due_times():
    flood("a", 5), flood("A", 3), flood("c")
    before = due_times()
    with require_lease_token():
        sweep()
    assert keys(claim()) == "aAcaAaAaa"
    assert due_times() == before


def test_weights_hold_over_many_windows():
    flood("a", 60), flood("b", 60, weight=3)
    sweeper, started = new_sweeper(), ""
    for _ in range(8):
        sweeper.sweep()
        started += keys(claim(5))
    assert Counter(started) == {"a": 10, "b": 30}


def test_only_the_next_jobs_get_turns_but_all_can_start():
    flood("a", 30), flood("b", 30)
    sweep()
    assert count_turns() == 12
    assert len(claim()) == 60


def test_single_flood_gets_turns_only_while_others_have_jobs():
    flood("a", 30), flood("b")
    sweep()
    assert count_turns() == 4


def test_window_follows_the_speed_of_claims():
    flood("a", 60), flood("b", 60)
    sweeper = new_sweeper()
    sweeper.sweep()
    claim(12)
    sweeper.sweep()
    assert sweeper.is_short_of_turns
    assert keys(claim(36)) == "ab" * 18


def test_new_share_starts_within_a_round():
    flood("a", 20), flood("b", 20)
    sweep()
    claim(3)
    flood("c", 20)
    sweep()
    assert keys(claim(7)) == "babcabc"


def test_nothing_is_written_without_competition():
    flood("a", 3), flood("-", 3), flood("b", delay=3600)
    flood("c", priority=1), flood("d", queue="other")
    flood("e", after=flood("a"))
    before = table()
    sweep()
    assert table() == before


def test_nothing_is_written_while_workers_keep_up():
    flood("a", 2), flood("b", 2)
    list(new_sweeper().sweep_in_steps(min_wait=3600))
    assert count_turns() == 0


def test_second_sweep_writes_nothing():
    flood("a", 20), flood("b", 20, weight=2)
    sweep()
    with capture_statements() as statements:
        sweep()
    assert not [sql for sql in statements if "UPDATE" in sql]


def test_priorities_stay_strict():
    flood("a", 2), flood("b", 2), flood("c", 2, priority=1), flood("a", 2, priority=1)
    sweep()
    assert keys(claim()) == "cacaabab"


def test_paused_queue_is_fair_when_it_resumes():
    flood("a", 2), flood("b", 2)
    Queue.objects.pause("default")
    sweep()
    assert not claim()
    Queue.objects.resume("default")
    assert keys(claim()) == "abab"


@pytest.mark.parametrize("cancelled", [4, 20])
def test_cancelled_jobs_cost_no_turns(cancelled):
    flood("a", 20)
    backlog = flood("b", 20)
    sweep()
    select(backlog[:cancelled]).cancel()
    flood("b", 2)
    sweep()
    assert keys(claim(4)) == "abab"


def test_any_write_to_run_at_ends_the_turn():
    flood("a", 20)
    [pk] = flood("b")
    sweep()
    select([pk]).update(run_at=db.DatabaseNow(3600))
    sweep()
    assert due_times()[pk] == row(pk)["run_at"] > db.database_now("default")
    select([pk]).run_now()
    due_at = row(pk)["run_at"]
    sweep()
    assert keys(claim(2)) == "ab"
    assert due_times()[pk] == due_at


def test_follower_gets_its_turn_when_it_is_unblocked():
    flood("a", 20)
    flood("b", after=flood("b"))
    assert keys(run_one_by_one(4, new_sweeper())) == "abab"


def test_older_follower_goes_before_the_turns_of_its_share():
    predecessor = flood("-", queue="other")
    follower = flood("a", after=predecessor)
    flood("a", 5), flood("b")
    sweep()
    claim(2, "default")
    settle_with_retry(*claim(1, "other"))
    sweep()
    assert ids(claim(1)) == follower


def test_job_that_is_due_since_the_year_one_harms_no_other():
    flood("c", run_at=datetime.min.replace(tzinfo=UTC))
    flood("c", run_at=datetime.max.replace(tzinfo=UTC))
    flood("a", 2), flood("b", 2)
    sweep()
    assert keys(claim()) == "cabab"


@pytest.mark.parametrize("concurrency", ["api", ["api", "other"]], ids=["slot", "line"])
def test_shares_take_turns_at_a_common_key(concurrency):
    first = flood("a", 20, concurrency=concurrency)
    flood("b", 3, concurrency=concurrency)
    [running] = claim()
    sweeper = new_sweeper()
    sweeper.sweep()
    settle_with_retry(running)
    started = run_one_by_one(6, sweeper)
    assert keys(started) == "ababab"
    assert ids(started[::2]) == first[1:4]


def test_shares_divide_each_burst_of_a_common_rate():
    rate = Rate("api", 16, per=3600)
    flood("a", 40, rate=rate), flood("b", 20, rate=rate)
    assert keys(claim()) == "a" * 16
    sweep()
    assert not claim()
    WaitingLine.objects.update(starts=[], wake_at=db.DatabaseNow())
    assert keys(claim()) == "ab" * 8


def test_waiting_jobs_dont_hold_back_the_others_of_their_share():
    flood("b", 20, rate=Rate("api", 1, per=3600))
    claim()
    flood("a", 20), flood("b", 2)
    assert keys(run_one_by_one(4, new_sweeper())) == "abab"


def test_new_sweeper_closes_the_gap_to_a_share_that_was_held_back():
    flood("a", 10, concurrency="a")
    [running] = claim()
    flood("b", 20)
    sweeper = new_sweeper()
    sweeper.sweep()
    assert keys(claim(5)) == "bbbbb"
    settle_with_retry(running)
    assert keys(run_one_by_one(5, new_sweeper())) == "aabab"


def test_rounds_alternate_with_older_jobs_without_a_share():
    plain = backdate(flood("-", 5), 0.5)
    before = list(select(plain).values_list("run_at"))
    flood("a", 20), flood("b", 20)
    assert keys(run_one_by_one(7, new_sweeper())) == "-ab-ab-"
    assert list(select(plain).values_list("run_at")) == before


def test_job_without_a_share_starts_soon_after_those_before_it():
    backdate(flood("a"), 0.6), backdate(flood("-"), 0.3)
    flood("a", 20), flood("b", 20)
    started = run_one_by_one(MAX_SWEEPS_PASSING + 4, new_sweeper())
    assert "-" in keys(started)


def test_turns_dont_keep_a_queue_ahead_of_others():
    backdate(flood("a"), 7200), backdate(flood("-", queue="other"), 3600)
    flood("a", 20), flood("b", 20)
    assert keys(run_one_by_one(2, new_sweeper())) == "a-"


def test_change_treats_the_due_time_as_the_jobs_time():
    flood("a")
    [pk] = flood("b")
    sweep()
    due_at = due_times()[pk]
    assert select([pk]).change(delay=0).unchanged == {pk}
    assert select([pk]).change(run_at=due_at).unchanged == {pk}
    select([pk]).change(delay=60)
    assert due_at.isoformat() in row(pk)["events"]


def test_turn_ends_with_the_lane_or_share():
    moved, _ = flood("a"), flood("b", dedup="id")
    before = due_times()
    sweep()
    select(moved).change(priority=1)
    [replaced] = flood("-", dedup=Dedup("id", replace=True))
    assert row(replaced)["share"] is None
    assert dict(Job.objects.values_list("pk", "run_at")) == before


def test_sweep_doesnt_read_the_backlog():
    for key in "ab-":
        insert_copies(select(flood(key)).get(), 1500, using="default")
    analyze("default")
    sweep()
    with capture_query_plans("default") as statements:
        sweep()
    assert len(statements) == 3
    for statement in statements:
        assert statement.rows_read < 300, (connection.vendor, statement.plan)


def test_turn_takes_a_job_from_the_end_of_a_long_line(monkeypatch):
    monkeypatch.setattr(line_entries, "MAX_WOKEN_JOBS", 3)
    rate = Rate("api", 2, per=3600)
    flood("a", 30, rate=rate), flood("b", rate=rate)
    claim()
    sweep()
    WaitingLine.objects.update(starts=[], wake_at=db.DatabaseNow())
    assert keys(claim()) == "ab"


@pytest.mark.parametrize("queue", ["default", "other"])
@pytest.mark.parametrize(
    "limit", [{"concurrency": "h"}, {"rate": Rate("h", 1, per=86400)}]
)
def test_old_backlog_behind_a_limit_doesnt_let_new_jobs_pass_others(queue, limit):
    backdate(flood("h", 30, **limit), 7200)
    claim(1)
    backdate(flood("-", queue=queue), 3600)
    flood("a", 20)
    assert "-" in keys(run_one_by_one(6, new_sweeper()))


def test_share_with_a_slow_limit_loses_its_precedence_when_it_speeds_up():
    backdate(flood("h", 20, concurrency="h"), 7200)
    [running] = claim()
    flood("a", 20)
    sweeper = new_sweeper()
    assert keys(run_one_by_one(5, sweeper)) == "aaaaa"
    settle_with_retry(running)
    assert keys(run_one_by_one(8, sweeper)).count("a") >= 2


def test_short_lived_sweepers_dont_starve_a_job_without_a_share():
    backdate(flood("a"), 0.6), backdate(flood("-"), 0.3)
    flood("a", 20), flood("b", 20)
    assert [keys(run_one_by_one(1, new_sweeper())) for _ in range(2)] == ["a", "-"]
