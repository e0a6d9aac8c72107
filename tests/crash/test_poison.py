"""Poison jobs, which kill their worker process: only they fail, and there is no crash loop."""

import os
import re
import signal

import pytest

from django_leasequeue.models import Job
from django_leasequeue.states import Status
from tests import tasks
from tests.support.helpers import eventually
from tests.support.job_rows import row
from tests.support.tasks import worker_tasks
from tests.support.workers import (
    SETTINGS,
    expire_leases,
    status_counts,
    with_worker_tasks,
)


@pytest.fixture(autouse=True)
def register_tasks():
    with with_worker_tasks():
        yield


@pytest.mark.server
@pytest.mark.core
def test_only_the_job_that_kills_its_process_fails(worker, announcement):
    """Three long jobs share the poison job's process. Jobs dispatched later are unaffected."""
    innocent = [
        tasks.announce_then_wait.dispatch(announcement.path, number).job
        for number in range(3)
    ]
    process = worker("--processes=1", "--threads=4")
    for _ in innocent:
        announcement.wait()
    poison = worker_tasks.kill_own_process.dispatch().job
    # The long jobs were running when the process died, so each now runs in a process of
    # its own, one at a time.
    for _ in innocent:
        announcement.wait()
        others = [tasks.add.dispatch(1, n).job for n in range(5)]
        eventually(lambda jobs=others: all(row(j)["attempts"] for j in jobs))
        assert status_counts()[Status.RUNNING] == 1
        announcement.release()
    eventually(lambda: row(poison)["status"] == Status.FAILED)
    values = row(poison)
    assert (values["recoveries"], values["lost_alone"], values["attempts"]) == (3, 2, 0)
    assert values["errors"][-1]["exception_class"].endswith("WorkersLost")
    assert status_counts() == {Status.SUCCEEDED: 18, Status.FAILED: 1}
    for job in innocent:
        values = row(job)
        assert (values["recoveries"], values["lost_alone"]) == (1, 0)
        assert (values["claims"], values["attempts"]) == (2, 1)
    assert not Job.objects.filter(args__contains="1,").exclude(recoveries=0).exists()
    # No job needs a process of its own any more, so the extra process exits.
    eventually(lambda: len(process.children()) == 1)
    process.send(signal.SIGTERM)
    assert process.wait() == 0


@pytest.fixture
def tolerant_worker(worker_process):
    settings = {**SETTINGS, "ISOLATE_AFTER": 2, "MAX_RECOVERIES": 1}
    return lambda *arguments: worker_process(*arguments, settings=settings)


@pytest.mark.server
def test_jobs_of_lost_worker_run_side_by_side(tolerant_worker, announcement):
    for number in range(4):
        tasks.announce_then_wait.dispatch(announcement.path, number)
    process = tolerant_worker("--threads=4")
    for _ in range(4):
        announcement.wait()
    process.kill()
    assert expire_leases(Job.objects.all())
    process = tolerant_worker("--threads=4", "--drain")
    # No job can end until all have started.
    for _ in range(4):
        announcement.wait()
    announcement.release(4)
    assert process.wait() == 0
    values = Job.objects.values_list("status", "recoveries", "suspect")
    assert set(values) == {(Status.SUCCEEDED, 1, 0)}


def test_poison_job_is_isolated_after_second_crash_and_fails(
    tolerant_worker, announcement
):
    innocent, poison = (
        tasks.announce_then_wait.dispatch(announcement.path).job for _ in range(2)
    )
    process = tolerant_worker("--threads=2")
    for _ in range(2):
        [pid] = {announcement.wait(), announcement.wait()}
        os.kill(int(pid), signal.SIGKILL)
    announcement.wait()
    assert row(poison)["status"] == Status.PENDING
    announcement.release()
    for _ in range(2):
        os.kill(int(announcement.wait()), signal.SIGKILL)
    eventually(lambda: row(poison)["status"] == Status.FAILED)
    assert row(poison)["errors"][-1]["exception_class"].endswith("WorkersLost")
    values = Job.objects.values_list("status", "recoveries", "lost_alone")
    assert values.get(pk=poison.pk) == (Status.FAILED, 4, 2)
    assert values.get(pk=innocent.pk) == (Status.SUCCEEDED, 2, 0)
    process.send(signal.SIGTERM)
    assert process.wait() == 0


@pytest.mark.server
@pytest.mark.slow
def test_prefetched_jobs_are_not_blamed_for_poison_job(worker_process, announcement):
    """Many quick jobs are claimed and wait behind a poison job, while three long jobs run."""
    innocent = [
        tasks.announce_then_wait.dispatch(announcement.path, number).job
        for number in range(3)
    ]
    process = worker_process(
        *["--processes=1", "--threads=4", "--verbosity=0"],
        settings={
            "TASK_MODULES": [
                "tests.support.tasks.worker_tasks",
                "tests.support.tasks.claim_far_ahead",
            ]
        },
    )
    for _ in innocent:
        announcement.wait()
    # These jobs teach the worker that jobs are quick, so that it claims many in advance.
    first = [tasks.add.spec(0, number) for number in range(50)]
    done = [dispatch.job.pk for dispatch in Job.objects.dispatch_many(first)]
    eventually(
        lambda: Job.objects.filter(pk__in=done, status=Status.SUCCEEDED).count() == 50
    )
    specs = [tasks.add.spec(1, number) for number in range(1000)]
    poison, *others = Job.objects.dispatch_many(
        [worker_tasks.kill_own_process.spec(), *specs]
    )
    for _ in innocent:
        announcement.wait()
        announcement.release()
    eventually(lambda: row(poison.job)["status"] == Status.FAILED)
    behind = Job.objects.filter(pk__in=[other.job.pk for other in others])
    eventually(lambda: behind.filter(status=Status.SUCCEEDED).count() == 1000)
    assert behind.filter(claims=2).count() > 100
    assert not behind.exclude(recoveries=0, attempts=1, claims__lte=2).exists()
    eventually(lambda: not Job.objects.running().exists())
    for job in innocent:
        values = row(job)
        assert (values["status"], values["lost_alone"]) == (Status.SUCCEEDED, 0)
        assert (values["claims"], values["attempts"]) == (2, 1)
    assert status_counts() == {Status.SUCCEEDED: 1053, Status.FAILED: 1}
    process.send(signal.SIGTERM)
    assert process.wait() == 0


@pytest.mark.server
@pytest.mark.slow
def test_four_lost_nodes_do_not_fail_a_healthy_long_job(worker, announcement):
    jobs = [
        tasks.announce_then_wait.dispatch(announcement.path, word).job for word in "ab"
    ]
    for loss in range(4):
        process = worker("--threads=2")
        for _ in jobs[: 1 if loss else 2]:
            announcement.wait()
        process.kill()
        assert expire_leases(Job.objects.all())
    # Only the next claim counts the fourth loss.
    assert row(jobs[0])["recoveries"] == 3
    announcement.release(2)
    assert worker("--drain").wait() == 0
    assert [row(job)["status"] for job in jobs] == [Status.SUCCEEDED] * 2
    assert (row(jobs[0])["recoveries"], row(jobs[0])["attempts"]) == (4, 1)


@pytest.mark.parametrize("mode", ["--stop-after=8", "--in-process"])
def test_suspect_waits_for_other_jobs_if_no_extra_process_is_available(
    worker, announcement, mode
):
    """With --stop-after or --in-process, no extra process is started for a job that crashed."""
    lost = tasks.announce_then_wait.dispatch(announcement.path, "lost").job
    Job.objects.filter(pk=lost.pk).update(suspect=1, recoveries=1)
    long = tasks.announce_then_wait.dispatch(announcement.path, "long").job
    process = worker(mode, "--threads=3")
    assert announcement.wait().endswith(" long")
    # The suspect job is next, so no other job starts until it has run on its own.
    later = tasks.add.dispatch(1, 1).job
    announcement.release()
    assert announcement.wait().endswith(" lost")
    assert row(long)["status"] == Status.SUCCEEDED
    assert status_counts()[Status.RUNNING] == 1
    announcement.release()
    eventually(lambda: row(later)["status"] == Status.SUCCEEDED)
    assert row(lost)["status"] == Status.SUCCEEDED
    process.send(signal.SIGTERM)
    assert process.wait() == 0


@pytest.mark.slow
def test_children_dying_at_startup_are_restarted_with_backoff(worker_process):
    settings = {"TASK_MODULES": ["tests.support.tasks.dying_at_import"]}
    process = worker_process(settings=settings)
    process.wait_for("its replacement starts in 2 s")
    output = process.output.partition("its replacement starts in 2 s")[0]
    delays = re.findall(r"its replacement starts in ([\d.]+) s", output)
    # Check only the last delays, because a child that takes long to die resets the backoff.
    assert delays[-3:] == ["0", "0.5", "1"]
    assert output.count("exited with code 3") == len(delays) + 1
    process.send(signal.SIGTERM)
    assert process.wait() == 0
