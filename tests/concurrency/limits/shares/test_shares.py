"""Sweeps that race with claims, other writers and each other, or that crash."""

from itertools import count
from types import SimpleNamespace

import pytest
from django.db import connection

from django_leasequeue import db
from django_leasequeue.jobs import expiry
from django_leasequeue.jobs.actions import selection
from django_leasequeue.limits.shares import moves
from django_leasequeue.limits.shares.moves import MoveWriter
from django_leasequeue.models import Job
from tests.support.helpers import in_thread, paused, run_together
from tests.support.job_rows import claim, ids, locked, row, settle_with_retry, table
from tests.support.shares import count_turns, due_times, flood, keys, new_sweeper, sweep

pytestmark = pytest.mark.django_db(transaction=True)
needs_row_locks = pytest.mark.skipif(
    connection.vendor == "sqlite", reason="SQLite has only one writer at a time"
)


def test_sweep_leaves_jobs_alone_that_changed_after_it_read_them():
    claimed, *others, untouched = flood("a", 7)
    flood("b")
    delayed, backdated, moved, unshared, cancelled = (
        Job.objects.filter(pk=pk) for pk in others
    )
    with paused(MoveWriter, "write") as pause, in_thread(sweep):
        pause.wait()
        assert ids(claim(1)) == [claimed]
        delayed.change(delay=3600)
        backdated.update(run_at=db.DatabaseNow(-60))
        moved.change(queue="other")
        unshared.update(share=None)
        cancelled.cancel()
        before = table()
        pause.resume()
    assert [pk for pk in (claimed, *others, untouched) if row(pk) != before[pk]] == [
        untouched
    ]


def test_outdated_sweep_doesnt_overwrite_a_newer_one():
    flood("a", 3), flood("b", 3)
    with paused(MoveWriter, "write") as pause, in_thread(sweep):
        pause.wait()
        flood("c", 5)
        sweep()
        pause.resume()
    assert keys(claim()) == "abcabcabccc"


def test_next_sweep_completes_one_that_stopped_at_any_step(monkeypatch):
    monkeypatch.setattr(moves, "BATCH_SIZE", 3)
    for step_count in count(1):
        flood("a", 4), flood("b", 4)
        before, steps = due_times(), new_sweeper().sweep_in_steps()
        has_ended = None in [next(steps, None) for _ in range(step_count)]
        sweep()
        assert (keys(claim()), due_times()) == ("abababab", before)
        if has_ended:
            break


def test_several_sweepers_and_claimers_lose_nothing():
    expected = flood("a", 20) + flood("b", 20, weight=2) + flood("c", 20)
    before = due_times()

    def work():
        sweeper, claimed = new_sweeper(), []
        while Job.objects.pending().exists():
            sweeper.sweep()
            claimed += ids(claim(4))
        return claimed

    assert sorted(pk for part in run_together([work] * 3) for pk in part) == expected
    assert due_times() == before


@needs_row_locks
def test_claims_dont_wait_for_a_frozen_sweep(monkeypatch):
    monkeypatch.setattr(moves, "BATCH_SIZE", 2)
    flood("a", 2), flood("b", 2)
    with paused(MoveWriter, "_update_times", after=True) as pause, in_thread(sweep):
        pause.wait()
        assert keys(claim()) == "ab"
        pause.resume()
    assert keys(claim()) == "ab"


@needs_row_locks
def test_slot_that_is_freed_during_a_sweep_is_used():
    _, waiting = flood("a", 2, concurrency="a")
    [running] = claim()
    flood("b")
    with paused(MoveWriter, "_update_times") as pause, in_thread(sweep):
        pause.wait()
        settle_with_retry(running)
        pause.resume()
    assert waiting in ids(claim())


@needs_row_locks
def test_serial_job_doesnt_pass_one_that_a_sweep_has_locked(monkeypatch):
    monkeypatch.setattr(moves, "BATCH_SIZE", 1)
    _, second, _ = flood("a", 3, concurrency="a")
    [running] = claim()
    flood("b")
    with paused(MoveWriter, "_update_times") as pause, in_thread(sweep):
        pause.wait()
        settle_with_retry(running)
        assert keys(claim()) == "b"
        pause.resume()
    assert ids(claim()) == [second]


@needs_row_locks
def test_locked_serial_job_is_passed_only_if_it_stays_locked():
    first, _ = flood("a", 2, concurrency="a")
    flood("b")
    sweeper = new_sweeper()
    with locked([Job.objects.get(pk=first)]):
        sweeper.sweep()
        assert count_turns() == 1
        sweeper.sweep()
        assert count_turns() == 2


@needs_row_locks
def test_locked_job_without_a_share_doesnt_stop_the_turns():
    [plain] = flood("-")
    flood("a", 3), flood("b", 3)
    sweeper = new_sweeper()
    with locked([Job.objects.get(pk=plain)]):
        sweeper.sweep()
        sweeper.sweep()
        assert keys(claim()) == "ababab"


@needs_row_locks
@pytest.mark.parametrize(
    ("action", "options"), [("cancel", {}), ("remove", {}), ("change", {"delay": 3600})]
)
def test_action_waits_for_a_sweep(monkeypatch, action, options):
    flood("a", 3), flood("b")
    monkeypatch.setattr(selection, "MAX_LOCK_WAIT_SECONDS", 60)
    with paused(MoveWriter, "_update_times", after=True) as pause, in_thread(sweep):
        pause.wait()
        monkeypatch.setattr(
            selection, "time", SimpleNamespace(sleep=lambda _: pause.resume())
        )
        result = getattr(Job.objects.filter(share="a"), action)(**options)
        pause.resume()
    assert (result.busy, keys(claim())) == (set(), "b")


def run_expiry_checks():
    rows = Job.objects.using("default")
    expiry.get_expiry_checks(rows).update(check_at=db.DatabaseNow(-1))
    expiry.sweep_expired_jobs(rows)


@pytest.mark.parametrize(
    "step", ["write", pytest.param("_update_times", marks=needs_row_locks)]
)
def test_jobs_that_expire_during_a_sweep_are_cancelled_and_cost_no_turns(step):
    flood("a", 6)
    expired = Job.objects.filter(pk__in=flood("b", 4, expires=3600))
    flood("b", 2)
    expired.update(expires_at=db.DatabaseNow(-1))
    before = due_times()
    with paused(MoveWriter, step) as pause, in_thread(sweep):
        pause.wait()
        run_expiry_checks()
        pause.resume()
    run_expiry_checks()
    assert {job.status for job in expired} == {"cancelled"}
    sweep()
    assert (keys(claim()), due_times()) == ("ababaaaa", before)
