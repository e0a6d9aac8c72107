"""Tests for telling a wait for an abandoned lock from the waits of a long job."""

import itertools
import multiprocessing
import queue
import sys
import threading
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from django_leasequeue.worker.execution import deadlocks
from django_leasequeue.worker.run.runs import Run
from tests.support.helpers import eventually


@pytest.fixture(autouse=True)
def logged_jobs(monkeypatch):
    """Let an hour pass between two checks, and return the jobs that get logged."""
    jobs, clock = [], SimpleNamespace(now=itertools.count(step=3600).__next__)
    monkeypatch.setattr(deadlocks, "clock", clock)
    monkeypatch.setattr(
        deadlocks,
        "log_job_message",
        lambda _, job, *args: jobs.append(job),
    )
    return jobs


def is_deadlocked(runs):
    detector = deadlocks.DeadlockDetector()
    assert not detector.is_deadlocked(runs)
    return detector.is_deadlocked(runs)


@pytest.fixture
def start():
    """Yield a function that blocks a thread in a line of code, and returns its run."""

    def start(code, x, module="library"):
        is_lock = hasattr(x, "acquire")
        if is_lock:
            x.acquire()
        thread = threading.Thread(
            target=exec, args=(code, {"__name__": module, "x": x})
        )
        thread.start()
        cleanup.callback(thread.join)
        cleanup.callback(x.release if is_lock else lambda: x.put(1))
        places = [None]

        def has_stopped():
            frame = sys._current_frames()[thread.ident]
            places.append((frame, frame.f_lasti))
            return places[-1] == places[-2]

        eventually(has_stopped)
        return Run(
            task=None,
            job=SimpleNamespace(thread_id=thread.ident, event_loop=None),
            context=SimpleNamespace(limit=SimpleNamespace(was_interrupted=False)),
        )

    with ExitStack() as cleanup:
        yield start


@pytest.mark.parametrize("code", ["with x: pass", "x.acquire()"])
@pytest.mark.parametrize("kind", [threading.Lock, threading.RLock])
def test_wait_for_a_lock_is_recognized(start, code, kind):
    run = start(code, kind())
    eventually(lambda: is_deadlocked([run]))
    run.context.limit.was_interrupted = True
    assert not is_deadlocked([run])


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        ("x.get()", queue.Queue),
        ("x.get()", queue.SimpleQueue),
        ("x.acquire(timeout=600)", threading.Lock),
        ("x.acquire()", threading.Semaphore),
        ("with x: pass", multiprocessing.Lock),
    ],
)
def test_job_in_another_wait_keeps_the_process_alive(start, logged_jobs, code, kind):
    runs = [start("with x: pass", threading.Lock()), start(code, kind(), "export")]
    assert not is_deadlocked(runs)
    eventually(lambda: not is_deadlocked(runs) and runs[0].job in logged_jobs)


def test_thread_in_the_same_module_may_hold_the_lock(start):
    run = start("with x: pass", threading.Lock())
    start("x.get()", queue.Queue())
    eventually(lambda: not is_deadlocked([run]))
