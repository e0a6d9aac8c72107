"""Tests for when a process checks the groups that jobs are waiting for."""

import pytest

from django_leasequeue.jobs.workflows.followers import DependencyCheckBacklog
from django_leasequeue.jobs.workflows.groups import DependencyCheckResult
from django_leasequeue.worker.chores import chore, dependency_checker
from django_leasequeue.worker.chores.dependency_checker import DependencyChecker


class ManualClock:
    """A clock that only advances when a test changes `time`."""

    def __init__(self):
        self.time = 1000.0

    def now(self):
        return self.time


@pytest.fixture
def clock(monkeypatch):
    clock = ManualClock()
    monkeypatch.setattr(dependency_checker, "clock", clock)
    monkeypatch.setattr(chore, "clock", clock)
    return clock


@pytest.fixture
def checker(clock, monkeypatch):
    """Return a DependencyChecker whose database query is faked.

    Each check returns the next item of `found`, or raises it if it's an exception.
    `checked_ids` has the finished jobs of each check.
    """
    checker = DependencyChecker("default")
    checker.found, checker.checked_ids, checker.seconds_per_check = [], [], 0

    class Jobs:
        def using(self, alias):
            return self

        def start_after_groups(self, seen):
            checker.checked_ids.append(set(seen.backlog.finished_job_ids))
            seen.backlog = DependencyCheckBacklog()
            clock.time += checker.seconds_per_check
            answer = (
                checker.found.pop(0)
                if checker.found
                else DependencyCheckResult(0, has_waiting_jobs=False)
            )
            if isinstance(answer, Exception):
                raise answer
            return answer

    class Model:
        objects = Jobs()

    monkeypatch.setattr(dependency_checker, "Job", Model)
    return checker


def test_checks_at_startup_and_then_periodically(checker, clock):
    assert checker.seconds_until_due <= 0
    assert checker.run() == 0
    assert 8 <= checker.seconds_until_due <= 10


def test_jobs_without_followers_trigger_at_most_one_check_per_second(checker, clock):
    checker.run()
    checker.record_finished_jobs([1], [])
    assert 0 < checker.seconds_until_due <= 1
    clock.time += 1
    assert checker.seconds_until_due <= 0
    checker.run()
    assert checker.seconds_until_due > 1
    assert checker.checked_ids == [set(), {1}]


def test_awaited_job_is_checked_immediately_and_before_other_jobs(checker, clock):
    checker.run()
    checker.record_finished_jobs([1, 2], [2])
    assert checker.seconds_until_due <= 0
    checker.run()
    assert 0 < checker.seconds_until_due <= 1
    checker.run(final=True)
    assert checker.checked_ids == [set(), {2}, {1, 2}]


@pytest.mark.parametrize(("started", "pause"), [(0, 0.05), (1, 0.01)])
def test_pause_between_checks_depends_on_their_duration(checker, started, pause):
    checker.found = [DependencyCheckResult(started, has_waiting_jobs=True)]
    checker.seconds_per_check = 0.01
    checker.run()
    checker.record_finished_jobs([1], [1])
    assert checker.seconds_until_due == pytest.approx(pause)


def test_failed_check_is_retried(checker, clock):
    checker.found = [
        ZeroDivisionError(),
        DependencyCheckResult(3, has_waiting_jobs=False),
    ]
    assert checker.run() is None
    assert checker.has_newly_finished_jobs
    assert 0 < checker.seconds_until_due <= 6
    assert checker.run() == 3
    assert not checker.has_newly_finished_jobs
