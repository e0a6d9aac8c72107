"""When a worker's process sweeps, and which one does."""

from math import inf
from types import SimpleNamespace

import pytest

from django_leasequeue import Rate, db
from django_leasequeue.jobs.leases.claim import ClaimResult
from django_leasequeue.models import Duty, Job
from django_leasequeue.tasks import registry
from django_leasequeue.worker.chores import chore, share_sweeper
from tests.support.helpers import failing_statements
from tests.support.job_rows import (
    capture_statements,
    claim,
    deadlock_error,
    settle_with_retry,
    temporary_task,
)
from tests.support.shares import count_turns, flood, keys
from tests.support.workers import options
from tests.tasks import add

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = SimpleNamespace(time=0.0, now=lambda: clock.time)
    monkeypatch.setattr(share_sweeper, "clock", clock)
    monkeypatch.setattr(chore, "clock", clock)
    monkeypatch.setattr(share_sweeper, "_MIN_WAIT_SECONDS", 0)
    monkeypatch.setattr(share_sweeper, "_LEASE_SECONDS", 3600)
    monkeypatch.setattr(registry, "_tasks_by_name", {add.options.name: add.options})
    return clock


def declared(): ...


def create_sweeper(task_queue="default", is_busy=False):
    with temporary_task(declared, share="key", queue=task_queue):
        return share_sweeper.ShareSweeper(
            options(queues="default"), "worker", lambda: is_busy
        )


def test_worker_sends_nothing_until_its_queues_have_shares():
    sweeper = create_sweeper(task_queue="other", is_busy=True)
    flood("-"), flood("a", 2), flood("b")
    sweeper.record_claim(ClaimResult(claim(1), 0))
    with capture_statements() as statements:
        sweeper.run_if_due()
        create_sweeper(task_queue="other").close()
    assert not statements
    sweeper.record_claim(ClaimResult(claim(1), 0))
    sweeper.run_if_due()
    assert count_turns() == 2


def test_next_process_keeps_the_pause_after_a_sweep(monkeypatch):
    monkeypatch.setattr(share_sweeper, "_PAUSE_SECONDS", 3600)
    flood("a", 2), flood("b")
    create_sweeper().close(is_retiring=True)
    turns = count_turns()
    flood("c", 2)
    create_sweeper().run_if_due()
    assert count_turns() == turns > 0


def test_idle_worker_stops_sweeping(clock):
    sweeper = create_sweeper()
    flood("a", delay=3600)
    for _ in range(2):
        sweeper.run_if_due()
        clock.time += 1
    assert (sweeper.seconds_until_due, Duty.objects.get().holder) == (inf, "")


@pytest.mark.parametrize("end", ["exit", "death"])
def test_one_process_sweeps_until_it_ends(clock, end):
    first, second = create_sweeper(is_busy=True), create_sweeper(is_busy=True)
    first.run_if_due()
    flood("a"), flood("b")
    second.run_if_due()
    assert count_turns() == 0
    if end == "exit":
        first.close()
        assert first.seconds_until_due == inf
    else:
        Duty.objects.update(held_until=db.DatabaseNow(-1))
    clock.time += 1
    second.run_if_due()
    assert count_turns() == 2


def test_failed_sweep_is_repeated(clock):
    sweeper = create_sweeper()
    flood("a"), flood("b")
    with failing_statements(deadlock_error(), match="CASE id WHEN"):
        sweeper.run_if_due()
    assert count_turns() == 0
    clock.time += 1
    sweeper.run_if_due()
    assert count_turns() == 2


def run_short_lived_worker(threads):
    """Claim once, like a timed worker whose first jobs take all its time; return their keys."""
    sweeper = create_sweeper()
    sweeper.run_if_due()
    jobs = claim(threads)
    sweeper.close()
    for job in jobs:
        settle_with_retry(job)
    return keys(jobs)


@pytest.mark.parametrize(
    "limit", [{"concurrency": "h"}, {"rate": Rate("h", 1, per=86400)}]
)
def test_slow_limit_doesnt_make_short_lived_workers_starve_an_older_job(limit):
    flood("h", 10, **limit)
    Job.objects.update(run_at=db.DatabaseNow(-7200))
    flood("-")
    Job.objects.filter(share=None).update(run_at=db.DatabaseNow(-3600))
    flood("a", 30)
    assert any("-" in run_short_lived_worker(threads=4) for _ in range(5))


def test_slow_limit_loses_its_precedence_under_short_lived_workers():
    flood("h", 10, concurrency="h"), flood("a", 30)
    assert run_short_lived_worker(threads=8).count("h") == 1
    assert any(run_short_lived_worker(threads=1) == "a" for _ in range(4))


def test_jobs_with_and_without_a_rate_alternate_under_short_lived_workers():
    """A claim takes jobs of only one of the two kinds, whose turns may be a microsecond apart."""
    flood("a", 16), flood("b", 16, rate=Rate("b", 100, per=1))
    started = "".join(run_short_lived_worker(threads=4) for _ in range(4))
    assert started.count("a") == started.count("b")
