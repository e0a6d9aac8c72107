"""Tests for requesting a graceful or immediate stop of a worker."""

import os
import signal
import threading

import pytest

from django_leasequeue.worker.stopping import (
    STOPPING,
    Level,
    Stop,
    handled,
    stopper,
    what_follows,
)
from tests.support.helpers import in_thread


@pytest.fixture
def stop():
    stop = Stop(lambda: woken.append(stop.level))
    stop.woken = woken = []
    return stop


def test_stop_level_only_increases_and_each_increase_wakes(stop):
    assert not stop.asked
    stop.request(Level.GRACEFUL, "first")
    since = stop.since
    stop.request(Level.GRACEFUL, "again")
    stop.request(Level.AT_ONCE, "second")
    stop.request(Level.GRACEFUL, "late")
    assert stop.asked
    assert (stop.level, stop.why, stop.since) == (Level.AT_ONCE, "second", since)
    assert stop.woken == [Level.GRACEFUL, Level.AT_ONCE]


@pytest.mark.parametrize("number", STOPPING)
def test_first_signal_stops_gracefully_and_second_immediately(stop, number):
    previous_handler = signal.getsignal(number)
    with handled(stopper(stop)):
        os.kill(os.getpid(), number)
        assert (stop.level, stop.why) == (Level.GRACEFUL, number.name)
        os.kill(os.getpid(), number)
        assert stop.level is Level.AT_ONCE
    assert signal.getsignal(number) is previous_handler


def test_signal_handlers_are_unchanged_outside_the_main_thread(stop):
    handlers = [signal.getsignal(number) for number in STOPPING]
    inside = threading.Event()

    def host():
        with handled(stopper(stop)):
            inside.set()
            return [signal.getsignal(number) for number in STOPPING]

    with in_thread(host) as thread:
        assert thread.result() == handlers
    assert inside.is_set()


def test_stop_message_explains_what_happens_next(stop):
    stop.request(Level.GRACEFUL, "SIGINT")
    assert what_follows(stop, 0, 25) == ""
    message = what_follows(stop, 1, 25)
    assert message.startswith("1 running job has 25 s to finish. A second Ctrl-C stops")
    stop.why = "SIGTERM"
    message = what_follows(stop, 3, 0.5)
    assert message.startswith(
        "3 running jobs have 0.5 s to finish. A second signal stops"
    )
    stop.request(Level.AT_ONCE, "SIGTERM")
    assert what_follows(stop, 3, 25) == ""
