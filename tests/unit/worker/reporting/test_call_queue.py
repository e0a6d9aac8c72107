"""Tests for CallQueue: ordered calls in another thread, with bounded memory and waits."""

import threading
from contextvars import ContextVar

import pytest

from django_leasequeue.worker.reporting import call_queue
from django_leasequeue.worker.reporting.call_queue import CallQueue
from tests.support.helpers import DEADLINE, eventually

FOREVER_SECONDS = 100 * DEADLINE


@pytest.fixture
def queue():
    call_queue_instance = CallQueue("test-calls", lambda: None)
    yield call_queue_instance
    call_queue_instance.close()


@pytest.fixture
def unblock(queue):
    """Block the queue's thread until the returned function is called."""
    blocked, released = threading.Event(), threading.Event()
    queue.put(lambda: (blocked.set(), released.wait()))
    assert blocked.wait(DEADLINE)
    yield released.set
    released.set()


def test_calls_keep_their_order_and_context(queue, unblock):
    variable, seen = ContextVar("number"), []
    for number in range(100):
        variable.set(number)
        queue.put(lambda: seen.append(variable.get()))
    assert seen == []
    unblock()
    assert queue.wait(DEADLINE, DEADLINE)
    assert seen == list(range(100))


def test_full_queue_drops_unimportant_calls_first(queue, unblock, monkeypatch):
    monkeypatch.setattr(call_queue, "MAX_QUEUED_CALLS", 3)
    seen = []
    for number in range(10):
        queue.put(seen.append, f"info {number}")
    for number in range(10):
        queue.put(seen.append, f"error {number}", important=True)
    assert (len(queue), queue.dropped_count) == (6, 15)
    unblock()
    assert queue.wait(DEADLINE, DEADLINE)
    assert seen == ["info 0", "info 1", "error 0", "error 1", "error 2"]


@pytest.mark.parametrize("limits", [(0.01, FOREVER_SECONDS), (FOREVER_SECONDS, 0.05)])
def test_wait_gives_up_at_either_limit(queue, unblock, limits):
    assert not queue.wait(*limits)


def test_waiting_for_a_hung_call_uses_no_memory(queue, unblock):
    eventually(lambda: queue.current_call_seconds > 0.01)
    for _ in range(5):
        assert not queue.wait(FOREVER_SECONDS, 0.01)
    assert len(queue) == 1


def test_call_does_not_wait_for_itself(queue):
    answers = []
    queue.put(lambda: answers.append(queue.wait(FOREVER_SECONDS, FOREVER_SECONDS)))
    assert queue.wait(DEADLINE, DEADLINE)
    assert answers == [True]
