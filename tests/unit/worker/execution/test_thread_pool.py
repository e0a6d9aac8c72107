"""Tests for the pool of threads that run jobs."""

import threading
from types import SimpleNamespace

import pytest

from django_leasequeue.worker.execution import thread_pool
from django_leasequeue.worker.execution.thread_pool import (
    ThreadParker,
    ThreadPool,
    TooManyThreads,
)


def test_thread_start_failure_raises_and_stops_the_started_threads(monkeypatch):
    started, start = [], threading.Thread.start

    def start_three(thread):
        if len(started) == 3:
            raise RuntimeError("can't start new thread")
        started.append(thread)
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_three)
    with pytest.raises(TooManyThreads, match="Only 3 of 5 job threads"):
        ThreadPool(5, print, print)
    for thread in started:
        thread.join(60)
        assert not thread.is_alive()


class SimulatedPool:
    """A simulated thread pool with a backlog of jobs and fake clocks.

    Each job takes `per_job` seconds and keeps `cores` CPU cores busy.
    """

    def __init__(self, monkeypatch, per_job, cores):
        self.per_job, self.cores = per_job, cores
        self.free_capacity, self.finished_job_count, self.at, self.used = (
            -100_000,
            0,
            0.0,
            0.0,
        )
        clocks = SimpleNamespace(
            now=lambda: self.at, process_time=lambda: self.used, sleep=self.work
        )
        monkeypatch.setattr(thread_pool, "clock", clocks)
        monkeypatch.setattr(thread_pool, "time", clocks)
        self.rest = ThreadParker(self)

    def work(self, seconds):
        self.at += seconds
        self.used += seconds * self.cores
        self.finished_job_count += int(seconds / self.per_job)
        self.free_capacity += int(seconds / self.per_job)

    def count_checks_while_parked(self):
        start = self.at
        self.rest.park_if_due()
        return round((self.at - start) / thread_pool._PARK_CHECK_SECONDS)


@pytest.mark.parametrize(
    ("per_job", "cores", "checks"),
    [
        pytest.param(0.0005, 1, thread_pool._MAX_PARK_CHECKS, id="quick"),
        pytest.param(
            0.00005, 0.5, thread_pool._MAX_PARK_CHECKS, id="empty, on a busy machine"
        ),
        pytest.param(0.0005, 0.5, 1, id="waiting for a server"),
        pytest.param(1, 1, 1, id="slow"),
        pytest.param(0.0005, 2, 0, id="computing in parallel"),
    ],
)
def test_threads_are_parked_only_while_one_thread_is_enough(
    monkeypatch, per_job, cores, checks
):
    pool = SimulatedPool(monkeypatch, per_job, cores)
    pool.work(1)
    assert pool.count_checks_while_parked() == checks


def test_parking_ends_when_the_backlog_is_empty(monkeypatch):
    pool = SimulatedPool(monkeypatch, 0.0005, 1)
    pool.free_capacity = -30
    assert pool.count_checks_while_parked() == 2


def test_parking_becomes_rare_if_it_does_not_help(monkeypatch):
    pool, checks = SimulatedPool(monkeypatch, 0.0005, 0.5), 0
    for _ in range(1000):
        pool.work(thread_pool._PARK_CHECK_SECONDS)
        checks += pool.count_checks_while_parked()
    assert 5 < checks < 10


def test_parking_becomes_rare_if_another_job_keeps_the_cpu_busy(monkeypatch):
    """The fast jobs wait for a server, so four threads have four times the throughput."""
    pool, checks = SimulatedPool(monkeypatch, 0.001, 1), 0
    for _ in range(1000):
        pool.free_capacity, pool.per_job = -1000, 0.00025
        pool.work(thread_pool._PARK_CHECK_SECONDS)
        pool.per_job = 0.001
        checks += pool.count_checks_while_parked()
    assert checks < 10 * thread_pool._MAX_PARK_CHECKS


def test_parking_is_repeated_while_it_helps(monkeypatch):
    pool = SimulatedPool(monkeypatch, 0.0005, 1)
    for _ in range(3):
        pool.work(2 * thread_pool._MIN_PARK_INTERVAL_SECONDS)
        assert pool.count_checks_while_parked() == thread_pool._MAX_PARK_CHECKS


def test_parked_threads_resume_for_jobs_that_need_them_all(monkeypatch):
    rests, barrier, watch = (
        threading.Event(),
        threading.Barrier(5),
        ThreadParker._sleep_while_one_thread_suffices,
    )
    monkeypatch.setattr(
        ThreadParker,
        "_sleep_while_one_thread_suffices",
        lambda rest: rests.set() or watch(rest),
    )

    def quick():
        if threading.current_thread() is pool.threads[0]:
            rests.wait(60)

    pool = ThreadPool(4, lambda job: job(), int)
    try:
        pool.start([quick] * 100 + [barrier.wait] * 4 + [quick] * 100)
        barrier.wait(60)
        assert rests.is_set()
    finally:
        pool.close(60)
