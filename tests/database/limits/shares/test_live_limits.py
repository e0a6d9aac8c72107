"""Shares stay fair and in order while a key or task is paused or overridden."""

import pytest

from django_leasequeue import Concurrency, Rate, Share
from django_leasequeue.limits.shares import sweep as sweep_module
from django_leasequeue.models import Job, LimitKey
from django_leasequeue.testing import moving_clock
from tests.support.job_rows import capture_statements, claim, ids, settle_with_retry
from tests.support.shares import flood, keys, new_sweeper
from tests.tasks import add, fail

pytestmark = [
    pytest.mark.server,
    pytest.mark.spread,
    pytest.mark.django_db(transaction=True),
]
PAUSED_LIMITS = {
    "slot": {"concurrency": Concurrency("k", 5)},
    "line": {"rate": Rate("k", 1000, per=1)},
    "task": {},
    "task with a key": {"concurrency": "own"},
}


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    monkeypatch.setattr(sweep_module, "MIN_WINDOW", 12)
    monkeypatch.setattr(sweep_module, "FIRST_WINDOW", 12)
    with moving_clock() as clock:
        yield clock


def run(count, sweeper):
    """Sweep before each claim, and return the first `count` jobs that start."""
    jobs = []
    for _ in range(count + 20):
        sweeper.sweep()
        for job in claim(1):
            settle_with_retry(job)
            jobs.append(job)
        if len(jobs) == count:
            break
    return jobs


def flood_and_pause(kind, share="p"):
    task = fail.using(share=Share(share), **PAUSED_LIMITS[kind])
    Job.objects.dispatch_many(task.spec() for _ in range(20))
    LimitKey.objects.pause(fail if kind.startswith("task") else "k")


@pytest.mark.parametrize("share", "pa")
@pytest.mark.parametrize("kind", PAUSED_LIMITS)
def test_other_shares_take_turns(clock, kind, share):
    flood_and_pause(kind, share)
    clock.move(600)
    a, b = flood("a", 15), flood("b", 15)
    started = run(24, new_sweeper())
    assert abs(keys(started).count("a") - 12) <= 1, keys(started)
    for pks in (a, b):
        own = [pk for pk in ids(started) if pk in pks]
        assert own == pks[: len(own)]


@pytest.mark.parametrize("kind", PAUSED_LIMITS)
def test_paused_backlog_lets_no_share_pass_older_jobs(clock, kind):
    flood_and_pause(kind)
    sweeper = new_sweeper()
    assert run(1, sweeper) == []
    clock.move(600)
    flood("-", 4, queue="other")
    clock.move(600)
    flood("a", 15), flood("b", 15)
    assert keys(run(4, sweeper)) == "----"


@pytest.mark.parametrize("kind", PAUSED_LIMITS)
def test_sweeper_writes_nothing_while_jobs_are_paused(clock, kind):
    flood_and_pause(kind, "p"), flood_and_pause(kind, "q")
    sweeper = new_sweeper()
    assert run(1, sweeper) == []
    clock.move(600)
    with capture_statements() as sent:
        sweeper.sweep()
    assert not [sql for sql in sent if sql.lstrip().startswith("UPDATE")]
    assert not sweeper.is_short_of_turns and not sweeper.has_slow_limits


@pytest.mark.parametrize("kind", PAUSED_LIMITS)
def test_resumed_share_only_takes_its_turns(clock, kind):
    flood_and_pause(kind)
    clock.move(600)
    flood("a", 15), flood("b", 15)
    sweeper = new_sweeper()
    run(6, sweeper)
    LimitKey.objects.resume(fail), LimitKey.objects.resume("k")
    started = "".join(
        "p" if job.task.endswith("fail") else keys([job]) for job in run(15, sweeper)
    )
    assert 3 <= started.count("p") <= 7, started


@pytest.mark.parametrize("others", [[], [Concurrency("api", 10)]], ids=["one", "two"])
def test_key_that_is_lowered_to_one_keeps_its_order(clock, others):
    concurrency = [*others, Concurrency("k", 5)]
    LimitKey.objects.override("k", 1, per=0)
    flood("a", 3)
    clock.move(1)
    flood("-", concurrency=concurrency)
    clock.move(1)
    flood("b", concurrency=concurrency)
    assert keys(run(5, new_sweeper())) == "aaa-b"


def test_shares_take_turns_in_a_throttled_task():
    LimitKey.objects.override(add, 1)
    flood("a", 15), flood("b", 15)
    assert abs(keys(run(16, new_sweeper())).count("a") - 8) <= 1


def test_sweep_reads_limit_keys_only_if_there_are_any():
    flood("a", 3, concurrency="k"), flood("b", 3)
    with capture_statements() as sent:
        new_sweeper().sweep()
    [ranges] = [sql for sql in sent if "leasequeue_limitkey" in sql]
    assert "heads" in ranges
