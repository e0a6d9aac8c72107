"""Tests that races on rate limits and multiple limits cause no overrun or deadlock."""

import random
from datetime import timedelta

import pytest
from django.db import connection

from django_leasequeue import Concurrency, Rate, db
from django_leasequeue.limits import waiting_lines
from django_leasequeue.limits.admission import LimitEnforcer
from django_leasequeue.models import Job, WaitingLine
from django_leasequeue.outcomes import Succeeded
from tests.support.callers import caller
from tests.support.helpers import eventually, in_thread, paused, together
from tests.support.job_rows import claim, ids, isolation, locked
from tests.tasks import add

requires_row_locks = pytest.mark.skipif(
    connection.vendor == "sqlite", reason="SQLite has no row locks"
)


def dispatch(**options):
    return add.using(**options).dispatch(1, 2).job.pk


def settle(job):
    done = [(job, Succeeded("3"))]
    eventually(lambda: Job.objects.settle(done)[0].write_status.value == "written")


def test_concurrent_workers_respect_every_limit():
    """All jobs finish within their limits, in whatever order they list them."""
    rng = random.Random(1)
    rates = [Rate("a", 2, per=0.2), Rate("b", 3, per=0.3), Rate("c", 1, per=0.05)]
    for _ in range(24):
        dispatch(
            rate=rng.sample(rates, rng.randint(1, 2)),
            concurrency=rng.sample("xy", rng.randint(0, 2)),
            queue=rng.choice("pq"),
        )

    def work():
        for job in claim(2):
            settle(job)
        return not Job.objects.pending().exists()

    together(4, lambda _: eventually(work))
    runs = list(Job.objects.order_by("last_attempted_at"))

    def of(key):
        return [job for job in runs if key in {limit["key"] for limit in job.limits}]

    for rate in rates:
        times = [job.last_attempted_at for job in of(rate.key)]
        for early, late in zip(times, times[rate.limit :], strict=False):
            assert late - early >= timedelta(seconds=rate.per)
    for key in "xy":
        for early, late in zip(of(key), of(key)[1:], strict=False):
            assert early.finished_at <= late.last_attempted_at


@requires_row_locks
def test_two_claims_cannot_both_use_last_allowed_start():
    """The second claim doesn't wait for the first and takes other jobs instead."""
    rate = Rate("k", 2, per=3600)
    _, last, _ = (dispatch(rate=rate) for _ in range(3))
    claim(1)
    with (
        paused(waiting_lines.LockedWaitingLines, "save") as pause,
        in_thread(lambda: claim(1)) as other,
    ):
        pause.wait()
        plain = dispatch()
        assert ids(claim()) == [plain]
        pause.resume()
        assert ids(other.result()) == [last]
    assert claim() == []


@requires_row_locks
@pytest.mark.parametrize("other_count", [0, 1, 30])
@pytest.mark.parametrize(
    "limit",
    [lambda key: {"rate": Rate(key, 1, per=3600)}, lambda key: {"concurrency": key}],
    ids=["rate", "key"],
)
def test_claim_does_not_wait_for_another_claim_with_same_new_limit(limit, other_count):
    """Other new limits make the claim create rows outside its transaction."""
    first, _ = (dispatch(**limit("new")) for _ in range(2))
    with (
        paused(LimitEnforcer, "select_startable_jobs", after=True) as pause,
        in_thread(lambda: claim(1)) as other,
    ):
        pause.wait()
        # A single other job gets a lane of its own, so that two INSERTs are needed.
        pks = [
            dispatch(**limit(f"other {n}"), priority=int(other_count == 1))
            for n in range(other_count)
        ]
        pks.append(dispatch())
        # A claim ends early if it has started jobs and then finds a rate locked.
        with in_thread(lambda: claim(50) + claim(50)) as second:
            assert sorted(ids(second.result())) == pks
        pause.resume()
        assert ids(other.result()) == [first]
    assert claim() == []


@pytest.fixture
def no_periodic_check(monkeypatch):
    """Disable the periodic check of waiting lines, which would also find a free slot."""
    for name in ("MIN_POLL_INTERVAL", "MAX_POLL_INTERVAL"):
        monkeypatch.setattr(waiting_lines, name, 3600 * waiting_lines.MICROS_PER_SECOND)


@requires_row_locks
def test_slot_freed_while_job_joins_waiting_line(no_periodic_check):
    dispatch(concurrency=["a", "b"])
    [holder] = claim()
    waiting = dispatch(concurrency=["b", "a"])
    # MariaDB also locks the index entry after the range it reads. This job keeps that
    # entry from being the holder's.
    dispatch(concurrency=["c", "d"], queue="zzz", delay=3600)
    with (
        paused(LimitEnforcer, "select_startable_jobs", after=True) as pause,
        in_thread(claim) as other,
    ):
        pause.wait()
        settle(holder)
        pause.resume()
        assert other.result() == []
    assert ids(claim()) == [waiting]


def fill_line(count, limit=1):
    """Dispatch jobs with a key and a rate. Return the started jobs and the others' ids."""
    options = {"concurrency": Concurrency("a", limit), "rate": Rate("k", 99, per=3600)}
    pks = [dispatch(**options) for _ in range(count)]
    return claim(), pks[limit:]


@requires_row_locks
def test_slot_freed_while_claim_starts_another_job_of_the_key(no_periodic_check):
    """The outcome can neither wake the job that is starting, nor lock the line."""
    (first, second), waiting = fill_line(4, limit=2)
    settle(first)
    with (
        paused(LimitEnforcer, "select_startable_jobs", after=True) as pause,
        in_thread(lambda: claim(1)) as other,
    ):
        pause.wait()
        settle(second)
        pause.resume()
        assert ids(other.result()) == waiting[:1]
    assert ids(claim()) == waiting[1:]


def test_two_outcomes_that_choose_the_same_job_wake_two_jobs(no_periodic_check):
    (first, second), waiting = fill_line(5, limit=2)
    with (
        paused(db.LimitStatements, "wake_jobs_in_line") as pause,
        in_thread(lambda: settle(first)) as other,
    ):
        pause.wait()
        settle(second)
        pause.resume()
        other.result()
    assert WaitingLine.objects.filter(wake_at__lte=db.DatabaseNow()).exists()
    assert ids(claim()) == waiting[:2]


def test_job_is_cancelled_just_before_it_is_woken(no_periodic_check):
    # A cancel reports only the job's first key.
    dispatch(concurrency="a")
    [holder] = claim()
    first, second = (dispatch(concurrency=[key, "a"]) for key in "bc")
    assert claim() == []
    with (
        paused(db.LimitStatements, "wake_jobs_in_line") as pause,
        in_thread(lambda: settle(holder)) as other,
    ):
        pause.wait()
        assert Job.objects.get(pk=first).cancel()
        pause.resume()
        other.result()
    assert ids(claim() + claim()) == [second]


@requires_row_locks
def test_outcome_does_not_wait_for_locked_job_at_front_of_line(no_periodic_check):
    [holder], waiting = fill_line(3)
    with (
        locked([Job.objects.get(pk=waiting[0])]),
        in_thread(lambda: settle(holder)) as other,
    ):
        other.result()
    assert ids(claim()) == waiting[:1]


@requires_row_locks
@pytest.mark.parametrize("level", ["read committed", "repeatable read"])
def test_outcome_wakes_job_despite_open_dispatch_and_locked_line(
    no_periodic_check, level
):
    [holder], waiting = fill_line(3)

    def end_holder():
        with isolation(level):
            settle(holder)

    with caller() as slow:
        slow.begin()
        slow.do(dispatch, concurrency="a", rate=Rate("k", 99, per=3600), priority=1)
        slow.do(lambda: list(WaitingLine.objects.select_for_update()))
        with in_thread(end_holder) as other:
            other.result()
    assert ids(claim()) == waiting[:1]


@requires_row_locks
def test_claim_releases_partially_locked_limits():
    rate = Rate("k", 9, per=3600)
    dispatch(rate=rate, concurrency="c")
    settle(*claim())
    dispatch(rate=rate, concurrency="c", priority=1)
    plain = dispatch()
    with caller() as frozen:
        frozen.begin()
        frozen.do(lambda: list(WaitingLine.objects.select_for_update()))
        with (
            paused(LimitEnforcer, "wake_jobs_if_slots_freed") as pause,
            in_thread(claim) as other,
        ):
            # The claim's first transaction has ended before it moves on to other jobs.
            pause.wait()
            assert not Job.objects.running().exists()
            pause.resume()
            assert ids(other.result()) == [plain]


@requires_row_locks
def test_claim_returns_jobs_that_it_started_before_finding_a_limit_locked():
    rate = Rate("k", 9, per=3600)
    dispatch(rate=rate)
    settle(*claim())
    plain, _ = dispatch(priority=1), dispatch(rate=rate)
    with caller() as frozen:
        frozen.begin()
        frozen.do(lambda: list(WaitingLine.objects.select_for_update()))
        assert ids(claim()) == [plain]


def test_failed_claim_does_not_count_against_rate(monkeypatch):
    rate = Rate("k", 1, per=3600)
    first, _ = dispatch(rate=rate), dispatch(rate=rate)
    with monkeypatch.context() as patch:
        patch.setattr(LimitEnforcer, "_save_slot_holders", lambda self: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            claim()
    assert ids(claim()) == [first]
