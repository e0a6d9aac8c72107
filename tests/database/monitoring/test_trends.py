"""Tests for the per-minute counts of finished jobs (Tally) and the history built from them."""

from datetime import timedelta

import pytest
from django.db import OperationalError
from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.models import Job, Tally
from django_leasequeue.monitoring import trends
from django_leasequeue.monitoring.trends import (
    MINUTE,
    floor_to_minute,
    read_chart_history,
    record_minute_counts,
)
from django_leasequeue.worker.chores.pruner import FinishedJobCounter
from tests.support.factories import JobFactory
from tests.support.helpers import failing_statements
from tests.support.job_rows import capture_statements

pytestmark = pytest.mark.server

DAY = timedelta(days=1)


def minute_start(ago):
    """Return the start of the minute that is `ago` minutes before the last completed one."""
    now = db.database_now("default") - timedelta(seconds=10)
    return floor_to_minute(now) - (ago + 1) * MINUTE


def run_tally():
    return record_minute_counts(QuerySet(Job), QuerySet(Tally))


def create_finished_jobs(at, number=1, **traits):
    JobFactory.create_batch(number, finished_at=at + timedelta(seconds=30), **traits)


def stored_counts():
    """Return {minute: [succeeded, failed, cancelled]} for the minutes with a non-zero count."""
    columns = ("minute", "succeeded", "failed", "cancelled")
    return {at: rest for at, *rest in Tally.objects.values_list(*columns) if any(rest)}


def test_database_now_is_current_and_utc():
    now = db.database_now("default")
    job = JobFactory()
    assert timedelta() <= job.created_at - now < timedelta(minutes=5)
    assert now.utcoffset() == timedelta()


def test_completed_minutes_are_counted():
    """Jobs are counted by status across queues and tasks. A minute includes its start,
    not its end.
    """
    last = minute_start(0)
    before = last - MINUTE
    create_finished_jobs(last, 2, succeeded=True)
    create_finished_jobs(last, succeeded=True, queue="mail")
    create_finished_jobs(last, succeeded=True, task="other")
    create_finished_jobs(last, failed=True)
    create_finished_jobs(before, cancelled=True)
    JobFactory(failed=True, finished_at=before)
    JobFactory(failed=True, finished_at=last + MINUTE)
    JobFactory(leased=True)
    # Another minute may complete while the test runs.
    assert run_tally() == 60
    result = stored_counts()
    assert result[last] == [4, 1, 0]
    assert result[before] == [0, 1, 1]
    assert Tally.objects.count() == 60


def test_dispatched_jobs_are_counted(monkeypatch):
    last = minute_start(0)
    for at in (last - 99 * MINUTE, last - MINUTE, last, last, last + 9 * MINUTE):
        JobFactory(created_at=at)
    run_tally()
    bars = read_chart_history("default").hour
    result = {bar.start: bar.dispatched for bar in bars if bar.dispatched != 0}
    assert result == {last - MINUTE: 1, last: 2}
    Tally.objects.all().delete()
    monkeypatch.setattr(trends, "_MAX_DISPATCHES_SCANNED", 2)
    run_tally()
    assert {bar.dispatched for bar in read_chart_history("default").day} == {None}


def test_each_minute_is_counted_once():
    last = minute_start(0)
    create_finished_jobs(last, succeeded=True)
    Tally.objects.create(minute=last - MINUTE)
    create_finished_jobs(last - MINUTE, succeeded=True)
    assert run_tally() >= 1
    assert run_tally() <= 1
    result = stored_counts()
    assert result[last] == [1, 0, 0] and len(result) == 1


def test_minute_counted_concurrently_by_another_worker(monkeypatch):
    """The other worker's row is kept, and no error is raised."""
    last = minute_start(0)
    Tally.objects.create(minute=last, succeeded=7)
    create_finished_jobs(last, succeeded=True)
    monkeypatch.setattr(trends, "_get_uncounted_minutes", lambda tallies, now: [last])
    assert run_tally() == 1
    assert stored_counts() == {last: [7, 0, 0]}


@pytest.mark.parametrize("ahead", [timedelta(hours=2), timedelta(days=365 * 7000)])
def test_future_tally_row_does_not_stop_counting(ahead):
    """Such a row may be written manually, or before a failover to a server with a slower clock."""
    last = minute_start(0)
    Tally.objects.create(minute=last + ahead, failed=7)
    create_finished_jobs(last, succeeded=True)
    assert run_tally() == 60
    assert stored_counts() == {last: [1, 0, 0], last + ahead: [0, 7, 0]}
    report = read_chart_history("default")
    assert last < report.until <= last + 2 * MINUTE
    assert not any(bar.failed for bar in report.day)


def test_old_minutes_are_deleted():
    last = minute_start(0)
    Tally.objects.create(minute=last - timedelta(hours=26), succeeded=1)
    kept = last - timedelta(hours=24)
    Tally.objects.create(minute=kept, succeeded=1)
    run_tally()
    assert stored_counts() == {kept: [1, 0, 0]}


def test_fewer_minutes_are_counted_when_there_are_many_queues(monkeypatch):
    """Only the newest minutes are counted, which limits the cost of the first pass."""
    monkeypatch.setattr(trends, "_MAX_INDEX_LOOKUPS", 6)
    last = minute_start(0)
    for name in ("a", "b", "c"):
        create_finished_jobs(last, succeeded=True, queue=name)
    assert run_tally() == 2
    assert max(stored_counts().values()) == [3, 0, 0]


def test_query_count_is_constant():
    create_finished_jobs(minute_start(5), 3, succeeded=True)
    run_tally()
    seen_counts = set()
    for number in range(2):
        last = minute_start(0)
        create_finished_jobs(last, 3, succeeded=True, task=f"task {number}")
        Tally.objects.filter(minute__gte=last).delete()
        with capture_statements() as seen:
            assert run_tally() in (1, 2)
        seen_counts.add(len([sql for sql in seen if "SAVEPOINT" not in sql]))
    # Eight queries read the time, the last minute, the queues and tasks of three
    # statuses and the counts, insert the rows and delete old ones. Seven more count
    # dispatched jobs: one for the newest job, five to find the first one, and the
    # count.
    assert seen_counts == {15}


# --- In the worker


def test_only_one_worker_counts_at_a_time():
    create_finished_jobs(minute_start(0), succeeded=True)
    FinishedJobCounter("default", "a").count_finished_jobs_if_due()
    assert [*stored_counts().values()] == [[1, 0, 0]]
    Tally.objects.all().delete()
    FinishedJobCounter("default", "b").count_finished_jobs_if_due()
    assert not Tally.objects.exists()


def test_counting_error_is_logged_once_and_not_raised(caplog):
    """For example, the table may not exist yet. The error must not stop pruning."""
    counter = FinishedJobCounter("default", "a")
    with failing_statements(OperationalError("no such table"), times=99):
        counter.count_finished_jobs_if_due()
        counter.count_finished_jobs_if_due()
    assert caplog.text.count("Cannot count finished jobs, retrying") == 1


# --- The history


def test_history():
    """The history covers the last hour and day, and marks the minutes that weren't counted."""
    assert read_chart_history("default").until is None
    last = minute_start(0)
    for ago, counts in {0: (5, 1), 1: (3, 0), 59: (2, 0), 70: (1, 0)}.items():
        Tally.objects.create(
            minute=last - ago * MINUTE, succeeded=counts[0], failed=counts[1]
        )
    result = read_chart_history("default")
    assert result.until == last + MINUTE
    hour = result.hour
    assert len(hour) == 60 and len(result.day) == 96
    assert [bar.start for bar in hour] == [last - n * MINUTE for n in range(59, -1, -1)]
    assert [
        (n, bar.succeeded, bar.failed) for n, bar in enumerate(hour) if bar.counted
    ] == [
        (0, 2, 0),
        (58, 3, 0),
        (59, 5, 1),
    ]
    assert sum(bar.succeeded for bar in result.day) == 11
    for bar in result.day:
        assert bar.start.minute % 15 == 0 and bar.start.second == 0
    assert result.day[-1].start <= last < result.day[-1].start + timedelta(minutes=15)
    report = result.as_dict()
    assert report["hour"][59]["succeeded"] == 5
    assert "succeeded" not in report["hour"][57]


def test_history_has_a_gap_when_no_worker_counts():
    Tally.objects.create(minute=minute_start(20), succeeded=5)
    hour = read_chart_history("default").hour
    assert not any(bar.counted for bar in hour[-15:])
    assert sum(bar.succeeded for bar in hour) == 5


@pytest.mark.parametrize("offset", [DAY, timedelta(hours=1)])
def test_history_takes_two_statements(offset):
    last = minute_start(0)
    Tally.objects.bulk_create(
        Tally(minute=last - n * offset / 60, succeeded=1) for n in range(60)
    )
    with capture_statements() as seen:
        result = read_chart_history("default")
    assert len(seen) == 2
    assert sum(bar.succeeded for bar in result.day) == 60
