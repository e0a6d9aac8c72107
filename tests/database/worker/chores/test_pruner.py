"""Tests for the worker's pruner thread and the lease that lets one worker prune."""

import logging
import threading

import pytest
from django.db import OperationalError

from django_leasequeue import clock
from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.actions import remove
from django_leasequeue.models import Duty, Job, Tally
from django_leasequeue.worker.chores.pruner import MaintenanceLease, Pruner
from django_leasequeue.worker.in_process import InProcessWorker
from django_leasequeue.worker.reporting.drain import DrainProgress
from django_leasequeue.worker.stopping import StopLevel
from tests.support.factories import JobFactory
from tests.support.helpers import eventually, in_thread, together
from tests.support.job_rows import row
from tests.support.workers import options
from tests.tasks import add

pytestmark = pytest.mark.django_db(transaction=True)
DAY = 24 * 3600


def prune_lease(holder, lease=60.0):
    return MaintenanceLease("prune", holder, "default", lease)


def create_old_jobs(count=1):
    for _ in range(count):
        JobFactory(succeeded=True, finished_at=DatabaseNow(-2 * DAY))


def expire_prune_lease():
    """Expire the lease on the "prune" duty."""
    rows = Duty.objects.filter(name="prune")
    assert rows.update(held_until=DatabaseNow(-1)) == 1


@pytest.fixture
def pruner(monkeypatch):
    """Return a factory for pruners that poll frequently and are closed on teardown."""
    monkeypatch.setattr(
        "django_leasequeue.worker.chores.pruner._PRUNE_INTERVAL_SECONDS", 0.02
    )
    started = []

    def start():
        instance = Pruner("default", "host:1")
        started.append(instance)
        instance.start()
        return instance

    yield start
    for instance in started:
        instance.close(60)
        assert not instance._thread.is_alive()


# --- The duty lease


def test_duty_has_one_holder_at_a_time():
    a, b = prune_lease("a"), prune_lease("b")
    assert a.acquire()
    assert not b.acquire()
    assert a.renew() and not b.renew()
    b.release(0)
    assert not b.acquire()
    a.release(0)
    assert not a.renew()
    assert b.acquire()


def test_duty_is_due_again_after_pause():
    a = prune_lease("a")
    assert a.acquire()
    a.release(3600)
    assert not a.acquire() and not prune_lease("b").acquire()
    Duty.objects.update(due_at=DatabaseNow(-1))
    assert prune_lease("b").acquire()


def test_expired_duty_lease_is_taken_over():
    """A holder that was merely slow can no longer renew or release the lease."""
    slow, other = prune_lease("slow"), prune_lease("other")
    assert slow.acquire()
    expire_prune_lease()
    assert not slow.renew()
    assert other.acquire()
    slow.release(0)
    assert other.renew()
    assert Duty.objects.get(name="prune").holder == "other"


@pytest.mark.parametrize("there", [True, False], ids=["there", "not yet made"])
def test_only_one_concurrent_worker_takes_duty(there):
    """The UPDATE that takes the lease must recheck that the duty is free."""
    for number in range(5):
        Duty.objects.all().delete()
        if there:
            assert prune_lease("first").acquire()
            prune_lease("first").release(0)
        taken = together(
            6, lambda n, number=number: prune_lease(f"{number}-{n}").acquire()
        )
        # Exactly one worker wins, even when the duty's row has to be created first.
        assert sum(taken) == 1


# --- The pruner thread


def test_pruner_deletes_old_jobs_and_logs(pruner, caplog):
    """Finished jobs are added to the per-minute tallies before they are deleted."""
    create_old_jobs(3)
    JobFactory(succeeded=True)
    with caplog.at_level(logging.INFO, "django_leasequeue.worker"):
        pruner()
        eventually(lambda: Job.objects.count() == 1)
        assert Tally.objects.exists()
        eventually(lambda: "Removed finished jobs: 3 succeeded." in caplog.text)
    eventually(lambda: Duty.objects.get(name="prune").holder == "")


@pytest.mark.parametrize(
    ("limit", "is_stopped", "skipped"),
    [(-1, False, 1), (-1, True, 0), (DAY, False, 0)],
    ids=["slow", "slow with a backlog", "fast"],
)
def test_slow_prune_postpones_the_next_full_one(
    monkeypatch, limit, is_stopped, skipped
):
    monkeypatch.setattr(
        "django_leasequeue.worker.chores.pruner._SLOW_PRUNE_SECONDS", limit
    )
    first, second = Pruner("default", "host:1"), Pruner("default", "host:2")
    if is_stopped:
        first._stop_event.set()
    create_old_jobs()
    first._prune_old_jobs()
    create_old_jobs()
    JobFactory(succeeded=True, finished_at=DatabaseNow(-DAY - 60))
    second._prune_old_jobs()
    assert Job.objects.count() == skipped
    Duty.objects.update(due_at=DatabaseNow(-1))
    second._prune_old_jobs()
    assert not Job.objects.exists()


def test_pruner_waits_while_another_worker_holds_duty(pruner):
    assert prune_lease("another").acquire()
    create_old_jobs()
    polls = threading.Semaphore(0)
    instance = pruner()
    real = instance._maintenance_lease.acquire
    instance._maintenance_lease.acquire = lambda: (real(), polls.release())[0]
    for _ in range(3):
        assert polls.acquire(timeout=60)
    assert Job.objects.count() == 1
    expire_prune_lease()
    eventually(lambda: not Job.objects.exists())


def test_prune_error_is_logged_and_retried(pruner, monkeypatch, caplog):
    """A failed prune is retried and doesn't stop the thread."""
    real, job_counts = remove.prune, []

    def fail(*args, **options):
        if len(job_counts) < 3:
            job_counts.append(Job.objects.count())
            raise LookupError("as the test asked")
        return real(*args, **options)

    monkeypatch.setattr(remove, "prune", fail)
    create_old_jobs()
    pruner()
    eventually(lambda: not Job.objects.exists())
    assert job_counts == [1] * 3
    assert "Cannot prune, retrying" in caplog.text


def test_pruner_stops_between_batches(pruner, monkeypatch):
    """A stopped pruner deletes no more rows and releases the duty immediately."""
    monkeypatch.setattr(remove, "PRUNE_BATCH_SIZE", 2)
    create_old_jobs(7)
    instance = Pruner("default", "host:1")
    real = instance._pause_and_renew_lease

    def stopping():
        instance.stop()
        return real()

    monkeypatch.setattr(instance, "_pause_and_renew_lease", stopping)
    instance._prune_if_due()
    assert Job.objects.count() == 5
    assert prune_lease("another").acquire()


def test_pruner_stops_after_losing_duty(monkeypatch):
    monkeypatch.setattr(remove, "PRUNE_BATCH_SIZE", 2)
    monkeypatch.setattr(
        "django_leasequeue.worker.chores.pruner._LEASE_RENEWAL_INTERVAL_SECONDS", 0
    )
    create_old_jobs(9)
    instance = Pruner("default", "host:1")
    real, steps = instance._maintenance_lease.renew, []

    def keep():
        steps.append(Job.objects.count())
        if len(steps) == 2:
            expire_prune_lease()
            assert prune_lease("another").acquire()
        return real()

    monkeypatch.setattr(instance._maintenance_lease, "renew", keep)
    instance._prune_if_due()
    assert steps == [7, 5]
    assert Duty.objects.get(name="prune").holder == "another"


def test_long_prune_is_followed_by_long_pause(monkeypatch):
    now = [1000.0]
    monkeypatch.setattr(clock, "now", lambda: now[0])
    instance = Pruner("default", "host:1")
    monkeypatch.setattr(
        instance, "_prune_old_jobs", lambda: now.__setitem__(0, now[0] + 30)
    )
    pauses = []
    monkeypatch.setattr(instance._maintenance_lease, "release", pauses.append)
    instance._prune_if_due()
    assert pauses == [600]


def test_close_before_start():
    Pruner("default", "host:1").close(1)


def test_worker_prunes_while_running_jobs(monkeypatch):
    """The pruner thread starts and ends with the worker."""
    monkeypatch.setattr(
        "django_leasequeue.worker.chores.pruner._PRUNE_INTERVAL_SECONDS", 0.02
    )
    create_old_jobs(3)
    old_threads = set(threading.enumerate())
    worker = InProcessWorker(options(), DrainProgress())
    with in_thread(worker.run):
        eventually(lambda: not Job.objects.exists())
        job = add.dispatch(1, 2).job
        eventually(lambda: row(job)["status"] == "succeeded")
        worker.stop.request(StopLevel.GRACEFUL, "the test is done")
    new_threads = set(threading.enumerate()) - old_threads
    assert "leasequeue-pruner" not in {t.name for t in new_threads}


def test_prune_errors_do_not_stop_worker(monkeypatch):
    """The worker keeps running jobs even if the duty's row can't be read at all."""
    monkeypatch.setattr(
        "django_leasequeue.worker.chores.pruner._PRUNE_INTERVAL_SECONDS", 0.001
    )

    def fail(*args, **options):
        raise OperationalError("as the test asked")

    monkeypatch.setattr(MaintenanceLease, "acquire", fail)
    worker = InProcessWorker(options(), DrainProgress())
    with in_thread(worker.run):
        job = add.dispatch(1, 2).job
        eventually(lambda: row(job)["status"] == "succeeded")
        worker.stop.request(StopLevel.GRACEFUL, "the test is done")
