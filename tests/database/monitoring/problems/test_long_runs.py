"""Tests for the warning about a job that takes unusually long while others wait for it."""

import json

import pytest
from django.core.management import call_command

from django_leasequeue import Group
from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.thread_usage import ThreadUsage
from django_leasequeue.models import Job, Queue, RunCount, Worker
from django_leasequeue.monitoring import Limits, figures, health
from django_leasequeue.monitoring.problems.long_runs import (
    MIN_RECORDED_RUNS,
    find_long_runs,
)
from django_leasequeue.monitoring.runs import run_counts
from django_leasequeue.monitoring.runs.run_stats import RunStats
from tests.admin.pages import JOBS, page
from tests.support.factories import JobFactory, make_worker
from tests.support.job_rows import capture_statements, claim
from tests.tasks import add

WORKER = "host:7:abc"
FULL, HALF_FULL = ThreadUsage(2, 2, 100, 0), ThreadUsage(2, 1, 100, 0)
# For each type of wait, a function that returns the options of a job that waits for `first`.
WAITS = {
    "key": lambda first: {"concurrency": "k"},
    "keys": lambda first: {"concurrency": ["k", "other"]},
    "after": lambda first: {"after": first},
    "after a Group": lambda first: {"after": Group("g")},
    "after_group": lambda first: {"after_group": "g"},
}


def record_runs(seconds=2.0, count=MIN_RECORDED_RUNS):
    stats = RunStats()
    for _ in range(count):
        stats.record_run("succeeded", 0, seconds)
    run_counts.RunCountReport("default", {("default", "tests.tasks.add"): stats}).save()


def make_long_job(seconds=600, **values):
    values = {"worker": WORKER, "last_attempted_at": DatabaseNow(-seconds), **values}
    return JobFactory(leased=True, **values)


@pytest.fixture
def job():
    """Return a long job on a full worker, behind which a job has waited for a minute."""
    record_runs()
    make_worker(**FULL._asdict())
    JobFactory(queue="mail", run_at=DatabaseNow(-60))
    return make_long_job()


def get_warnings(**limits):
    warnings = health("default", Limits(**limits)).warnings
    return [warning for warning in warnings if warning.kind == "long_run"]


def test_checkjobs_names_the_job_and_still_succeeds(job, capsys):
    call_command("checkjobs")
    assert capsys.readouterr().out == (
        f"Warning: Job {job.pk} (tests.tasks.add) has been running for 10 minutes, but its "
        "task usually takes at most 3 seconds. Jobs in queue 'mail' are waiting for a free "
        "thread. To see where it is, use “Show stack” on its page in the admin or "
        f"manage.py jobs stack {job.pk}.\n"
    )
    call_command("checkjobs", "--json")
    report = json.loads(capsys.readouterr().out)
    data = report["warnings"][0]["data"]
    assert (report["status"], data["job"], data["holds"]) == ("ok", job.pk, "thread")


def test_dashboard_links_to_the_job(job, admin_client):
    html = page(admin_client, f"{JOBS}dashboard/")
    assert f'{JOBS}{job.pk}/change/">Show job {job.pk}</a>' in html


def replace_runs(**arguments):
    RunCount.objects.all().delete()
    record_runs(**arguments)


def update_running(**values):
    Job.objects.running().update(**values)


HARMLESS_CHANGES = {
    "usual duration": lambda: replace_runs(seconds=200),
    "few runs": lambda: replace_runs(count=MIN_RECORDED_RUNS - 1),
    "under a minute": lambda: update_running(last_attempted_at=DatabaseNow(-20)),
    "expired lease": lambda: update_running(processing_until=DatabaseNow(-1)),
    "nothing waits": lambda: Job.objects.filter(queue="mail").delete(),
    "short wait": lambda: Job.objects.update(run_at=DatabaseNow()),
    "paused queue": lambda: Queue.objects.pause("mail"),
    "free thread": lambda: Worker.objects.update(**HALF_FULL._asdict()),
    "other free worker": lambda: make_worker(name="other", **HALF_FULL._asdict()),
    "queue of other workers": lambda: Worker.objects.update(queues=["default"]),
    "dead worker": lambda: Worker.objects.update(last_seen_at=DatabaseNow(-600)),
}


@pytest.mark.parametrize("change", HARMLESS_CHANGES)
def test_no_false_alarm(job, change):
    HARMLESS_CHANGES[change]()
    assert get_warnings() == []


def test_worker_of_an_earlier_release_counts_as_full(job):
    Worker.objects.update(**dict.fromkeys(ThreadUsage._fields))
    assert len(get_warnings()) == 1


def test_only_waiting_jobs_of_checked_queues_count(job):
    assert len(get_warnings(queues=["mail"])) == 1
    assert get_warnings(queues=["default"]) == []


def test_rare_task_is_compared_with_all_its_runs(job):
    run_counts.merge_worker_reports("default")
    RunCount.objects.exclude(kind="total").delete()
    [warning] = get_warnings()
    assert 1 < warning.data["usual_seconds"] < 3


def test_task_with_few_runs_is_reported_after_an_hour(job):
    replace_runs(count=MIN_RECORDED_RUNS - 1)
    update_running(last_attempted_at=DatabaseNow(-3 * 3600))
    [warning] = get_warnings()
    assert "has been running for 3 hours. Jobs in" in warning.sentence
    assert warning.data["usual_seconds"] is None


def test_longest_runs_are_named(job):
    longer = [make_long_job(1000 * number).pk for number in range(5, 0, -1)]
    *named, summary = get_warnings()
    assert [warning.data["job"] for warning in named] == longer
    assert summary.data == {"further": 1}


@pytest.mark.parametrize("wait", WAITS)
def test_blocked_jobs_wait_behind_the_job(wait):
    record_runs()
    make_worker(**HALF_FULL._asdict())
    first = add.using(concurrency="k", group="g").dispatch(1, 2).job
    claim()
    update_running(worker=WORKER, last_attempted_at=DatabaseNow(-600))
    make_long_job(concurrency_key="unwanted", group="unfollowed")
    add.using(**WAITS[wait](first)).dispatch(1, 2)
    assert not claim()
    [warning] = get_warnings()
    holds = "concurrency" if wait.startswith("key") else "followers"
    assert (warning.data["job"], warning.data["holds"]) == (first.pk, holds)


def test_cancelled_follower_does_not_wait():
    record_runs()
    make_worker()
    add.using(after=make_long_job(seconds=1)).dispatch(1, 2)
    add.using(after=make_long_job()).dispatch(1, 2).job.cancel()
    assert get_warnings() == []


def count_queries():
    snapshot = figures("default")
    with capture_statements() as statements:
        find_long_runs(snapshot)
    return len(statements)


def test_number_of_queries():
    record_runs()
    make_worker()
    first = make_long_job(concurrency_key="k")
    assert count_queries() == 0
    add.using(after=first).dispatch(1, 2)
    expected = count_queries()
    for number in range(10):
        add.using(after=make_long_job(concurrency_key=f"k{number}")).dispatch(1, 2)
    assert count_queries() == expected <= 7
