"""Tests that idle worker processes are woken for new jobs without polling."""

import os
import signal
from datetime import timedelta

import pytest
from django.db import connection, transaction
from django.utils import timezone

from django_leasequeue import db
from django_leasequeue.models import Job, Queue, Worker
from django_leasequeue.states import Status
from tests.support.databases.drivers import skip_with_psycopg2
from tests.support.helpers import DEADLINE, eventually
from tests.support.job_rows import row
from tests.support.notify_listeners import (
    all_sessions_idle,
    listener_pids,
    open_listening_session,
    read_payloads,
)
from tests.support.tasks.worker_tasks import pass_gate
from tests.support.workers import SETTINGS, gate, with_worker_tasks
from tests.tasks import add

pytestmark = skip_with_psycopg2
# The poll interval is far longer than any wait in these tests, so polling can't make one pass.
RARE_POLL_SETTINGS = {**SETTINGS, "POLL_INTERVAL": 10 * DEADLINE}


@pytest.fixture(autouse=True)
def registered_worker_tasks():
    if connection.vendor == "postgresql":
        # Wait until the server has noticed that the previous test's worker is gone.
        eventually(lambda: not listener_pids())
    with with_worker_tasks():
        yield


@pytest.fixture
def start_idle_worker(worker_process):
    """Return a function that starts a rarely polling worker and waits until it is idle."""

    def start(*arguments, **settings):
        process = worker_process(
            *arguments, settings={**RARE_POLL_SETTINGS, **settings}
        )
        wait_for_success(process, add.dispatch(1, 2).job)
        if connection.vendor == "postgresql":
            eventually(listener_pids)
        return process

    return start


def wait_for_success(process, job):
    def succeeded():
        assert process.is_running, process.output
        values = row(job)
        assert values["status"] == Status.SUCCEEDED, values
        return True

    eventually(succeeded)


@pytest.mark.parametrize("mode", ["--processes=1", "--in-process"])
def test_each_dispatch_wakes_idle_worker(start_idle_worker, mode):
    process = start_idle_worker(mode)
    for number in range(3):
        wait_for_success(process, add.dispatch(number, 2).job)
    many = Job.objects.dispatch_many([add.spec(1, number) for number in range(20)])
    for dispatched in many:
        wait_for_success(process, dispatched.job)


def test_dispatch_in_transaction_wakes_worker_on_commit(start_idle_worker):
    process = start_idle_worker()
    with transaction.atomic():
        job = add.dispatch(1, 2).job
        if connection.vendor == "postgresql":
            # By now the worker would have received any premature notification.
            eventually(listener_pids)
        assert row(job)["claims"] == 0
    wait_for_success(process, job)


def test_delayed_job_starts_when_due(start_idle_worker):
    """The dispatch wakes the worker, which then sleeps until the job is due."""
    process = start_idle_worker()
    job = add.using(delay=0.5).dispatch(1, 2).job
    wait_for_success(process, job)
    values = row(job)
    assert values["started_at"] >= values["run_at"]


@pytest.mark.slow
def test_manual_update_of_run_at_wakes_worker(start_idle_worker):
    """Any UPDATE that makes a job due wakes the worker, whichever program runs it."""
    process = start_idle_worker()
    job = add.using(delay=3600).dispatch(1, 2).job
    assert row(job)["status"] == Status.PENDING
    Job.objects.filter(pk=job.pk).update(run_at=db.DatabaseNow())
    wait_for_success(process, job)


@pytest.mark.slow
def test_queue_change_wakes_worker(start_idle_worker):
    """The job was already due, but in a queue that the worker doesn't serve."""
    process = start_idle_worker("--queues=default")
    job = add.using(queue="mail").dispatch(1, 2).job
    wait_for_success(process, add.dispatch(1, 2).job)
    assert row(job)["claims"] == 0
    if connection.vendor == "postgresql":
        eventually(all_sessions_idle)
    Job.objects.filter(pk=job.pk).change(queue="default")
    wait_for_success(process, job)


@pytest.mark.slow
def test_resuming_queue_wakes_worker(start_idle_worker):
    """The worker wakes although the job's own row hasn't changed."""
    process = start_idle_worker()
    Queue.objects.pause("mail")
    job = add.using(queue="mail").dispatch(1, 2).job
    wait_for_success(process, add.dispatch(1, 2).job)
    assert row(job)["claims"] == 0
    if connection.vendor == "postgresql":
        eventually(all_sessions_idle)
    Queue.objects.resume("mail")
    wait_for_success(process, job)


@pytest.mark.slow
def test_without_notify_no_worker_listens(worker_process):
    if connection.vendor != "postgresql":
        pytest.skip("Requires PostgreSQL's LISTEN/NOTIFY")
    off = {**SETTINGS, "NOTIFY": False, "POLL_INTERVAL": 0.05}
    process = worker_process("--processes=1", settings=off)
    for number in range(3):
        wait_for_success(process, add.dispatch(number, 2).job)
        assert listener_pids() == set()
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'LISTEN%%'"
            " AND datname = current_database()"
        )
        assert cursor.fetchone() == (0,)


def test_disconnected_listener_reconnects(start_idle_worker):
    if connection.vendor != "postgresql":
        pytest.skip("Requires PostgreSQL's LISTEN/NOTIFY")
    process = start_idle_worker()
    [former] = eventually(listener_pids)
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_terminate_backend(%s)", [former])
    eventually(lambda: listener_pids() - {former})
    for number in range(3):
        wait_for_success(process, add.dispatch(number, 2).job)


def test_killed_worker_no_longer_counts_as_listening(start_idle_worker):
    """The worker's lock belongs to its database session, which ends with the process."""
    if connection.vendor != "postgresql":
        pytest.skip("Requires PostgreSQL's LISTEN/NOTIFY")
    process = start_idle_worker("--in-process")
    assert len(eventually(listener_pids)) == 1
    os.kill(process.pid, signal.SIGKILL)
    eventually(lambda: not listener_pids())


@pytest.mark.slow
def test_two_idle_workers_share_new_jobs(start_idle_worker):
    first, second = start_idle_worker(), start_idle_worker()
    jobs = [add.dispatch(number, 2).job for number in range(20)]
    for job in jobs:
        wait_for_success(first, job)
    assert second.is_running, second.output
    # Don't check `claims`: a stalled process may have claimed a job ahead and released it.
    assert {(row(job)["attempts"], row(job)["recoveries"]) for job in jobs} == {(1, 0)}


def test_worker_announces_its_load_and_evicts_frozen_peer(worker_process, tmp_path):
    if connection.vendor != "postgresql":
        pytest.skip("Requires PostgreSQL's LISTEN/NOTIFY")
    with open_listening_session() as peer, gate(tmp_path) as closed:
        seen = []

        def read_announcements():
            seen.extend(read_payloads(peer, announcements=True))
            return seen

        def wait_for(announcement):
            eventually(lambda: announcement in read_announcements())
            del seen[: seen.index(announcement) + 1]

        process = worker_process("--processes=1", "--threads=2", settings=SETTINGS)
        worker, load = eventually(read_announcements).pop().split()
        assert load == "0"
        pass_gate.dispatch(closed.path, "first")
        wait_for(f"{worker} 1")
        pass_gate.dispatch(closed.path, "second")
        wait_for(worker)
        closed.open()
        wait_for(f"{worker} 0")

        def is_evicted():
            # The latest announcement ranks first.
            peer.announce("frozen 0")
            job = add.using(run_at=timezone.now() - timedelta(hours=1)).dispatch(1, 2)
            wait_for_success(process, job.job)
            return "evict:frozen" in read_announcements()

        eventually(is_evicted)


@pytest.mark.slow
def test_job_does_not_wait_for_long_poll_interval_behind_dead_peer(start_idle_worker):
    if connection.vendor != "postgresql":
        pytest.skip("Requires PostgreSQL's LISTEN/NOTIFY")
    process = start_idle_worker("--in-process")
    eventually(all_sessions_idle)
    with open_listening_session() as peer:
        peer.announce("dead 0")
    wait_for_success(process, add.dispatch(1, 2).job)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault", [None, signal.SIGSTOP, signal.SIGKILL, signal.SIGTERM]
)
def test_burst_spreads_over_all_working_processes(worker_process, tmp_path, fault):
    """The process that started last ranks first, and is the one that fails."""
    processes = []
    for count in range(1, 4):
        arguments = ["--in-process", "--threads=1"]
        settings = {**SETTINGS, "PREFETCH": False}
        processes.append(worker_process(*arguments, settings=settings))
        eventually(lambda count=count: Worker.objects.count() == count)
        if connection.vendor == "postgresql":
            eventually(lambda count=count: len(listener_pids()) == count)
    # A frozen process could hold SQLite's write lock.
    if fault == signal.SIGSTOP and connection.vendor == "sqlite":
        fault = signal.SIGKILL
    if fault:
        os.kill(processes.pop().pid, fault)
    with gate(tmp_path) as closed:
        Job.objects.dispatch_many(pass_gate.spec(closed.path, "") for _ in processes)
        eventually(lambda: Job.objects.running().count() == len(processes))
