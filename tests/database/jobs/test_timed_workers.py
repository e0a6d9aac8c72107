"""Tests for the record of timed workers' starts, and what health checks make of it."""

import pytest

from django_leasequeue.jobs.timed_workers import get_timed_workers, record_start
from django_leasequeue.models import TimedWorker
from django_leasequeue.monitoring import Limits, health
from django_leasequeue.tasks.queue_selection import QueueSelection
from tests import tasks
from tests.support.job_rows import capture_statements
from tests.support.timed_workers import record_starts


@pytest.mark.parametrize(
    ("starts", "minutes"),
    [
        pytest.param([5], 5, id="second start"),
        pytest.param([310, 305, 300], 5, id="outage"),
        pytest.param([21, 16, 11, 6, 1], 5, id="extra start"),
        pytest.param([5, 0], 5, id="overlapping start"),
        pytest.param([10_000], 0, id="forgotten"),
        pytest.param([34, 33, 32, 31, 30, 20, 10], 10, id="new crontab"),
    ],
)
def test_usual_interval(starts, minutes):
    record_starts(*starts)
    assert round(record_start("default", QueueSelection()) / 60) == minutes


def test_only_a_recent_record_costs_why_a_query():
    def count_statements():
        with capture_statements() as statements:
            job.why()
        return len(statements)

    job = tasks.add.dispatch(1, 2).job
    usual = count_statements()
    record_starts(10_000)
    assert count_statements() == usual
    record_starts(1)
    assert count_statements() == usual + 1


def test_old_record_is_ignored_and_deleted():
    record_starts(10_000, queues="mail")
    assert get_timed_workers("default") == []
    record_start("default", QueueSelection())
    assert TimedWorker.objects.get().queues == ["*"]


@pytest.mark.parametrize("kind", ["workers", "no_worker"])
def test_health_reports_timed_worker_only_when_overdue(kind):
    if kind == "workers":
        tasks.add.dispatch(1, 2)
    record_starts(14, 9)
    result = health("default", Limits())
    assert result.problems + result.warnings == []
    record_starts(17, 12)
    result = health("default", Limits())
    [problem] = result.problems + result.warnings
    assert problem.kind == kind
    assert "about every 5" in problem.sentence and "Check the cron" in problem.sentence


def test_health_reports_queue_that_no_timed_worker_serves():
    record_starts(100, 99, queues="mail,old")
    record_starts(300, 200, queues="mail")
    tasks.add.using(queue="mail").dispatch(1, 2)
    tasks.add.dispatch(1, 2)
    [problem] = health("default", Limits()).problems
    assert problem.data == {"queue": "default"} and "Start one" in problem.sentence
