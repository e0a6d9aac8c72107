"""Tests for the pool of threads that run jobs."""

import threading

import pytest

from django_leasequeue.worker.execution.thread_pool import (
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
