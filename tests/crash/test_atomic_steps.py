"""A loop of atomic steps credits each account once, although its workers are killed or frozen."""

import os
import signal
from collections import Counter

import pytest
from django.db import connection, transaction

from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job
from tests.models import Effect
from tests.support.helpers import DEADLINE, eventually
from tests.support.job_rows import row
from tests.support.processes import freeze, suspend, thaw
from tests.support.tasks import credit_tasks as tasks
from tests.support.tasks.credit_tasks import COMMITTED, RECORDED, WRITTEN, count_calls
from tests.support.workers import expire_leases

pytestmark = pytest.mark.server

SYNC, ASYNC = "credit_accounts", "acredit_accounts"
sizes = pytest.mark.parametrize(
    ("task", "count"),
    [
        (SYNC, 20),
        pytest.param(SYNC, 1000, marks=pytest.mark.slow),
        pytest.param(ASYNC, 1000, marks=pytest.mark.slow),
    ],
)


@pytest.fixture
def worker(worker_process):
    return lambda **settings: worker_process(
        "--threads=1", "--queues=default", settings=tasks.SETTINGS | settings
    )


@pytest.fixture
def dispatch(settings, announcement):
    """Return a function that creates accounts, and a job that stops once at each point."""
    settings.LEASEQUEUE = tasks.SETTINGS

    def dispatch(task, count, points, **options):
        Effect.objects.bulk_create(Effect(name=str(n)) for n in range(count))
        stops = {str(n * count // 4 + 1): point for n, point in enumerate(points, 1)}
        return getattr(tasks, task).dispatch(announcement.path, stops, **options).job

    return dispatch


def expect(announcement, point):
    """Wait until the job stops at `point`, and return the pid of its process."""
    pid, received = announcement.wait(4 * DEADLINE).split()
    assert received == point
    return int(pid)


def get_wrong_accounts(job):
    """Wait for the job, and return {name: (credits, receipts)} where these aren't (1, 1)."""
    job.wait(4 * DEADLINE)
    receipts = Counter(job.args[0] for job in Job.objects.filter(queue="receipts"))
    counts = {one.name: (one.pid, receipts[one.name]) for one in Effect.objects.all()}
    return {name: pair for name, pair in counts.items() if pair != (1, 1)}


def stop(*workers):
    """Let the workers exit, so that a run that lost its lease can't write after the test."""
    for process in workers:
        process.send(signal.SIGTERM)
    for process in workers:
        assert process.wait() == 0


@sizes
def test_kills(worker, dispatch, announcement, task, count):
    points = [WRITTEN, RECORDED, COMMITTED]
    job = dispatch(task, count, points)
    worker()
    for point in points:
        os.kill(expect(announcement, point), signal.SIGKILL)
    assert get_wrong_accounts(job) == {}
    assert [count_calls(announcement.path, point) for point in points] == [2, 2, 1]


@pytest.mark.slow
def test_kill_repeats_a_plain_step(worker, dispatch, announcement):
    job = dispatch(SYNC, 20, [WRITTEN], is_atomic=False)
    worker()
    os.kill(expect(announcement, WRITTEN), signal.SIGKILL)
    assert get_wrong_accounts(job) == {"6": (2, 2)}


@sizes
@pytest.mark.parametrize(
    "point", [WRITTEN, pytest.param(COMMITTED, marks=pytest.mark.slow)]
)
def test_takeover_from_a_frozen_worker(
    worker, dispatch, announcement, task, count, point
):
    """The frozen worker believes that its lease is valid, so only the database can stop it."""
    if point == WRITTEN and connection.vendor == "sqlite":
        pytest.skip("The frozen worker's write lock prevents a takeover")
    job = dispatch(task, count, [point])
    frozen = worker()
    expect(announcement, point)
    freeze(*frozen.all_pids(), job_id=job.pk)
    assert expire_leases(Job.objects.filter(pk=job.pk)) == 1
    successor = worker()
    if point == WRITTEN:
        # The successor has found no record, and now waits for the account's lock.
        eventually(lambda: count_calls(announcement.path, point) == 2)
    else:
        job.wait(4 * DEADLINE)
    announcement.release()
    thaw(*frozen.all_pids())
    job.wait(4 * DEADLINE)
    stop(frozen, successor)
    assert get_wrong_accounts(job) == {}


@pytest.mark.slow
@pytest.mark.parametrize("point", [WRITTEN, RECORDED])
def test_lease_ends_while_frozen_in_the_transaction(
    worker, dispatch, announcement, point
):
    """The lease has to run out by itself, because the worker's locks may block an update."""
    job = dispatch(SYNC, 1000, [point])
    workers = [worker(LEASE=6, SAFETY_BUFFER=1) for _ in range(2)]
    pid = expect(announcement, point)
    [frozen] = [process for process in workers if pid in process.children()]
    claim = Job.objects.filter(pk=job.pk, claims=row(job)["claims"])
    suspend(*frozen.all_pids())
    eventually(lambda: not claim.filter(processing_until__gt=DatabaseNow(-2)).exists())
    if point == RECORDED and connection.vendor != "sqlite":
        # A successor wouldn't see the record yet, so no worker may claim the job.
        with transaction.atomic():
            assert claim.exists()
            assert not claim.select_for_update(skip_locked=True)
    announcement.release()
    thaw(*frozen.all_pids())
    job.wait(4 * DEADLINE)
    stop(*workers)
    assert get_wrong_accounts(job) == {}
