"""Tests for requesting a graceful or immediate stop of a worker."""

import os
import signal
import threading

import pytest

from django_leasequeue.worker.stopping import (
    STOP_SIGNALS,
    StopLevel,
    StopState,
    create_stop_signal_handler,
    describe_graceful_stop,
    handle_stop_signals,
)
from tests.support.helpers import in_thread


@pytest.fixture
def stop():
    stop = StopState(lambda: woken.append(stop.level))
    stop.woken = woken = []
    return stop


def test_stop_level_only_increases_and_each_increase_wakes(stop):
    assert not stop.is_requested
    stop.request(StopLevel.GRACEFUL, "first")
    since = stop.requested_at
    stop.request(StopLevel.GRACEFUL, "again")
    stop.request(StopLevel.IMMEDIATE, "second")
    stop.request(StopLevel.GRACEFUL, "late")
    assert stop.is_requested
    assert (stop.level, stop.reason, stop.requested_at) == (
        StopLevel.IMMEDIATE,
        "second",
        since,
    )
    assert stop.woken == [StopLevel.GRACEFUL, StopLevel.IMMEDIATE]


@pytest.mark.parametrize("number", STOP_SIGNALS)
def test_first_signal_stops_gracefully_and_second_immediately(stop, number):
    previous_handler = signal.getsignal(number)
    with handle_stop_signals(create_stop_signal_handler(stop)):
        os.kill(os.getpid(), number)
        assert (stop.level, stop.reason) == (StopLevel.GRACEFUL, number.name)
        os.kill(os.getpid(), number)
        assert stop.level is StopLevel.IMMEDIATE
    assert signal.getsignal(number) is previous_handler


@pytest.mark.parametrize("second", STOP_SIGNALS)
@pytest.mark.parametrize("first", [signal.SIGTERM, signal.SIGINT])
def test_heroku_ignores_only_a_repeated_sigterm(stop, monkeypatch, first, second):
    monkeypatch.setenv("DYNO", "worker.1")
    with handle_stop_signals(create_stop_signal_handler(stop)):
        signal.raise_signal(first)
        offers_second_signal = "A second" in describe_graceful_stop(stop, 1, 25)
        signal.raise_signal(second)
    is_repeat = first == second == signal.SIGTERM
    assert stop.level is (StopLevel.GRACEFUL if is_repeat else StopLevel.IMMEDIATE)
    assert offers_second_signal is (first == signal.SIGINT)


def test_signal_handlers_are_unchanged_outside_the_main_thread(stop):
    handlers = [signal.getsignal(number) for number in STOP_SIGNALS]
    inside = threading.Event()

    def host():
        with handle_stop_signals(create_stop_signal_handler(stop)):
            inside.set()
            return [signal.getsignal(number) for number in STOP_SIGNALS]

    with in_thread(host) as thread:
        assert thread.result() == handlers
    assert inside.is_set()


def test_stop_message_explains_what_happens_next(stop):
    stop.request(StopLevel.GRACEFUL, "SIGINT")
    assert describe_graceful_stop(stop, 0, 25) == ""
    message = describe_graceful_stop(stop, 1, 25)
    assert message.startswith("1 running job has 25 s to finish. A second Ctrl-C stops")
    stop.reason = "SIGTERM"
    message = describe_graceful_stop(stop, 3, 0.5)
    assert message.startswith(
        "3 running jobs have 0.5 s to finish. A second signal stops"
    )
    stop.request(StopLevel.IMMEDIATE, "SIGTERM")
    assert describe_graceful_stop(stop, 3, 25) == ""
