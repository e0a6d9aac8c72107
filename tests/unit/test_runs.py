"""worker.child.runs: the threads that run jobs."""

import threading
from types import SimpleNamespace

import pytest

from django_leasequeue.worker.child import runs
from django_leasequeue.worker.child.runs import Rest, ThreadPool, TooManyThreads


def test_too_many_threads_are_told_and_those_that_were_started_end(monkeypatch):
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


class Simulated:
    """A pool with a backlog, and its clocks. Jobs take `per_job` seconds and use `cores`."""

    def __init__(self, monkeypatch, per_job, cores):
        self.per_job, self.cores = per_job, cores
        self.free, self.done, self.at, self.used = -100_000, 0, 0.0, 0.0
        clocks = SimpleNamespace(
            now=lambda: self.at, process_time=lambda: self.used, sleep=self.work
        )
        monkeypatch.setattr(runs, "clock", clocks)
        monkeypatch.setattr(runs, "time", clocks)
        self.rest = Rest(self)

    def work(self, seconds):
        self.at += seconds
        self.used += seconds * self.cores
        self.done += int(seconds / self.per_job)
        self.free += int(seconds / self.per_job)

    def looks_of_a_rest(self):
        start = self.at
        self.rest.take()
        return round((self.at - start) / runs._LOOK_EVERY)


@pytest.mark.parametrize(
    ("per_job", "cores", "looks"),
    [
        pytest.param(0.0005, 1, runs._MOST_LOOKS, id="quick"),
        pytest.param(0.00005, 0.5, runs._MOST_LOOKS, id="empty, on a busy machine"),
        pytest.param(0.0005, 0.5, 1, id="waiting for a server"),
        pytest.param(1, 1, 1, id="slow"),
        pytest.param(0.0005, 2, 0, id="computing in parallel"),
    ],
)
def test_threads_rest_only_while_one_is_enough(monkeypatch, per_job, cores, looks):
    pool = Simulated(monkeypatch, per_job, cores)
    pool.work(1)
    assert pool.looks_of_a_rest() == looks


def test_a_rest_ends_with_the_backlog(monkeypatch):
    pool = Simulated(monkeypatch, 0.0005, 1)
    pool.free = -30
    assert pool.looks_of_a_rest() == 2


def test_rests_that_do_not_pay_become_rare(monkeypatch):
    pool, looks = Simulated(monkeypatch, 0.0005, 0.5), 0
    for _ in range(1000):
        pool.work(runs._LOOK_EVERY)
        looks += pool.looks_of_a_rest()
    assert 5 < looks < 10


def test_rests_become_rare_if_another_job_keeps_the_processor_busy(monkeypatch):
    """The quick jobs wait for a server, so four threads do four times as many."""
    pool, looks = Simulated(monkeypatch, 0.001, 1), 0
    for _ in range(1000):
        pool.free, pool.per_job = -1000, 0.00025
        pool.work(runs._LOOK_EVERY)
        pool.per_job = 0.001
        looks += pool.looks_of_a_rest()
    assert looks < 10 * runs._MOST_LOOKS


def test_rests_that_pay_follow_each_other(monkeypatch):
    pool = Simulated(monkeypatch, 0.0005, 1)
    for _ in range(3):
        pool.work(2 * runs._SHORTEST_PAUSE)
        assert pool.looks_of_a_rest() == runs._MOST_LOOKS


def test_resting_threads_come_back_for_jobs_that_need_them_all(monkeypatch):
    rests, met, watch = threading.Event(), threading.Barrier(5), Rest._watch
    monkeypatch.setattr(Rest, "_watch", lambda rest: rests.set() or watch(rest))

    def quick():
        if threading.current_thread() is pool.threads[0]:
            rests.wait(60)

    pool = ThreadPool(4, lambda job: job(), int)
    try:
        pool.start([quick] * 100 + [met.wait] * 4 + [quick] * 100)
        met.wait(60)
        assert rests.is_set()
    finally:
        pool.close(60)
