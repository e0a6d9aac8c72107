"""Tests for the busy threads that workers report, and for the places that show them."""

import asyncio
import json
from io import StringIO

import pytest
from django.core.management import call_command

from django_leasequeue import task
from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.thread_usage import ThreadUsage
from django_leasequeue.models import Job, Worker
from django_leasequeue.monitoring.prometheus import render_metrics
from django_leasequeue.worker.chores import heartbeat, usage_reporter
from django_leasequeue.worker.execution.executor import Executor
from django_leasequeue.worker.in_process import InProcessWorker
from django_leasequeue.worker.reporting.drain import DrainProgress
from django_leasequeue.worker.stopping import StopLevel
from tests import tasks
from tests.support.executor import ExecutorHarness
from tests.support.factories import make_worker
from tests.support.helpers import eventually, in_thread
from tests.support.workers import options


@task
async def announce_then_wait_async(path):
    await asyncio.to_thread(tasks.announce_then_wait, path)


def stored_usages():
    return [worker.usage for worker in Worker.objects.all()]


def run_jobs_command(*args):
    call_command("jobs", *args, stdout=(out := StringIO()))
    return out.getvalue()


@pytest.mark.django_db(transaction=True)
def test_row_counts_started_jobs_by_kind(monkeypatch, settings, announcement):
    """Prefetched jobs aren't counted, and neither are the idle threads of a stopping worker."""
    settings.LEASEQUEUE = {"TASK_MODULES": [__name__]}
    monkeypatch.setattr(heartbeat, "HEARTBEAT_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr(usage_reporter, "_SAMPLE_INTERVAL_SECONDS", 0.02)
    monkeypatch.setattr(Executor, "_get_prefetch_count", lambda self: 10)
    monkeypatch.setattr(Executor, "release_unstarted_jobs", lambda self: None)
    worker = InProcessWorker(options(async_tasks=3, prefetch=True), DrainProgress())
    with in_thread(worker.run):
        try:
            eventually(lambda: stored_usages() == [(2, 0, 3, 0)])
            announce_then_wait_async.dispatch(announcement.path)
            for _ in range(4):
                tasks.announce_then_wait.dispatch(announcement.path)
            # A job counts as busy just before it starts, when a stop would still release it.
            for _ in range(3):
                announcement.wait()
            eventually(lambda: Job.objects.running().count() == 5)
            eventually(lambda: stored_usages() == [(2, 2, 3, 1)])
            worker.stop.request(StopLevel.GRACEFUL, "the test is done")
            eventually(lambda: stored_usages() == [(2, 2, 1, 1)])
        finally:
            worker.stop.request(StopLevel.GRACEFUL, "the test is done")
            announcement.release(5)


def test_process_that_is_being_replaced_has_no_spare_threads():
    harness = ExecutorHarness()
    try:
        assert harness.executor.measure_usage() == (1, 0, 1, 0)
        harness.stop.retire("a job timed out")
        assert harness.executor.measure_usage().is_full
    finally:
        harness.executor.close(60, 0)


def test_one_statement_stores_each_workers_usage(django_assert_num_queries):
    usages = dict.fromkeys("abcd", ThreadUsage(1, 1, 1, 1))
    beat = heartbeat.Heartbeat(options())
    for name in usages:
        beat.register(name, 1, [], lambda name=name: usages[name])
    beat.write_rows()
    assert stored_usages() == [*usages.values()]
    for changes in (
        {"a": ThreadUsage(4, 3, 9, 0), "b": ThreadUsage(4, 0, 9, 2), "c": None},
        dict.fromkeys("abd"),
    ):
        usages.update(changes)
        with django_assert_num_queries(1):
            beat.write_rows()
        assert stored_usages() == [*usages.values()]


def test_worker_is_full_at_either_limit():
    assert ThreadUsage(2, 2, 9, 0).is_full and ThreadUsage(2, 0, 9, 9).is_full
    assert not ThreadUsage(2, 1, 9, 8).is_full


def test_totals_leave_out_released_and_silent_workers():
    assert b"\nleasequeue_threads 0.0" in render_metrics("default")
    make_worker(name="released")
    assert b"\nleasequeue_threads " not in render_metrics("default")
    assert "Busy threads: unknown." in run_jobs_command("stats")
    make_worker(name="a", **ThreadUsage(4, 3, 10, 0)._asdict())
    make_worker(name="b", **ThreadUsage(2, 2, 10, 7)._asdict())
    make_worker(
        name="gone", last_seen_at=DatabaseNow(-99), **ThreadUsage(8, 8, 8, 8)._asdict()
    )
    total = ThreadUsage(6, 5, 20, 7)._asdict()
    metrics = render_metrics("default").decode()
    assert all(f"\nleasequeue_{name} {n}.0" in metrics for name, n in total.items())
    sentence = "Busy threads: 5 of 6 (async: 7 of 20); unknown for 1 worker."
    assert sentence in run_jobs_command("stats")
    data = json.loads(run_jobs_command("stats", "--json"))
    assert data["usage"] == {**total, "unknown_workers": 1}
    _, a, b, gone, released = run_jobs_command("workers").splitlines()
    assert " 3 of 4  " in a and " 2 of 2 (async: 7 of 10) " in b
    assert " of " not in gone and " unknown " in released
    data = json.loads(run_jobs_command("workers", "--json"))
    assert [worker["busy_threads"] for worker in data] == [3, 2, 8, None]
