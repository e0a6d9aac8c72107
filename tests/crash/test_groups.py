"""Real workers running jobs that wait for a group or for other jobs (followers)."""

import os
import signal

import pytest

from django_leasequeue import chain
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.states import Status
from tests import tasks
from tests.support.helpers import DEADLINE, eventually
from tests.support.job_rows import claim, row
from tests.support.workers import with_worker_tasks


@pytest.fixture(autouse=True)
def register_tasks():
    with with_worker_tasks():
        yield


def dispatch_after_group(group):
    return tasks.add.using(after_group=group).dispatch(1, 2).job


def assert_ran_once(job):
    values = row(job)
    # Don't check `claims`: a delayed process may have claimed the job in advance and released it.
    ran = values["attempts"], values["recoveries"]
    assert (values["status"], *ran) == (Status.SUCCEEDED, 1, 0)


@pytest.mark.slow
def test_group_finished_by_two_children_starts_follower_once(worker):
    """The last job of each group of short jobs may finish in either child process."""
    jobs = []
    for number in range(20):
        group = f"g{number}"
        for _ in range(4):
            tasks.add.using(group=group).dispatch(1, 2)
        jobs.append(dispatch_after_group(group))
    process = worker("--processes=2", "--threads=2", "--drain")
    assert process.wait() == 0
    assert not Job.objects.exclude(status=Status.SUCCEEDED).exists()
    for job in jobs:
        assert_ran_once(job)


@pytest.mark.slow
def test_group_finishes_when_its_last_job_keeps_killing_its_worker(
    worker, announcement
):
    """The group counts as finished once the crashing job has been marked as failed."""
    tasks.announce_then_wait.using(group="g").dispatch(announcement.path)
    job = dispatch_after_group("g")
    process = worker("--processes=1", "--threads=1")
    for _ in range(4):
        pid = int(announcement.wait())
        assert row(job)["blocked"]
        os.kill(pid, signal.SIGKILL)
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)
    assert Job.objects.group("g").counts()["failed"] == 1
    assert process.is_running


def test_follower_starts_if_worker_dies_before_checking_followers(worker):
    """The next worker to start checks the followers that the dead worker left blocked."""
    tasks.add.using(group="g").dispatch(1, 2)
    job = dispatch_after_group("g")
    Job.objects.settle([(claimed_job, Succeeded()) for claimed_job in claim()])
    assert row(job)["blocked"]
    worker("--in-process")
    assert Job.objects.get(pk=job.pk).wait(DEADLINE) == 3
    assert_ran_once(job)


def test_stopping_worker_unblocks_follower_of_its_last_job(worker, announcement):
    """The stopping worker claims no more jobs, but leaves the follower ready for the next one."""
    tasks.announce_then_wait.using(group="g").dispatch(announcement.path)
    job = dispatch_after_group("g")
    process = worker("--processes=1", "--shutdown-timeout=600")
    announcement.wait()
    process.send(signal.SIGTERM)
    process.wait_for("stopped claiming jobs: SIGTERM.")
    announcement.release()
    assert process.wait() == 0
    assert (row(job)["status"], row(job)["blocked"]) == (Status.PENDING, 0)


def test_idle_worker_runs_follower_soon_after_group_is_cancelled(worker):
    later = tasks.add.using(group="g", delay=3600).dispatch(1, 2).job
    job = dispatch_after_group("g")
    worker("--in-process").wait_for("is running jobs in this process")
    Job.objects.filter(pk=later.pk).cancel()
    assert Job.objects.get(pk=job.pk).wait(DEADLINE) == 3


@pytest.mark.slow
def test_two_children_drain_chains_begun_by_a_dead_worker(worker):
    """The dead worker stored the first outcomes, but never checked their followers."""
    spec = tasks.add.spec(1, 2)
    chains = [
        Job.objects.dispatch_many(chain(spec, [spec] * 3, spec, spec)) for _ in range(5)
    ]
    Job.objects.settle([(claimed_job, Succeeded()) for claimed_job in claim()])
    assert worker("--processes=2", "--threads=2", "--drain").wait() == 0
    for *before, (last, _) in chains:
        assert_ran_once(last)
        ends = [row(job)["finished_at"] for job, _ in before]
        assert max(ends) <= row(last)["started_at"]


def test_a_follower_waits_while_its_predecessor_is_recovered(worker, announcement):
    first = tasks.announce_then_wait.dispatch(announcement.path)
    job, _ = tasks.add.using(after=first).dispatch(1, 2)
    worker("--processes=1", "--threads=1")
    os.kill(int(announcement.wait()), signal.SIGKILL)
    announcement.wait()
    assert row(job)["blocked"]
    announcement.release()
    assert job.wait(DEADLINE) == 3
    assert_ran_once(job)
