"""Tests for StartedJobsTable, the shared memory where a child records the jobs it started."""

import os
import uuid

import pytest

from django_leasequeue.worker.messages import PipeToSupervisor, StartedJobsTable

TOKENS = [uuid.uuid4() for _ in range(3)]


@pytest.fixture(params=[True, False], ids=["memfd", "file"])
def board(request, monkeypatch):
    """Return the supervisor's and the child's view of a StartedJobsTable with two slots."""
    if not request.param:
        monkeypatch.delattr(os, "memfd_create", raising=False)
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
    """A supervisor from an older release allocates fewer slots than the child would."""
    _, child_view = board
    assert PipeToSupervisor(None, child_view, drain=False).max_held_jobs == 2
