"""Tests for how the supervisor detects children that use too much memory."""

import os
from types import SimpleNamespace

import pytest

from django_leasequeue.worker.supervisor import child_process as children_module
from django_leasequeue.worker.supervisor.child_process import (
    ChildProcess,
    can_measure_memory,
    get_resident_memory_bytes,
)

MIB = 1024 * 1024


def is_too_large(pid, *, has_started=True):
    child = SimpleNamespace(pid=pid, has_started_any_job=has_started)
    return ChildProcess.exceeds_memory_limit(child, 100)


def test_child_is_too_large_only_after_starting_a_job(monkeypatch):
    sizes = {1: 101, 2: 89, 3: 500}
    monkeypatch.setattr(
        children_module, "get_resident_memory_bytes", lambda pid: sizes[pid] * MIB
    )
    assert is_too_large(1)
    assert not is_too_large(2)
    assert not is_too_large(3, has_started=False)


def test_memory_threshold_varies_between_children(monkeypatch):
    """Each child has its own fixed threshold, so similar children aren't replaced together."""
    monkeypatch.setattr(
        children_module, "get_resident_memory_bytes", lambda pid: 95 * MIB
    )
    oversized_pids = [
        [pid for pid in range(1000, 1100) if is_too_large(pid)] for _ in range(2)
    ]
    assert oversized_pids[0] == oversized_pids[1]
    assert 20 < len(oversized_pids[0]) < 80


@pytest.mark.linux
def test_resident_memory_is_read_from_the_system():
    assert can_measure_memory()
    assert 5 * MIB < get_resident_memory_bytes(os.getpid()) < 8000 * MIB
    assert get_resident_memory_bytes(2**30) == 0
