"""Real workers that are frozen (SIGSTOP) until their leases expire, or whose clocks are wrong."""

import os
import signal

import pytest

from django_leasequeue.models import Job, Worker
from django_leasequeue.states import Status
from tests import tasks
from tests.support.helpers import eventually
from tests.support.job_rows import row
from tests.support.processes import freeze, thaw
from tests.support.tasks import worker_tasks
from tests.support.workers import SETTINGS, expire_leases, with_worker_tasks

# A lease is renewed after a third of its duration, here every two seconds.
SHORT_LEASE_SETTINGS = {**SETTINGS, "LEASE": 6, "SAFETY_BUFFER": 1}


@pytest.fixture(autouse=True)
def register_tasks():
    with with_worker_tasks():
        yield


@pytest.mark.server
@pytest.mark.core
def test_resumed_worker_discards_stale_outcome_and_takes_new_jobs(
    worker_process, announcement
):
    """The worker is frozen during a job, and another worker finishes that job before it resumes."""
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    frozen_worker = worker_process(settings=SETTINGS)
    announcement.wait()
    freeze(*frozen_worker.all_pids())
    expire_leases(Job.objects.all())
    other = worker_process("--drain", settings=SETTINGS)
    announcement.wait()
    announcement.release()
    assert other.wait() == 0
    before = row(job)
    assert (before["status"], before["recoveries"]) == (Status.SUCCEEDED, 1)
    thaw(*frozen_worker.all_pids())
    announcement.release()
    frozen_worker.wait_for("its outcome is discarded")
    assert row(job) == before
    # The log line that reports the discarded outcome names both workers.
    [line] = [
        text for text in frozen_worker.output.splitlines() if "is discarded" in text
    ]
    assert before["worker"] in line
    assert before["worker_ids"].split()[0] in line
    later = tasks.record_effect.dispatch("later").job
    eventually(lambda: row(later)["status"] == Status.SUCCEEDED)
    frozen_worker.send(signal.SIGTERM)
    assert frozen_worker.wait() == 0


@pytest.mark.server
@pytest.mark.parametrize("mode", ["--processes=1", "--in-process"])
@pytest.mark.slow
def test_resumed_worker_detects_lost_lease_at_next_renewal(
    worker_process, announcement, mode
):
    """The loss is detected while the other worker still runs the job, long before the
    lease would expire by the resumed worker's own clock.
    """
    other = worker_process("--queues=other", settings={**SETTINGS, "LEASE": 600})
    other.wait_for("is ready as worker")
    job = worker_tasks.wait_until_lease_lost.dispatch(announcement.path).job
    frozen_worker = worker_process(mode, settings={**SHORT_LEASE_SETTINGS, "LEASE": 30})
    first = announcement.wait().split()[0]
    freeze(*frozen_worker.all_pids())
    # Move the job to the queue of the other worker, which is already running and so
    # claims it immediately.
    Job.objects.filter(pk=job.pk).update(queue="other")
    expire_leases(Job.objects.all())
    assert announcement.wait().split()[0] != first
    thaw(*frozen_worker.all_pids())
    assert announcement.wait() == "lost"
    frozen_worker.wait_for("was lost: the job is now held by")
    frozen_worker.wait_for("its outcome is discarded")
    [line] = [
        text for text in frozen_worker.output.splitlines() if "is discarded" in text
    ]
    names = row(job)["worker_ids"].split()
    assert len(names) == 2
    assert all(name in line for name in names)
    assert row(job)["claims"] == 2
    Job.objects.filter(pk=job.pk).delete()
    for process in (frozen_worker, other):
        process.kill()


def test_briefly_stopped_child_keeps_its_job(worker_process, announcement):
    """The child resumes before the supervisor notices the stop and ceases to renew its leases."""
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    process = worker_process(settings=SETTINGS)
    child = int(announcement.wait())
    os.kill(child, signal.SIGSTOP)
    announcement.release()
    os.kill(child, signal.SIGCONT)
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)
    assert (row(job)["claims"], row(job)["recoveries"]) == (1, 0)
    process.send(signal.SIGTERM)
    assert process.wait() == 0


def test_leases_of_stopped_child_are_not_renewed(worker_process, announcement):
    """Another worker runs the job when its lease expires, although the supervisor is healthy."""
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    # Use one thread. With more, the child could claim the job again itself if the lease
    # expired before the child is stopped.
    process = worker_process(
        "--processes=1", "--threads=1", settings=SHORT_LEASE_SETTINGS
    )
    child = int(announcement.wait())
    freeze(child)
    process.wait_for("was stopped by a signal")
    eventually(lambda: Job.objects.expired().exists())
    other = worker_process("--drain", settings=SETTINGS)
    announcement.wait()
    announcement.release()
    assert other.wait() == 0
    before = row(job)
    assert (before["status"], before["recoveries"]) == (Status.SUCCEEDED, 1)
    thaw(child)
    announcement.release()
    process.wait_for("its outcome is discarded")
    process.wait_for("was resumed")
    assert row(job) == before
    process.send(signal.SIGTERM)
    assert process.wait() == 0


@pytest.mark.server
@pytest.mark.slow
@pytest.mark.parametrize("step", ["3600", "back and forth"])
def test_wrong_worker_clock_does_not_affect_leases(worker_process, announcement, step):
    """No valid lease is treated as expired, and no expired one is missed. See apps.skew_clock."""
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    healthy = worker_process(settings=SETTINGS)
    announcement.wait()
    wrong_clock_env = {"LEASEQUEUE_TEST_CLOCK": step}
    other = tasks.record_effect.dispatch("other").job
    assert worker_process("--drain", settings=SETTINGS, env=wrong_clock_env).wait() == 0
    assert (row(job)["status"], row(job)["claims"]) == (Status.RUNNING, 1)
    assert row(other)["status"] == Status.SUCCEEDED
    freeze(*healthy.all_pids())
    expire_leases(Job.objects.all())
    Worker.objects.all().delete()  # Recovery must not depend on the Worker table.
    late = worker_process("--drain", settings=SETTINGS, env=wrong_clock_env)
    announcement.wait()
    announcement.release()
    assert late.wait() == 0
    assert (row(job)["status"], row(job)["recoveries"]) == (Status.SUCCEEDED, 1)
