"""Child processes are recycled (replaced by new ones) between jobs, without losing any job."""

import os
import signal
from collections import Counter

import pytest

from django_leasequeue.models import Job
from django_leasequeue.states import Status
from tests import tasks
from tests.support.helpers import eventually
from tests.support.job_rows import row
from tests.support.tasks import worker_tasks
from tests.support.workers import gate, status_counts, with_worker_tasks


@pytest.fixture(autouse=True)
def register_tasks():
    with with_worker_tasks():
        yield


@pytest.fixture
def run_recorder(tmp_path):
    """Yield an open Gate, which records the process that ran each job passing through it."""
    with gate(tmp_path) as open_gate:
        open_gate.open()
        yield open_gate


def dispatch_recording_jobs(runs, number):
    return [
        worker_tasks.pass_gate.dispatch(runs.path, "ran").job for _ in range(number)
    ]


def stop(process):
    process.send(signal.SIGTERM)
    assert process.wait() == 0


@pytest.mark.slow
def test_each_child_runs_at_most_max_jobs(worker, run_recorder):
    dispatch_recording_jobs(run_recorder, 12)
    process = worker("--processes=1", "--threads=2", "--max-jobs=5", "--drain")
    assert process.wait() == 0
    counts = Counter(pid for pid, _ in run_recorder.runs())
    assert sum(counts.values()) == 12
    assert max(counts.values()) <= 5
    # There can be more than three children if a claimed job didn't start in time and was released.
    assert len(counts) >= 3
    ran = set(Job.objects.values_list("status", "attempts", "recoveries"))
    assert ran == {("succeeded", 1, 0)}
    assert "was lost" not in process.output
    assert "stopped claiming jobs: it has run" in process.output


@pytest.mark.slow
def test_long_job_continues_while_replacement_child_runs(
    worker, announcement, run_recorder
):
    """The job is neither stopped nor repeated, and at most two child processes exist at a time."""
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    process = worker(
        "--processes=1", "--threads=2", "--max-jobs=2", "--shutdown-timeout=0"
    )
    old = announcement.wait()
    for number in (2, 4, 6):
        dispatch_recording_jobs(run_recorder, 2)
        eventually(lambda number=number: len(run_recorder.runs()) == number)
        assert len(process.children()) <= 2
    # The long job counts as one of the first child's two jobs.
    assert Counter(pid for pid, _ in run_recorder.runs())[old] <= 1
    assert row(job)["status"] == Status.RUNNING
    announcement.release()
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)
    assert (row(job)["claims"], row(job)["recoveries"]) == (1, 0)
    eventually(lambda: int(old) not in process.children())
    dispatch_recording_jobs(run_recorder, 2)
    eventually(lambda: len(run_recorder.runs()) == 8)
    stop(process)
    assert status_counts() == {Status.SUCCEEDED: 9}


@pytest.mark.slow
def test_job_is_recovered_if_retiring_child_is_killed(
    worker, announcement, run_recorder
):
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    process = worker("--processes=1", "--threads=2", "--max-jobs=2", "--drain")
    old = int(announcement.wait())
    dispatch_recording_jobs(run_recorder, 1)
    eventually(lambda: len(process.children()) == 2)
    os.kill(old, signal.SIGKILL)
    assert int(announcement.wait()) != old
    announcement.release()
    assert process.wait() == 0
    assert (row(job)["status"], row(job)["claims"]) == (Status.SUCCEEDED, 2)
    assert status_counts() == {Status.SUCCEEDED: 2}


def test_shutdown_waits_for_retiring_and_replacement_child(
    worker, announcement, run_recorder
):
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    process = worker(
        "--processes=1", "--threads=2", "--max-jobs=2", "--shutdown-timeout=600"
    )
    announcement.wait()
    dispatch_recording_jobs(run_recorder, 1)
    eventually(lambda: process.output.count("is ready as worker") == 2)
    process.send(signal.SIGTERM)
    eventually(lambda: len(process.children()) == 1)
    announcement.release()
    assert process.wait() == 0
    assert (row(job)["status"], row(job)["claims"]) == (Status.SUCCEEDED, 1)


@pytest.mark.slow
def test_child_exceeding_max_memory_is_replaced(worker, announcement, run_recorder):
    """A child is only replaced after it has run a job, and its running jobs always finish first."""
    job = worker_tasks.leak_memory.dispatch(announcement.path, 200).job
    process = worker("--processes=1", "--threads=2", "--max-memory=200")
    old = announcement.wait()
    dispatch_recording_jobs(run_recorder, 1)
    process.wait_for("stopped claiming jobs: it uses more than 200 MiB of memory")
    eventually(lambda: len(process.children()) == 2)
    dispatch_recording_jobs(run_recorder, 3)
    eventually(lambda: len(run_recorder.runs()) == 4)
    assert old not in {pid for pid, _ in run_recorder.runs()[1:]}
    assert row(job)["status"] == Status.RUNNING
    announcement.release()
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)
    assert row(job)["claims"] == 1
    eventually(lambda: len(process.children()) == 1)
    stop(process)
    assert "was lost" not in process.output
