"""Tests for how the supervisor detects a stalled child from its WatchdogFile."""

import os
from uuid import uuid4

import pytest

from django_leasequeue.worker.messages import (
    StallReport,
    WatchdogFile,
    get_stack_dump_signal,
)
from django_leasequeue.worker.supervisor import stalls

TIMEOUT = 30


@pytest.fixture
def file():
    watchdog_file = WatchdogFile.create()
    yield watchdog_file
    watchdog_file.close()


@pytest.fixture(autouse=True)
def signals(monkeypatch):
    sent = []
    monkeypatch.setattr(stalls.os, "kill", lambda *arguments: sent.append(arguments))
    return sent


def test_reported_stall_is_read_once_it_is_complete(file):
    monitor = stalls.StallMonitor(file, 77, lambda: False)
    stall = StallReport("leasequeue-1", "a\nb", {(uuid4(), 5)})
    file.write_stall(stall)
    file.write_jobs_with_unstored_outcomes({(uuid4(), 6)})
    last = {(uuid4(), 7)}
    file.write_jobs_with_unstored_outcomes(last)
    os.write(file.descriptor, b'{"unstored": [')
    assert monitor.check_for_stall(TIMEOUT) == stall
    assert file.read_jobs_with_unstored_outcomes() == last


def test_child_without_ticks_is_asked_for_its_stacks(file, signals):
    monitor = stalls.StallMonitor(file, 77, lambda: False)
    file.update_heartbeat(is_watching=True)
    for _ in range(TIMEOUT):
        assert monitor.check_for_stall(TIMEOUT) is None
    assert not signals
    for _ in range(TIMEOUT):
        assert signals or monitor.check_for_stall(TIMEOUT) is None
    assert signals == [(77, get_stack_dump_signal())]
    os.write(file.descriptor, b"Thread 0x1\n")
    assert monitor.check_for_stall(TIMEOUT) == StallReport(
        "all threads", "Thread 0x1", None
    )


@pytest.mark.parametrize("state", ["ticking", "starting", "closed", "task", "stopped"])
def test_states_that_are_not_reported_as_a_stall(file, signals, state):
    monitor = stalls.StallMonitor(file, 77, lambda: state == "stopped")
    if state != "starting":
        file.update_heartbeat(is_watching=True)
    if state == "closed":
        file.update_heartbeat(is_watching=False)
    file.shared_header[0] = state == "task"
    for _ in range(20 * TIMEOUT):
        if state == "ticking":
            file.update_heartbeat(is_watching=True)
        assert monitor.check_for_stall(TIMEOUT) is None
    assert not signals
