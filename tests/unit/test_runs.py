"""worker.child.runs: the threads that run jobs."""

import threading

import pytest

from django_leasequeue.worker.child.runs import ThreadPool, TooManyThreads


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
