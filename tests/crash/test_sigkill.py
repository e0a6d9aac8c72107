"""Real workers that are killed with SIGKILL."""

import os
import signal
from pathlib import Path

import pytest

from django_leasequeue.models import Job, Worker
from django_leasequeue.states import Status
from tests import tasks
from tests.models import Effect
from tests.support.helpers import eventually
from tests.support.job_rows import expire, row
from tests.support.processes import is_alive
from tests.support.tasks import worker_tasks
from tests.support.workers import expire_leases, with_worker_tasks

pytestmark = pytest.mark.server


@pytest.fixture(autouse=True)
def register_tasks():
    with with_worker_tasks():
        yield


def stop(process):
    process.send(signal.SIGTERM)
    assert process.wait() == 0


@pytest.mark.spread
@pytest.mark.preloaded
def test_killed_childs_job_runs_again_and_other_child_is_unaffected(
    worker, announcement
):
    for word in ("a", "b"):
        tasks.announce_then_wait.dispatch(announcement.path, word)
    process = worker("--processes=2", "--threads=1")
    pids = dict(reversed(announcement.wait().split()) for _ in range(2))
    assert pids["a"] != pids["b"]
    os.kill(int(pids["a"]), signal.SIGKILL)
    pid, word = announcement.wait().split()
    assert word == "a"
    assert pid not in pids.values()
    killed = Job.objects.get(args__contains='"a"')
    sibling = Job.objects.exclude(pk=killed.pk).get()
    assert (killed.status, killed.recoveries) == (Status.RUNNING, 1)
    assert (killed.attempts, killed.claims) == (0, 2)
    assert "killed by SIGKILL" in killed.errors[-1]["message"]
    assert (sibling.recoveries, sibling.claims) == (0, 1)
    announcement.release(2)
    eventually(lambda: Job.objects.filter(status=Status.SUCCEEDED).count() == 2)
    stop(process)
    assert row(sibling)["claims"] == 1
    assert "was lost: killed by SIGKILL. Its jobs are recovered" in process.output
    assert f"Recovered: job {killed.id} (killed by SIGKILL)." in process.output


@pytest.mark.slow
def test_job_killed_while_running_does_not_expire(worker, announcement):
    expiring = tasks.announce_then_wait.using(expires=3600)
    ran, waited = (expiring.dispatch(announcement.path, word).job for word in "ab")
    process = worker("--processes=1", "--threads=1")
    child = int(announcement.wait().split()[0])
    expire(ran, waited)
    os.kill(child, signal.SIGKILL)
    assert announcement.wait().split()[1] == "a"
    announcement.release()
    eventually(lambda: Job.objects.finished().count() == 2)
    stop(process)
    assert row(ran)["status"] == Status.SUCCEEDED
    assert (row(waited)["status"], row(waited)["claims"]) == (Status.CANCELLED, 0)


@pytest.mark.spread
@pytest.mark.preloaded
def test_killed_childs_job_becomes_pending_without_a_claim(worker, announcement):
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    # Use a long shutdown timeout, because releasing the job can take a while on a busy machine.
    process = worker("--processes=1", "--stop-after=1", "--shutdown-timeout=600")
    child = int(announcement.wait())
    # Stop the supervisor before killing the child, so that it starts no replacement.
    process.send(signal.SIGTERM)
    process.wait_for("The worker is stopping")
    os.kill(child, signal.SIGKILL)
    assert process.wait() == 0
    values = row(job)
    assert (values["status"], values["recoveries"]) == (Status.PENDING, 1)
    assert "killed by SIGKILL" in values["errors"][-1]["message"]
    assert values["processing_token"] is None
    events = [(event.kind, event.data.get("how")) for event in job.timeline()]
    assert events[1:] == [("claimed", None), ("worker_lost", "killed by SIGKILL")]


@pytest.mark.slow
def test_killed_idle_child_is_reaped_and_replaced(worker):
    process = worker("--processes=2")
    eventually(lambda: process.output.count("is ready as worker") == 2)
    before = process.children()
    os.kill(before[0], signal.SIGKILL)
    eventually(lambda: process.output.count("is ready as worker") == 3)
    after = process.children()
    assert len(after) == 2
    assert before[1] in after
    assert not Path(f"/proc/{before[0]}").exists()
    stop(process)


@pytest.mark.spread
@pytest.mark.preloaded
def test_children_of_killed_supervisor_stop(worker, announcement):
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    process = worker("--processes=2", "--threads=1", "--shutdown-timeout=600")
    announcement.wait()
    eventually(lambda: Worker.objects.count() == 2)
    children = process.children()
    process.send(signal.SIGKILL)
    assert process.wait() == -signal.SIGKILL
    # The idle child exits immediately and the busy one finishes its job first. With the
    # supervisor dead, each child must delete its own Worker row.
    eventually(lambda: [is_alive(pid) for pid in children].count(True) == 1)
    assert [worker_row.name for worker_row in Worker.objects.all()] == [
        row(job)["worker"]
    ]
    assert row(job)["status"] == Status.RUNNING
    announcement.release()
    eventually(lambda: not any(is_alive(pid) for pid in children))
    assert row(job)["status"] == Status.SUCCEEDED
    assert not Worker.objects.exists()
    assert "The supervisor is gone" in process.output


@pytest.mark.spread
@pytest.mark.preloaded
def test_orphaned_child_releases_job_after_shutdown_timeout(worker, announcement):
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    process = worker("--shutdown-timeout=0.2")
    child = int(announcement.wait())
    process.send(signal.SIGKILL)
    eventually(lambda: not is_alive(child))
    values = row(job)
    assert (values["status"], values["recoveries"]) == (Status.PENDING, 0)


@pytest.mark.core
def test_job_of_killed_worker_is_recovered_when_lease_expires(worker, announcement):
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    process = worker()
    announcement.wait()
    process.kill()
    assert row(job)["status"] == Status.RUNNING
    other = tasks.add.dispatch(1, 1).job
    assert worker("--drain").wait() == 0
    assert row(other)["status"] == Status.SUCCEEDED
    assert (row(job)["status"], row(job)["claims"]) == (Status.RUNNING, 1)

    assert expire_leases(Job.objects.all()) == 1
    announcement.release()
    assert worker("--drain").wait() == 0
    values = row(job)
    assert values["status"] == Status.SUCCEEDED
    assert (values["recoveries"], values["attempts"], values["claims"]) == (1, 1, 2)
    events = [event.kind for event in job.timeline()]
    assert events[1:] == ["claimed", "worker_lost", "claimed", "succeeded"]


def test_job_that_kills_an_in_process_worker_is_named_by_its_recovery(worker):
    with with_worker_tasks():
        job = worker_tasks.kill_own_process.dispatch().job
    assert worker("--in-process").wait() == -signal.SIGKILL
    expire_leases(Job.objects.all())
    worker().wait_for(f"Job {job.pk}: recovered")


@pytest.mark.slow
def test_idle_worker_recovers_expired_lease_automatically(worker, announcement):
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    killed = worker()
    announcement.wait()
    killed.kill()
    process = worker()
    process.wait_for("is ready as worker")
    expire_leases(Job.objects.all())
    announcement.wait()
    announcement.release()
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)
    stop(process)


@pytest.mark.core
def test_killed_atomic_task_is_rolled_back_and_runs_again(worker, announcement):
    job = worker_tasks.write_then_wait.dispatch(announcement.path, "effect").job
    process = worker("--threads=1")
    child = int(announcement.wait().split()[0])
    os.kill(child, signal.SIGKILL)
    new_child = int(announcement.wait().split()[0])
    assert new_child != child
    assert row(job)["recoveries"] == 1
    assert not Effect.objects.exists()
    announcement.release()
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)
    assert Effect.objects.get().pid == new_child
    stop(process)
