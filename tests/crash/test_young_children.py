"""A worker does its chores although each of its children runs only one job."""

import pytest

from django_leasequeue import Concurrency, every
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Duty, Job, RunCount, Schedule, Tally, Worker
from django_leasequeue.states import Blocked, Status
from tests.support.factories import JobFactory
from tests.support.helpers import DEADLINE, eventually
from tests.support.job_rows import claim, row
from tests.support.scheduling import (
    HALF_INTERVAL,
    INTERVAL,
    create_declared_schedule,
    create_schedule,
)
from tests.support.shares import count_turns, flood
from tests.support.workers import expire_leases
from tests.tasks import add, announce_then_wait

DAY = 24 * 3600
SETTINGS = {"TASK_MODULES": ["tests.support.tasks.quick_chores"]}
# The worker doesn't serve this queue, so its jobs stay as the chores leave them.
unserved = add.using(queue="unserved")


@pytest.fixture(
    params=["--threads=2", pytest.param("--threads=1", marks=pytest.mark.slow)]
)
def start(request, worker_process):
    """Return a function that starts a worker, with jobs for more children than a test needs."""

    def start(*arguments, backlog=500, **seconds):
        Job.objects.dispatch_many(add.spec(1, 2) for _ in range(backlog))
        return worker_process(
            "--processes=1",
            "--async-tasks=1",
            "--max-jobs=1",
            "--exclude=unserved",
            request.param,
            *arguments,
            settings=SETTINGS,
            env={f"LEASEQUEUE_TEST_{k.upper()}": str(v) for k, v in seconds.items()},
        )

    return start


def create_old_job():
    JobFactory(succeeded=True, finished_at=DatabaseNow(-2 * DAY))


def create_removed_schedule():
    """Create a schedule whose last worker stopped long ago."""
    return create_schedule(origin="code", seen_at=DatabaseNow(-DAY), name="removed")


def wait_for_more_children(process, count):
    def count_replaced():
        return process.output.count("stopped claiming jobs: it has run")

    expected = count_replaced() + count
    eventually(lambda: count_replaced() >= expected)


def finish_unnoticed(jobs):
    """Finish jobs as a process does that dies before it can unblock others."""
    Job.objects.filter(pk__in=[job.pk for job in jobs]).update(
        status=Status.SUCCEEDED,
        finished_at=DatabaseNow(),
        processing_token=None,
        processing_until=None,
    )


def test_old_job_is_pruned_and_removed_schedule_disabled(start):
    # A child spends longer on the rows that must stay than on its job.
    for number in range(100):
        JobFactory(succeeded=True, task=f"a{number}", finished_at=DatabaseNow())
        create_declared_schedule(confirmed_ahead=DAY, name=f"a{number}", next_tick=None)
    create_old_job()
    create_removed_schedule()
    process = start()
    process.wait_for("Removed finished jobs: 1 succeeded.")
    eventually(lambda: Schedule.objects.filter(enabled=False).exists())
    assert Schedule.objects.get(enabled=False).name == "removed"
    # Counting has its own lease, which another child may have held during the prune.
    eventually(lambda: Tally.objects.exists() and RunCount.objects.exists())
    eventually(lambda: Worker.objects.live().exists())


@pytest.mark.slow
def test_drain_does_not_wait_for_a_prune(start):
    process = start("--drain", backlog=1, prune=0, endless_prune=1)
    assert process.wait(DEADLINE) == 0


@pytest.mark.slow
def test_young_worker_disables_no_schedule(start):
    """During a deployment, a worker that still declares the schedule may be starting."""
    create_removed_schedule()
    wait_for_more_children(start(disable=3600), 3)
    assert Schedule.objects.get().enabled


@pytest.mark.slow
def test_costly_chores_are_not_repeated_by_each_child(start):
    process = start(round=3600, prune=0.1, disable=0)
    wait_for_more_children(process, 3)
    create_old_job()
    create_removed_schedule()
    Duty.objects.update(due_at=DatabaseNow(-1))
    first = unserved.dispatch(1, 2).job
    follower = unserved.using(after=first).dispatch(1, 2).job
    finish_unnoticed([first])
    create_schedule(ago=INTERVAL + HALF_INTERVAL, name="due")
    process.wait_for("Schedule due created job")
    wait_for_more_children(process, 3)
    assert "Removed finished" not in process.output
    assert Schedule.objects.get(name="removed").enabled
    assert row(follower)["blocked"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["group", "after", "key"])
def test_sweep_reaches_its_last_batch(start, kind):
    for number in range(10, 60):
        name = f"{kind}-{number}"
        if kind == "key":
            task = unserved.using(concurrency=Concurrency(name))
            first, last = (task.dispatch(1, 2).job for _ in range(2))
        else:
            first = unserved.using(group=name).dispatch(1, 2).job
            wait = {"after": first} if kind == "after" else {"after_group": name}
            last = unserved.using(**wait).dispatch(1, 2).job
    if kind == "key":
        while claim(100):
            pass
    finish_unnoticed([first])
    assert row(last)["blocked"]
    start()
    eventually(lambda: row(last)["blocked"] == Blocked.NO)


@pytest.mark.slow
def test_shares_of_dispatches_get_turns(start):
    """No task declares a share, so each child learns of them from its only claim."""
    flood("a", 300), flood("b", 300)
    start(backlog=0)
    eventually(count_turns)


@pytest.mark.slow
def test_job_with_an_expired_lease_runs_again(start):
    """The job must run in isolation, which a child with one thread does itself."""
    job = add.using(priority=1).dispatch(1, 2).job
    claim(1)
    process = start(round=3600)
    wait_for_more_children(process, 1)
    expire_leases(Job.objects.filter(pk=job.pk))
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)


@pytest.mark.slow
def test_chores_continue_while_every_child_is_busy(start, announcement, request):
    """With two threads, a second child starts, and must wait for the first to be replaced."""
    count = 2 if "--threads=2" in request.node.name else 1
    for _ in range(count):
        announce_then_wait.dispatch(announcement.path)
    create_schedule(every(seconds=1, args=[1, 2], overlap="allow", queue="unserved"))
    process = start(backlog=0, prune=0.1)
    eventually(lambda: Job.objects.running().count() == count)
    if count == 2:
        eventually(lambda: process.output.count("stopped claiming") == 2)
    fired = Schedule.objects.get().fired
    create_old_job()
    process.wait_for("Removed finished jobs: 1 succeeded.")
    eventually(lambda: Schedule.objects.get().fired > fired + 1)
    process.kill()  # The jobs would delay a graceful stop.
