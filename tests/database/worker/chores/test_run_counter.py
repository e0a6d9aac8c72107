"""Tests for the run timings stored on jobs and for the aggregated run counts."""

from datetime import UTC, datetime, timedelta
from unittest import mock

import pytest
from django.core.management import call_command
from django.db import OperationalError, connection
from django.db.models import QuerySet

from django_leasequeue import db, history
from django_leasequeue.models import Job, RunCount
from django_leasequeue.monitoring.runs import run_counts
from django_leasequeue.outcomes import Cancelled, Failed, Succeeded
from django_leasequeue.worker.chores.run_counter import RunCounter
from django_leasequeue.worker.run.runs import Run
from tests import tasks
from tests.support.callers import caller
from tests.support.helpers import DEADLINE, eventually, paused
from tests.support.job_rows import claim

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]


def send_report(task="t", seconds=0.1):
    stats = run_counts.RunStats()
    stats.record_run("succeeded", 2, seconds)
    run_counts.RunCountReport("default", {("q", task): stats}).save()


def outcome_counts():
    return {
        task: dict(stats.outcome_counts)
        for (_, task), stats in run_counts.read_total_run_stats("default").items()
    }


@pytest.mark.parametrize("outcome", [Succeeded(), Failed({}), Cancelled()])
def test_settle_stores_each_jobs_own_run_times(outcome):
    Job.objects.dispatch_many([tasks.add.spec(1, 2)] * 3)
    *jobs, unstarted = claim()
    times = [(0, 0.05), (3.5, 7200.25)]
    for job, (delay, seconds) in zip(jobs, times, strict=True):
        job.run_began_at, job.run_seconds = job.claim_received_at + delay, seconds
    Job.objects.settle([(job, outcome) for job in [*jobs, unstarted]])
    for job, (delay, seconds) in zip(jobs, times, strict=True):
        stored = Job.objects.get(pk=job.id)
        late = stored.run_started_at - stored.last_attempted_at
        assert late.total_seconds() == pytest.approx(delay, abs=0.002)
        assert history.get_run_duration(stored) == timedelta(seconds=seconds)
    assert Job.objects.get(pk=unstarted.id).run_seconds is None


def test_run_time_ignores_timing_of_earlier_run():
    now, second = db.database_now("default"), timedelta(seconds=1)
    job = Job(
        run_started_at=now - second,
        run_seconds=9,
        last_attempted_at=now,
        finished_at=now + second,
    )
    assert history.get_run_duration(job) == second


@pytest.mark.parametrize(("unblocked", "left_out"), [(None, 0), (-60, 0), (60, 60)])
def test_wait_time_starts_when_job_is_due_and_unblocked(unblocked, left_out):
    due = db.database_now("default") - timedelta(hours=1)
    tasks.add.using(run_at=due).dispatch(1, 2)
    Job.objects.update(unblocked_at=unblocked and due + timedelta(seconds=unblocked))
    [job] = claim()
    job.run_began_at = job.claim_received_at + 5
    since_due = (job.claimed_at - due).total_seconds() + 5
    assert job.wait_seconds == pytest.approx(since_due - left_out)


@pytest.mark.parametrize(
    ("due", "waited"),
    [
        ("2020-01-01T00:00:00Z", 60),
        ("2020-01-01 02:00:00+02:00", 60),
        ("2019-02-30 00:00:00", None),
        (float("-inf"), None),
    ],
)
def test_wait_time_with_run_at_written_by_raw_sql(due, waited):
    tasks.add.dispatch(1, 2)
    [job] = claim()
    job.due_at, job.claimed_at = due, datetime(2020, 1, 1, 0, 1, tzinfo=UTC)
    job.run_began_at = job.claim_received_at = 0.0
    assert job.wait_seconds == waited


def test_runs_are_counted_even_if_job_row_is_deleted(settings):
    settings.LEASEQUEUE = {"RETENTION": 0, "BACKOFF": lambda *_: 3600}
    tasks.record_effect_atomically.dispatch("x")
    tasks.fail.using(max_attempts=2).dispatch()
    call_command("runjobs", "--in-process", "--drain", verbosity=0)
    assert Job.objects.get().run_seconds > 0
    expected = {
        "tests.tasks.record_effect_atomically": {"succeeded": 1},
        "tests.tasks.fail": {"retried": 1},
    }
    eventually(lambda: outcome_counts() == expected)
    call_command("prunejobs", verbosity=0)
    assert outcome_counts() == expected
    assert not RunCount.objects.filter(kind="report").exists()


@pytest.mark.parametrize("summed", [False, True])
@pytest.mark.parametrize("arrives", [False, True])
@pytest.mark.parametrize("send", ["bulk_create", "update"])
def test_retried_report_is_counted_once(send, arrives, summed):
    """This holds if the write succeeded despite the error, and was summed before the retry."""
    tasks.add.dispatch(1, 2)
    [job] = claim()
    job.run_seconds, counter = 1, RunCounter("default")
    counter.record_runs([Run(job, None, None)])
    original = getattr(QuerySet, send)

    def fail(*args, **kwargs):
        if arrives:
            original(*args, **kwargs)
        raise OperationalError

    with mock.patch.object(QuerySet, send, fail), pytest.raises(OperationalError):
        counter.flush_stats()
    if summed:
        run_counts.merge_worker_reports("default")
    counter.flush_stats()
    assert outcome_counts() == {run_counts.OVERFLOW_LABEL: {"lost": 1}}


def test_draft_report_of_killed_worker_is_ignored_and_expires():
    for hours in (25, 23):
        send_report("killed")
        new = RunCount.objects.filter(kind="report")
        new.update(kind="draft", start=db.DatabaseNow(-hours * 3600))
    send_report()
    run_counts.merge_worker_reports("default")
    assert outcome_counts() == {"t": {"succeeded": 1}}
    assert run_counts.read_task_stats("default")[1].keys() == {"t"}
    assert RunCount.objects.filter(kind="draft").count() == 1


def test_old_runs_leave_time_windows_but_stay_in_totals():
    for hours in (30, 3, 0):
        send_report()
        new = RunCount.objects.filter(start__gt=db.DatabaseNow(-3600))
        new.update(start=db.DatabaseNow(-hours * 3600))
    before = (
        run_counts.read_total_run_stats("default"),
        run_counts.read_task_stats("default"),
    )
    run_counts.merge_worker_reports("default")
    assert (
        run_counts.read_total_run_stats("default"),
        run_counts.read_task_stats("default"),
    ) == before
    assert [window["t"].run_times.count for window in before[1]] == [1, 2]
    assert outcome_counts() == {"t": {"succeeded": 3}}
    assert RunCount.objects.exclude(kind__startswith="past").count() == 4


def test_last_day_has_the_same_start_as_on_the_task_pages():
    send_report()
    RunCount.objects.update(start=db.DatabaseNow(-24 * 3600 - 1))
    for _ in range(2):
        assert run_counts.read_task_stats("default") == ({}, {})
        run_counts.merge_worker_reports("default")


def test_number_of_metric_labels_is_limited(monkeypatch):
    monkeypatch.setattr(run_counts, "MAX_QUEUE_TASK_PAIRS", 1)
    for task in "abca":
        send_report(task)
        assert outcome_counts().keys() <= {"a", run_counts.OVERFLOW_LABEL}
        run_counts.merge_worker_reports("default")
    assert outcome_counts() == {
        "a": {"succeeded": 2},
        run_counts.OVERFLOW_LABEL: {"succeeded": 2},
    }


def test_concurrent_sum_reports_counts_run_once():
    send_report()
    run_counts.merge_worker_reports("default")
    send_report()
    with caller() as first, caller() as second:
        # The first worker pauses after adding the report to the total, but before
        # deleting the report.
        with paused(run_counts, "_add_reports_to_period_rows") as pause:
            sums = [first.start(run_counts.merge_worker_reports, "default")]
            pause.wait()
            assert outcome_counts() == {"t": {"succeeded": 2}}
            sums.append(second.start(run_counts.merge_worker_reports, "default"))
            if connection.vendor == "sqlite":
                second.wait_until_sent("BEGIN")
            else:
                second.wait_until_blocked()
        for future in sums:
            future.result(DEADLINE)
    assert outcome_counts() == {"t": {"succeeded": 2}}
    assert run_counts.read_task_stats("default")[0]["t"].run_times.count == 2


def test_large_sum_of_wait_times_is_order_independent():
    def total(waits):
        summed = run_counts.RunStats()
        for wait in waits:
            stats = run_counts.RunStats()
            stats.record_run("succeeded", wait, 0)
            summed.merge(stats.as_dict())
        return summed.wait_times.total_seconds

    waits = [1e12, *[0.1] * 10]
    assert total(waits) == total(reversed(waits))


def test_coarse_quantiles():
    stats = run_counts.RunStats()
    assert stats.run_times.quantile(0.5) is None
    for seconds in (6, 10, 20, 1e6):
        stats.record_run("failed", None, seconds)
    assert [stats.run_times.coarse_quantile(part) for part in (0.25, 0.75, 1)] == [
        7.5,
        30,
        21600,
    ]
