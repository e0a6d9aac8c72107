"""Tests for StartedJobsTable, the shared memory where a child records the jobs it started."""

import os
import tempfile
import uuid

import pytest

from django_leasequeue.worker.messages import PipeToSupervisor, StartedJobsTable

TOKENS = [uuid.uuid4() for _ in range(3)]


@pytest.fixture(params=["memfd", "file", "read-only"])
def board(request, monkeypatch, tmp_path):
    """Return the supervisor's and the child's view of a StartedJobsTable with two slots."""
    if request.param != "memfd":
        monkeypatch.delattr(os, "memfd_create", raising=False)
    if request.param == "read-only":
        if not os.access("/dev/shm", os.W_OK):
            pytest.skip("Requires /dev/shm")
        monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    supervisor_view, descriptor = StartedJobsTable.create(2)
    child_view = StartedJobsTable(descriptor)
    os.close(descriptor)
    yield supervisor_view, child_view
    supervisor_view.close()
    child_view.close()


def test_each_slot_holds_its_latest_job(board):
    supervisor_view, child_view = board
    child_view.write(0, TOKENS[0], 2**63 - 1)
    child_view.write(1, TOKENS[1], 7)
    assert {(TOKENS[0], 2**63 - 1), (TOKENS[1], 7)} == supervisor_view.read()
    child_view.write(0, TOKENS[2], 8)
    assert {(TOKENS[2], 8), (TOKENS[1], 7)} == supervisor_view.read()


def test_child_holds_at_most_one_job_per_slot(board):
    """A supervisor of another release may allocate fewer slots than the child would."""
    _, child_view = board
    assert PipeToSupervisor(None, child_view, drain=False).max_held_jobs == 2


def test_error_names_the_temporary_directory_if_nothing_is_writable(
    monkeypatch, tmp_path
):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    monkeypatch.setattr(os, "access", lambda path, mode: False)
    with pytest.raises(FileNotFoundError, match="missing"):
        StartedJobsTable.create(2)
