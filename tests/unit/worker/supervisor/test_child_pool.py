"""Tests for when the supervisor may start the next child, and how many jobs it may run."""

from types import SimpleNamespace

import pytest

from django_leasequeue import clock
from django_leasequeue.worker.supervisor.child_pool import ChildSlot, split_job_quota
from tests.support.workers import options


def child(ran=0.0, name="a"):
    return SimpleNamespace(
        started_at=clock.now() - ran, worker_name=name, is_idle=False
    )


def test_repeated_early_crashes_back_off():
    slot = ChildSlot(1, None)
    pauses = [slot.record_crash(child(), started_job=True) for _ in range(12)]
    assert pauses[:5] == [0, 0.5, 1, 2, 4]
    assert pauses[-1] == 30
    assert pauses == sorted(pauses)


def test_long_running_child_resets_the_backoff():
    slot = ChildSlot(1, None)
    for _ in range(5):
        slot.record_crash(child(), started_job=True)
    assert slot.record_crash(child(ran=61), started_job=True) == 0
    assert slot.record_crash(child(), started_job=True) == 0.5


def test_children_that_never_worked_count_as_failed_starts():
    """This includes a child that reported ready, then e.g. had no memory for its threads."""
    slot = ChildSlot(1, None)
    slot.record_crash(child(name=None), started_job=False)
    slot.record_crash(child(), started_job=False)
    assert slot.consecutive_failed_starts == 2
    slot.record_crash(child(), started_job=True)
    assert slot.consecutive_failed_starts == 0


def test_failed_start_is_retried_with_backoff():
    slot = ChildSlot(1, None)
    assert [slot.record_failed_start() for _ in range(3)] == [0.5, 1, 2]
    assert slot.consecutive_failed_starts == 3


def test_slot_is_idle_if_its_child_is_idle_or_it_is_done():
    slot = ChildSlot(1, None)
    assert slot.is_idle is False
    slot.child = child()
    assert slot.is_idle is False
    slot.child.is_idle = True
    assert slot.is_idle is True
    slot.child, slot.needs_no_more_children = None, True
    assert slot.is_idle is True


def test_retired_child_keeps_its_slot_busy():
    """A drain waits for a retired child's jobs, and for their release if the child dies."""
    slot = ChildSlot(1, None)
    slot.next_child_start_at, slot.child = None, child()
    old = slot.child
    slot.replace_child()
    assert (slot.retiring_children, slot.child, old.was_replaced) == ([old], None, True)
    assert slot.next_child_start_at <= clock.now()
    slot.child = child()
    slot.child.is_idle = True
    assert slot.is_idle is False
    slot.retiring_children, slot.children_awaiting_job_release = [], 1
    assert slot.is_idle is False
    slot.children_awaiting_job_release = 0
    assert slot.is_idle is True


def test_only_some_children_start_with_the_costly_chores(monkeypatch):
    slot, worker_options = ChildSlot(1, None), options(max_jobs=1)

    def build_at(time, worker_options=worker_options):
        monkeypatch.setattr("django_leasequeue.clock.now", lambda: time)
        return slot.build_child_options(worker_options)

    children = [build_at(time) for time in (100, 101, 109, 110, 111)]
    assert [child.chores_due_at for child in children] == [0, 110, 110, 0, 120]
    assert {child.started_at for child in children} == {worker_options.started_at}
    assert build_at(112, options(max_jobs=1, reload=True)).chores_due_at == 0
    assert build_at(113, options()).chores_due_at == 0


def test_max_jobs_is_randomized_to_stagger_replacements():
    slot = ChildSlot(1, None)
    numbers = {
        slot.build_child_options(options(max_jobs=100)).max_jobs for _ in range(200)
    }
    assert len(numbers) > 5
    assert min(numbers) >= 80 and max(numbers) <= 100
    assert {
        slot.build_child_options(options(max_jobs=1)).max_jobs for _ in range(9)
    } == {1}
    assert slot.build_child_options(options()).max_jobs is None
    solo_slot = ChildSlot(2, None, is_for_isolated_jobs=True)
    assert solo_slot.build_child_options(options(max_jobs=1)).max_jobs is None


@pytest.mark.parametrize(
    ("jobs", "processes", "expected"),
    [
        (None, 3, [None, None, None]),
        (10, 3, [4, 3, 3]),
        (2, 3, [1, 1]),
        (3, 3, [1, 1, 1]),
    ],
)
def test_job_limit_is_split_evenly_between_processes(jobs, processes, expected):
    assert split_job_quota(jobs, processes) == expected
