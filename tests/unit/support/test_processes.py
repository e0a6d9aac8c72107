"""Tests for the test helper that inspects the machine's processes."""

import os

import pytest

from tests.support import processes


@pytest.mark.linux
def test_process_that_exits_during_the_scan_is_skipped(monkeypatch):
    """The other processes are still reported."""
    own_task_dir, real = f"/proc/{os.getpid()}/task", os.scandir

    def scandir(path):
        if os.path.normpath(path) == own_task_dir:
            raise FileNotFoundError(path)
        return real(path)

    monkeypatch.setattr(os, "scandir", scandir)
    task_dirs = {
        str(path.parent.parent)
        for path, _ in processes._read_proc_stats("*/task/*/stat")
    }
    assert task_dirs
    assert own_task_dir not in task_dirs
