"""Tests for the archive of run counts, and for the comparison of periods in `jobs stats`."""

import json
import random
from datetime import datetime, timedelta
from io import StringIO

import pytest
from django.core.management import CommandError, call_command

from django_leasequeue import db
from django_leasequeue.models import RunCount
from django_leasequeue.monitoring.runs import run_counts
from django_leasequeue.monitoring.runs.task_history import DAY, WEEK, read_task_history
from django_leasequeue.testing.clock import moving_clock
from django_leasequeue.utils.time_formats import format_local_time
from tests.support.factories import JobFactory
from tests.support.run_counts import report_runs

pytestmark = pytest.mark.server

HOUR = timedelta(hours=1)


@pytest.fixture(autouse=True)
def clock():
    """Move the database's clock to the start of an hour, so that no step ends during a test."""
    with moving_clock() as clock:
        now = db.database_now("default")
        clock.move(HOUR - timedelta(minutes=now.minute - 1))
        yield clock


def merge():
    run_counts.merge_worker_reports("default")


def stats(*arguments):
    out = StringIO()
    call_command("jobs", "stats", *arguments, stdout=out, stderr=out)
    return out.getvalue()


def test_each_run_counts_once_in_its_own_step(clock):
    """This holds across pauses of any length, for late reports, and before a merge."""
    rng, times = random.Random(31), []
    for _ in range(50):
        clock.move(HOUR * rng.choice([0, 1, 1, 1, 2, 3, 7, 24, 26, 60]))
        hours_ago = rng.choice([0, 0, 0, 0, 1, 2, 3, 24, 30, 55])
        report_runs("t", [1], hours_ago=hours_ago)
        times.append(db.database_now("default") - hours_ago * HOUR)
        if rng.random() < 0.7:
            merge()
        for period in (DAY, WEEK):
            history = read_task_history("default", period, "t")
            indexes = [(at - history.previous_start) // period.step for at in times]
            expected = [indexes.count(n) for n in range(2 * period.step_count)]
            assert [step.run_times.count for step in history.steps] == expected
            [task] = history.tasks
            assert task.current.run_times.count == sum(expected[period.step_count :])
            assert task.previous.run_times.count == sum(expected[: period.step_count])
            assert history.now - period.step < history.start + (
                period.step * (period.step_count - 1)
            )


def test_rows_are_bounded_and_other_readers_skip_the_archive(django_assert_num_queries):
    for hours_ago in range(0, 20 * 24, 4):
        report_runs("t", [1], hours_ago=hours_ago)
    merge()
    assert RunCount.objects.filter(kind="past 6h").count() in (56, 57)
    assert RunCount.objects.filter(kind="past 1h").count() == 12
    assert "fine" not in RunCount.objects.get(kind="total").counts[0][2]
    assert read_task_history("default", WEEK).is_complete
    with django_assert_num_queries(3):
        read_task_history("default", WEEK)
    RunCount.objects.filter(kind__startswith="past").update(counts=["unreadable"])
    assert run_counts.read_total_run_stats("default")["q", "t"].run_times.count == 120
    assert run_counts.read_task_stats("default")[1]["t"].run_times.count == 6


def test_short_history_is_noted_and_rates_cover_only_the_counted_time():
    assert read_task_history("default", DAY).first_counted_at is None
    report_runs("t", [1] * 40, hours_ago=4)
    merge()
    report_runs("t", [1])
    history = read_task_history("default", DAY)
    assert (history.now - history.first_counted_at) // HOUR == 4
    assert history.get_hourly_rates(history.tasks[0]) == [pytest.approx(10, 0.1), None]
    [task] = json.loads(stats("--json"))["times"]["tasks"]
    assert task["current"]["runs_per_hour"] == pytest.approx(10, 0.1)
    assert "the periods are not fully covered" in stats()
    report_runs("t", [1], hours_ago=70)
    merge()
    assert "fully covered" not in stats() and "fully covered" in stats("--period=week")


def test_stats_compare_each_task_with_the_period_before():
    for hours_ago, seconds in ((0, 3), (30, 1.1), (200, 9)):
        report_runs("changed", [seconds] * 10, hours_ago=hours_ago)
        report_runs("steady", [60] * 10, hours_ago=hours_ago, queue="other")
    report_runs("changed", [3], outcome="retried")
    report_runs("changed", [3], outcome="failed")
    merge()
    changed, steady = (" ".join(line.split()) for line in stats().splitlines()[-2:])
    assert changed == (
        "changed 12 (10) 2 (0) 3.1 s (1.1 s) 3.1 s (1.1 s) 93 ms (93 ms) 93 ms (93 ms) 2.9× slower"
    )
    assert steady.startswith("steady 10 (10) 0 (0) ") and steady.endswith(" -")
    times = json.loads(stats("--json", "--period=week", "--task=changed"))["times"]
    [task] = times["tasks"]
    assert (task["current"]["runs"], task["previous"]["runs"]) == (22, 10)
    assert task["current"]["outcomes"] == {"succeeded": 20, "retried": 1, "failed": 1}
    assert task["previous"]["run_p95"] == pytest.approx(9, rel=0.08)
    assert task["run_change"] == pytest.approx(1 / 3, rel=0.16)
    assert "changed" not in stats("--queue=other")
    assert "1 of 2 tasks" in stats("--limit=1")
    assert json.loads(stats("--json", "--limit=1"))["times"]["more_tasks"] == 1


def test_stats_say_that_the_period_is_not_over():
    """A daily task that is due later in this hour has no run in the current period."""
    report_runs("daily", [1], hours_ago=23.5)
    end = read_task_history("default", DAY).start + 24 * HOUR
    assert " 0 (1) " in stats()
    assert f"this period lasts until {format_local_time(end)}" in stats()
    printed = json.loads(stats("--json"))["times"]["end"]
    assert datetime.fromisoformat(printed) == end


def test_stats_say_if_only_the_slowest_runs_changed():
    report_runs("t", [1] * 200, hours_ago=24)
    report_runs("t", [1] * 160 + [4] * 40)
    assert "× slower (p95)" in stats()


def test_stats_tell_too_few_runs_from_no_change():
    report_runs("nightly", [3000])
    assert "too few runs" not in stats()
    report_runs("nightly", [300], hours_ago=24)
    assert "too few runs" in stats()


def test_stats_say_that_runs_are_counted_under_another_name(monkeypatch):
    monkeypatch.setattr(run_counts, "MAX_QUEUE_TASK_PAIRS", 2)
    report_runs(run_counts.OVERFLOW_LABEL, [1])
    report_runs("t", [1], queue="a")
    merge()
    assert "may be missing" not in stats("--task=t")
    report_runs("t", [1], queue="b")
    merge()
    assert "may be missing" in stats("--task=t", "--queue=b")
    assert "may be missing" in stats("--queue=b")
    assert json.loads(stats("--json"))["times"]["overflow"] is True


def test_stats_of_one_task():
    JobFactory(failed=True, task="another")
    report_runs("removed", [1])
    assert "another" in stats() and "another" not in stats("--task=removed")
    assert "tests.tasks.add" in stats("--task=tests.tasks.ad").splitlines()[0]
    for name in ("removed", "tests.tasks.add"):
        assert stats(f"--task={name}").startswith("There are no pending")
    with pytest.raises(CommandError, match="--period"):
        stats("--period=month")
