"""Rates and several limits under races: no start too many, no deadlock, no job forgotten."""

import random
from datetime import timedelta

import pytest
from django.db import connection

from django_leasequeue import Rate
from django_leasequeue.concurrency import lines
from django_leasequeue.concurrency.admission import Admission
from django_leasequeue.models import Job, WaitingLine
from django_leasequeue.outcomes import Succeeded
from tests.support.callers import caller
from tests.support.helpers import eventually, in_thread, paused, together
from tests.support.job_rows import claim, ids
from tests.tasks import add

with_row_locks = pytest.mark.skipif(
    connection.vendor == "sqlite", reason="a writer to SQLite is alone"
)


def dispatch(**options):
    return add.using(**options).dispatch(1, 2).job.pk


def settle(job):
    done = [(job, Succeeded("3"))]
    eventually(lambda: Job.objects.settle(done)[0].verdict.value == "written")


def test_workers_at_once_keep_every_limit():
    """Jobs name their limits in any order, and all of them end."""
    dice = random.Random(1)
    rates = [Rate("a", 2, per=0.2), Rate("b", 3, per=0.3), Rate("c", 1, per=0.05)]
    for _ in range(24):
        dispatch(
            rate=dice.sample(rates, dice.randint(1, 2)),
            concurrency=dice.sample("xy", dice.randint(0, 2)),
            queue=dice.choice("pq"),
        )

    def work():
        for job in claim(2):
            settle(job)
        return not Job.objects.pending().exists()

    together(4, lambda _: eventually(work))
    runs = list(Job.objects.order_by("last_attempted_at"))

    def of(key):
        return [job for job in runs if key in {one["key"] for one in job.limits}]

    for rate in rates:
        times = [job.last_attempted_at for job in of(rate.key)]
        for early, late in zip(times, times[rate.limit :], strict=False):
            assert late - early >= timedelta(seconds=rate.per)
    for key in "xy":
        for early, late in zip(of(key), of(key)[1:], strict=False):
            assert early.finished_at <= late.last_attempted_at


@with_row_locks
def test_two_claims_do_not_both_take_the_last_start():
    """The second does not wait for the first, and takes other jobs."""
    rate = Rate("k", 2, per=3600)
    _, last, _ = (dispatch(rate=rate) for _ in range(3))
    claim(1)
    with paused(lines.Lines, "store") as pause, in_thread(lambda: claim(1)) as other:
        pause.wait()
        plain = dispatch()
        assert ids(claim()) == [plain]
        pause.resume()
        assert ids(other.result()) == [last]
    assert claim() == []


@with_row_locks
def test_a_slot_that_is_freed_while_a_job_joins_the_line(monkeypatch):
    # Else the line's own check would find it.
    monkeypatch.setattr(lines, "MIN_POLL_INTERVAL", 3600 * lines.SECOND)
    dispatch(concurrency=["a", "b"])
    [holder] = claim()
    waiting = dispatch(concurrency=["b", "a"])
    # MariaDB locks the index entry after a lane as well, which must not be the holder's.
    dispatch(concurrency=["c", "d"], queue="zzz", delay=3600)
    with paused(Admission, "admit", after=True) as pause, in_thread(claim) as other:
        pause.wait()
        settle(holder)
        pause.resume()
        assert other.result() == []
    assert ids(claim()) == [waiting]


@with_row_locks
def test_a_claim_that_gets_a_part_of_a_job_s_limits_lets_go_of_it():
    rate = Rate("k", 9, per=3600)
    dispatch(rate=rate, concurrency="c")
    settle(*claim())
    dispatch(rate=rate, concurrency="c", priority=1)
    plain = dispatch()
    with caller() as frozen:
        frozen.begin()
        frozen.do(lambda: list(WaitingLine.objects.select_for_update()))
        with paused(Admission, "wake_if_freed") as pause, in_thread(claim) as other:
            # Its first transaction has ended before it went on to other jobs.
            pause.wait()
            assert not Job.objects.running().exists()
            pause.resume()
            assert ids(other.result()) == [plain]


def test_a_claim_that_fails_before_its_commit_has_used_no_start(monkeypatch):
    rate = Rate("k", 1, per=3600)
    first, _ = dispatch(rate=rate), dispatch(rate=rate)
    with monkeypatch.context() as patch:
        patch.setattr(Admission, "_store_holders", lambda self: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            claim()
    assert ids(claim()) == [first]
