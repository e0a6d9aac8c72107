"""Tests for telling a wait for an abandoned lock from the waits of a long job."""

import multiprocessing
import queue
import threading
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from django_leasequeue.worker.child.deadlocks import _find_blocked_frames
from django_leasequeue.worker.run.stacks import get_current_frames
from tests.support.helpers import eventually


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
            frame = get_current_frames()[thread.ident]
            places.append((frame, frame.f_lasti))
            return places[-1] == places[-2]

        eventually(has_stopped)
        return SimpleNamespace(
            job=SimpleNamespace(thread_id=thread.ident, event_loop=None),
            context=SimpleNamespace(limit=SimpleNamespace(was_interrupted=False)),
        )

    with ExitStack() as cleanup:
        yield start


@pytest.mark.parametrize("code", ["with x: pass", "x.acquire()"])
@pytest.mark.parametrize(
    "kind", [threading.Lock, threading.RLock, threading.Semaphore, threading.Condition]
)
def test_wait_for_a_lock_is_recognized(start, code, kind):
    run = start(code, kind())
    eventually(lambda: _find_blocked_frames([run]))
    run.context.limit.was_interrupted = True
    assert not _find_blocked_frames([run])


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        ("x.get()", queue.Queue),
        ("x.get()", queue.SimpleQueue),
        ("x.acquire(timeout=600)", threading.Lock),
        ("with x: pass", multiprocessing.Lock),
    ],
)
def test_job_in_another_wait_keeps_the_process_alive(start, code, kind):
    runs = [start("with x: pass", threading.Lock()), start(code, kind(), "export")]
    assert not _find_blocked_frames(runs)


def test_thread_in_the_same_module_may_hold_the_lock(start):
    run = start("with x: pass", threading.Lock())
    start("x.get()", queue.Queue())
    eventually(lambda: not _find_blocked_frames([run]))
