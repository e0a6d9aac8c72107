"""Tests that many worker processes share the jobs and run each one exactly once."""

import os
import re
import uuid
from collections import Counter

import pytest
from django.db import connection
from django.db.models import CharField
from django.db.models.functions import Cast

from django_leasequeue.models import Job
from django_leasequeue.states import Status
from django_leasequeue.tasks.queue_selection import QueueSelection
from django_leasequeue.worker.chores.heartbeat import generate_worker_name
from tests import tasks
from tests.models import Effect
from tests.support.helpers import DEADLINE, eventually, run_together
from tests.support.tasks import row_tasks, worker_tasks
from tests.support.workers import SETTINGS, gate, status_counts, with_worker_tasks

# The number of jobs in the eight-process test, which needs row locks.
JOB_COUNT = int(os.environ.get("LEASEQUEUE_TEST_JOBS", "2000"))


@pytest.fixture(autouse=True)
def registered_worker_tasks():
    with with_worker_tasks():
        yield


def running_jobs_by_worker():
    """Return the number of running jobs per worker."""
    return Counter(Job.objects.running().values_list("worker", flat=True))


def run_all(worker_process, tmp_path, jobs, processes, threads):
    """Drain `jobs` jobs that block on a gate until every process holds some.

    Return the recorded runs and the number of jobs that each worker held at the gate.
    """
    with gate(tmp_path) as closed_gate:
        specs = [worker_tasks.pass_gate.spec(closed_gate.path, n) for n in range(jobs)]
        Job.objects.dispatch_many(specs)
        process = worker_process(
            "--drain",
            f"--processes={processes}",
            f"--threads={threads}",
            "--verbosity=0",
            "--skip-checks",  # The test project's warnings don't matter here.
            settings=SETTINGS,
        )

        def all_hold():
            held = running_jobs_by_worker()
            assert process.is_running, process.output
            assert len(held) == processes, held
            return held

        # On a busy machine, starting many interpreters can take minutes.
        held = eventually(all_hold, 4 * DEADLINE)
        assert closed_gate.runs() == []
        closed_gate.open()
        code = process.wait(6 * DEADLINE)
        assert code == 0, process.output
        # The output has only the drain's progress lines, with no errors or warnings.
        lines = process.output.splitlines()
        assert lines[0] == f"Draining: {jobs} jobs are due."
        # On a busy machine, a stalled child process may release jobs that it claimed ahead.
        assert re.fullmatch(rf"Drained: {jobs} succeeded(, \d+ released)?\.", lines[-1])
        assert all(line.startswith("So far: ") for line in lines[1:-1]), lines
        return closed_gate.runs(), held


def assert_each_ran_once(runs, jobs, processes):
    assert sorted(int(job_number) for _, job_number in runs) == list(range(jobs))
    assert status_counts() == {Status.SUCCEEDED: jobs}
    # Don't check `claims`: a stalled process may have claimed jobs ahead and released them.
    assert set(Job.objects.values_list("attempts", "recoveries")) == {(1, 0)}
    assert len({pid for pid, _ in runs}) == processes


def test_two_processes_of_four_threads_run_400_jobs_once_each(worker_process, tmp_path):
    runs, held = run_all(worker_process, tmp_path, 400, processes=2, threads=4)
    assert_each_ran_once(runs, 400, processes=2)
    assert sum(held.values()) <= 8


@pytest.mark.slow
def test_eight_processes_run_thousands_of_jobs_once_each(worker_process, tmp_path):
    """While the gate is closed, all processes hold jobs at the same time."""
    if not connection.features.has_select_for_update:
        pytest.skip("SQLite doesn't share its write lock evenly among eight processes")
    runs, held = run_all(worker_process, tmp_path, JOB_COUNT, processes=8, threads=16)
    assert_each_ran_once(runs, JOB_COUNT, processes=8)
    assert len(held) == 8


def test_200_jobs_get_their_own_rows(worker_process):
    settings = {"TASK_MODULES": [row_tasks.__name__]}
    Effect.objects.bulk_create(Effect(name="old") for _ in range(200))
    rows = [*Effect.objects.all()]
    kinds = row_tasks.describe, row_tasks.describe_atomically, row_tasks.describe_async
    with with_worker_tasks(**settings):
        added = Job.objects.dispatch_many(
            kinds[row.pk % 3].spec(row, row_tasks.Label("Row")) for row in rows
        )
    Effect.objects.update(name=Cast("pk", CharField()))
    process = worker_process("--drain", "--processes=2", settings=settings)
    assert process.wait(4 * DEADLINE) == 0, process.output
    expected = [row_tasks.Label(f"Row {row.pk}") for row in rows]
    assert [job.wait(0) for job, _ in added] == expected


def test_concurrent_claims_never_share_a_job():
    specs = [worker_tasks.add_async.spec(n, 1) for n in range(400)]
    Job.objects.dispatch_many(specs)

    def claim_all():
        claimed_ids, name = [], generate_worker_name()
        while True:
            claim = Job.objects.claim(QueueSelection(), 7, uuid.uuid4(), name)
            if not claim.jobs and (
                claim.seconds_until_due is None or claim.seconds_until_due > 0
            ):
                return claimed_ids
            claimed_ids += [job.id for job in claim.jobs]

    taken = run_together([claim_all] * 8)
    ids = [job_id for claimed_ids in taken for job_id in claimed_ids]
    assert len(ids) == len(set(ids)) == 400
    assert status_counts() == {Status.RUNNING: 400}


def wait_for_run_pids(announcement, number):
    """Wait for `number` runs to start and return the set of their process ids."""
    return {announcement.wait().split()[0] for _ in range(number)}


@pytest.mark.slow
def test_nothing_is_claimed_ahead_of_slow_jobs(worker_process, announcement):
    """An idle second worker gets the next slow job, which no other worker claimed before."""
    first = worker_process("--threads=1", settings=SETTINGS)
    for number in range(3):
        worker_tasks.run_slowly.dispatch(number)
    eventually(lambda: status_counts() == {Status.SUCCEEDED: 3})
    second = worker_process("--threads=1", settings=SETTINGS)
    second.wait_for("is ready as worker")
    specs = [tasks.announce_then_wait.spec(announcement.path) for _ in range(2)]
    slow = [dispatch.job.pk for dispatch in Job.objects.dispatch_many(specs)]
    assert len(wait_for_run_pids(announcement, 2)) == 2
    assert not Job.objects.filter(pk__in=slow).exclude(claims=1).exists()
    announcement.release(2)
    eventually(lambda: status_counts() == {Status.SUCCEEDED: 5})
    assert first.is_running


@pytest.mark.slow
def test_jobs_claimed_ahead_of_slow_job_are_released(worker_process, announcement):
    """A worker that expected fast jobs releases those that it can't start soon."""
    worker_process("--threads=1", settings=SETTINGS)
    quick = Job.objects.dispatch_many([tasks.add.spec(1, n) for n in range(50)])
    eventually(lambda: status_counts() == {Status.SUCCEEDED: len(quick)})
    specs = [tasks.announce_then_wait.spec(announcement.path) for _ in range(5)]
    slow = [dispatch.job.pk for dispatch in Job.objects.dispatch_many(specs)]
    announcement.wait()
    eventually(lambda: status_counts()[Status.PENDING] == 4)
    other = worker_process("--threads=4", settings=SETTINGS)
    assert len(wait_for_run_pids(announcement, 4)) == 1
    announcement.release(5)
    eventually(lambda: status_counts() == {Status.SUCCEEDED: 55})
    rows = Job.objects.filter(pk__in=slow)
    assert not rows.exclude(attempts=1, recoveries=0).exists()
    assert other.is_running
