"""Tests for how an idle worker sleeps between polls and is woken up."""

import signal
import threading
from collections import Counter

import pytest

from django_leasequeue.worker.sleeping import PollBackoff, Wakeup
from tests.support.helpers import DEADLINE, in_thread


def test_sleep_returns_false_after_the_timeout():
    assert Wakeup().sleep(0.001) is False
    assert Wakeup().sleep(-5) is False


def test_wake_from_another_thread_ends_the_sleep():
    wakeup = Wakeup()
    with in_thread(wakeup.wake):
        assert wakeup.sleep(DEADLINE) is True


def test_earlier_wakes_end_only_the_next_sleep():
    wakeup = Wakeup()
    for _ in range(3):
        wakeup.wake()
    assert wakeup.sleep(DEADLINE) is True
    assert wakeup.sleep(0) is False


def test_wake_works_from_a_signal_handler():
    wakeup = Wakeup()
    previous_handler = signal.signal(signal.SIGUSR1, lambda *_: wakeup.wake())
    try:
        main = threading.main_thread().ident
        with in_thread(lambda: signal.pthread_kill(main, signal.SIGUSR1)):
            assert wakeup.sleep(DEADLINE) is True
    finally:
        signal.signal(signal.SIGUSR1, previous_handler)


def test_an_idle_worker_sleeps_for_about_the_poll_interval():
    pauses = [PollBackoff().next_delay(None, 0.2) for _ in range(100)]
    assert all(0.16 <= pause <= 0.2 for pause in pauses)
    assert len(set(pauses)) > 1


@pytest.mark.parametrize(("due_in", "least"), [(0.05, 0.05), (5, 0.16)])
def test_pause_ends_when_the_next_job_is_due(due_in, least):
    assert least <= PollBackoff().next_delay(due_in, 0.2) <= min(due_in, 0.2)


def test_polling_backs_off_while_other_workers_take_the_due_jobs():
    pace = PollBackoff()
    pauses = [pace.next_delay(0, 0.2) for _ in range(20)]
    assert pauses[0] <= 0.01
    assert 0.1 <= pauses[-1] <= 0.2
    pace.reset()
    assert pace.next_delay(-3, 0.2) <= 0.01


@pytest.mark.parametrize("interval", [0.2, 1.0])
def test_idle_workers_poll_rarely_and_at_different_times(interval):
    polls = sorted(poll for _ in range(50) for poll in idle_poll_times(interval, 300))
    assert len(polls) <= 50 * 300 / (0.8 * interval)
    # All workers started together. Without jitter, their polls would all fall within
    # one tenth of each interval.
    tenths = Counter(int(poll / (interval / 10)) for poll in polls if poll >= 240)
    mean = tenths.total() / (60 / (interval / 10))
    assert max(tenths.values()) <= 5 * mean


def test_long_idle_worker_starts_a_job_immediately():
    wakeup = Wakeup()
    pace = PollBackoff()
    for _ in range(1000):
        pace.next_delay(None, 1.0)
    with in_thread(wakeup.wake):
        assert wakeup.sleep(pace.next_delay(None, DEADLINE)) is True
    pace.reset()
    assert pace.next_delay(0, 1.0) <= 0.01


def idle_poll_times(interval, seconds):
    """Yield the times at which a worker polls while it finds no jobs for `seconds`."""
    pace, now = PollBackoff(), 0.0
    while now < seconds:
        yield now
        now += pace.next_delay(None, interval)
