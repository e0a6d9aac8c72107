"""worker.executor: jobs are run in threads and coroutines, and their outcomes stored."""

import logging
import threading
import uuid

import pytest
from django.db import connection

from django_leasequeue import clock
from django_leasequeue.db import DatabaseNow
from django_leasequeue.exceptions import JobRunAborted
from django_leasequeue.jobs.settle import SettleResult, Verdict
from django_leasequeue.managers import JobQuerySet
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.signals import job_started
from django_leasequeue.states import Status
from django_leasequeue.worker import options
from django_leasequeue.worker.child import claimer, executor
from django_leasequeue.worker.run import atomic, runner
from django_leasequeue.worker.stopping import Level
from tests import tasks
from tests.models import Effect
from tests.support.executor import Working
from tests.support.factories import JobFactory
from tests.support.helpers import eventually, paused
from tests.support.job_rows import row, temporary_task
from tests.support.tasks import worker_tasks
from tests.support.workers import end_leases, with_worker_tasks

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture(autouse=True)
def known():
    with with_worker_tasks():
        yield


@pytest.fixture
def working():
    working = Working()
    yield working
    working.executor.close(60, 0)


def test_both_kinds_of_tasks_are_run_and_free_their_places(working):
    assert working.executor.free == 1
    sync = tasks.add.dispatch(1, 1).job
    soon = worker_tasks.add_soon.dispatch(1, 2).job
    working.start_all()
    assert working.word(sync) == working.word(soon) == "succeeded"
    assert (row(sync)["result"], row(soon)["result"]) == (2, 3)
    eventually(lambda: working.executor.free == 1)
    assert len(working.running) == 0


def test_an_end_wakes_the_loop_once_if_it_makes_room(announcement):
    working = Working(async_tasks=2)
    worker_tasks.say_then_wait.dispatch(announcement.path)
    working.start_all()
    announcement.wait()
    for number in range(1, 4):
        assert working.executor.room() >= 1
        job = tasks.add.dispatch(1, number).job
        working.start_all()
        assert working.word(job) == "succeeded"
        eventually(lambda number=number: len(working.wakes) == number)
    assert working.executor.abandon(give_back=True) == 1
    # The last one wakes it for those who wait for nothing to be left.
    eventually(lambda: len(working.wakes) == 4)
    assert len(working.running) == 0
    working.executor.close(60, 1)


def test_after_a_stop_was_asked_for_no_job_starts(working, announcement):
    job = tasks.add.dispatch(1, 1).job
    working.stop.request(Level.GRACEFUL, "the test says so")
    working.start_all()
    assert working.word(job) == "given back"
    assert (row(job)["status"], row(job)["attempts"]) == (Status.PENDING, 0)


def test_while_the_database_is_out_of_reach_no_job_starts(working, announcement):
    """What was claimed ahead is given back, uncounted, when the database takes it."""
    first = tasks.announce_then_wait.dispatch(announcement.path).job
    others = [tasks.add.dispatch(1, 1).job, worker_tasks.add_soon.dispatch(1, 1).job]
    working.start_all()
    announcement.wait()
    assert working.word(others[1]) == "succeeded"
    working.reach.lose()
    others[1] = worker_tasks.add_soon.dispatch(1, 1).job
    working.start_all()
    announcement.release()
    assert working.word(first) == "succeeded"
    assert {working.word(job) for job in others} == {"given back"}
    assert {(row(job)["status"], row(job)["attempts"]) for job in others} == {
        (Status.PENDING, 0)
    }
    working.reach.look()
    working.reach.found()
    working.words.clear()
    working.start_all()
    assert {working.word(job) for job in others} == {"succeeded"}


@pytest.mark.parametrize(
    "ending", ["commits", "looks", "looks, rolls back", "is atomic"]
)
def test_a_run_that_locks_its_job_past_the_lease_keeps_it(
    working, announcement, ending
):
    """Neither can its supervisor renew the lease then, nor another worker take the job."""
    task = worker_tasks.lock_own_job
    if ending == "is atomic":
        if connection.vendor == "sqlite":
            pytest.skip("there its transaction has the only lock from the start")
        task = worker_tasks.lock_own_job_atomically
    job = task.dispatch(announcement.path, ending).job
    working.start_all()
    announcement.wait()
    beside, gone = JobFactory(leased=True), JobFactory(leased=True)
    Job.objects.update(processing_until=DatabaseNow(0.5))
    end_leases(Job.objects.filter(pk=gone.pk))
    announcement.release()
    announcement.wait()
    eventually(Job.objects.expired().filter(pk=job.pk).exists)
    [run] = working.running.unfinished()
    run.job.renewed_at = clock.now() - run.job.lease
    working.running.lose_overdue()
    assert not run.context.lease_lost
    announcement.release()
    assert working.word(job) == "succeeded"
    assert (row(job)["claims"], row(job)["recoveries"]) == (1, 0)
    # On SQLite the leases of other running jobs could not be renewed, either.
    expired = {gone.pk} if connection.vendor == "sqlite" else {gone.pk, beside.pk}
    assert set(Job.objects.expired().values_list("pk", flat=True)) == expired


@pytest.mark.skipif(connection.vendor != "sqlite", reason="There rows are locked")
def test_a_run_whose_statement_lasts_past_the_lease_keeps_it(working, announcement):
    """It is a transaction of its own, which keeps all others from writing."""
    Effect.objects.create(name="kept")
    job = worker_tasks.write_in_one_statement.dispatch(announcement.path).job
    working.start_all()
    announcement.wait()
    Job.objects.update(processing_until=DatabaseNow(0.5))
    announcement.release()
    announcement.wait()
    eventually(Job.objects.expired().exists)
    [run] = working.running.unfinished()
    run.job.renewed_at = clock.now() - run.job.lease
    announcement.release()
    assert working.word(job) == "succeeded"
    assert (row(job)["claims"], row(job)["recoveries"]) == (1, 0)


def test_a_run_knows_after_a_pause_that_another_worker_has_its_job(
    working, announcement
):
    """Before its supervisor can say so: the machine or the process may have stood still."""
    job = worker_tasks.lock_own_job.dispatch(announcement.path, "commits").job
    working.start_all()
    announcement.wait()
    [run] = working.running.unfinished()
    run.job.renewed_at = clock.now() - run.job.lease
    Job.objects.update(processing_token=uuid.uuid4(), claims=2)
    is_known = run.context.lease_lost
    announcement.release()
    announcement.wait()
    announcement.release()
    assert working.word(job) == "lost"
    assert is_known


def test_a_run_that_was_told_that_it_is_lost_renews_nothing(working, announcement):
    """It may have left out what it no longer had to do."""
    job = worker_tasks.lock_own_job.dispatch(announcement.path, "commits").job
    working.start_all()
    announcement.wait()
    [run] = working.running.unfinished()
    run.context.lose("it could not be renewed in time")
    run.job.renewed_at = clock.now() - run.job.lease
    end_leases(Job.objects.all())
    announcement.release()
    announcement.wait()
    announcement.release()
    assert working.word(job) == "lost"
    assert row(job)["status"] == Status.RUNNING


def test_a_job_that_still_waits_for_a_thread_is_given_back_at_a_stop(
    working, announcement
):
    first = tasks.announce_then_wait.dispatch(announcement.path).job
    second = tasks.add.dispatch(1, 1).job
    working.start_all()
    announcement.wait()
    assert working.executor.free < 0
    working.stop.request(Level.GRACEFUL, "the test says so")
    announcement.release()
    assert working.word(first) == "succeeded"
    assert working.word(second) == "given back"


def test_quick_jobs_are_claimed_ahead_and_slow_ones_are_not(
    working, announcement, monkeypatch
):
    # However slow this machine is.
    monkeypatch.setattr(claimer, "HORIZON", 1e4)
    assert working.executor.room() == working.executor.free == 1
    for _ in range(10):
        job = tasks.add.dispatch(1, 1).job
        working.start_all()
        assert working.word(job) == "succeeded"
    eventually(lambda: working.executor.room() > 100)
    # As long as the only thread has a job that takes its time, no other job would start soon.
    monkeypatch.setattr(executor, "HORIZON", 0)
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    working.start_all()
    announcement.wait()
    assert working.executor.room() == 0
    announcement.release()
    assert working.word(job) == "succeeded"
    eventually(lambda: working.executor.room() > 100)


def test_a_job_keeps_its_line_of_the_board_until_its_outcome_is_stored(working):
    """Else a death would not be counted for what ran and is not stored."""
    with paused(JobQuerySet, "settle") as pause:
        jobs = [tasks.add.dispatch(1, 1).job]
        working.start_all()
        pause.wait()
        jobs += [tasks.add.dispatch(1, number).job for number in range(10)]
        working.start_all()
        eventually(lambda: len(working.lines) == 11)
        assert len(set(working.lines.values())) == 11
        pause.resume()
    for job in jobs:
        assert working.word(job) == "succeeded"
    eventually(lambda: len(working.executor._lines) == working.executor._most_held)


def test_nothing_is_claimed_while_too_much_is_not_stored(request):
    """The supervisor says how much that is."""
    working = Working(most_held=options.LARGEST_CLAIM + 1)
    request.addfinalizer(lambda: working.executor.close(60, 0))
    with paused(JobQuerySet, "settle") as pause:
        jobs = [tasks.add.dispatch(1, number).job for number in range(2)]
        working.start_all()
        pause.wait()
        eventually(lambda: working.executor.free == 1)
        assert working.executor.room() == 0
        woken = len(working.wakes)
        pause.resume()
    for job in jobs:
        assert working.word(job) == "succeeded"
    eventually(lambda: len(working.wakes) > woken)
    assert working.executor.room() >= 1


@pytest.mark.parametrize("given", [{"stop_after": 9}, {"suspects": "only"}])
def test_what_is_counted_or_runs_alone_is_not_claimed_ahead(given):
    working = Working(**given)
    for _ in range(10):
        job = tasks.add.dispatch(1, 1).job
        working.start_all()
        assert working.word(job) == "succeeded"
    eventually(lambda: working.executor.free == 1)
    assert working.executor.room() == 1
    working.executor.close(60, 0)


@pytest.fixture
def waiting(working, announcement):
    """A job that waits for the only thread, and a function that lets its turn come."""
    first = tasks.announce_then_wait.dispatch(announcement.path).job
    tasks.add.dispatch(1, 1)
    _, job = working.start_all()
    announcement.wait()

    def go_on():
        announcement.release()
        assert working.word(first) == "succeeded"
        eventually(lambda: working.executor.free == 1)

    return job, go_on


def test_a_job_that_does_not_start_soon_is_given_back(
    working, waiting, started, monkeypatch
):
    job, go_on = waiting
    monkeypatch.setattr(executor, "PATIENCE", 3600)
    working.executor.give_back_late()
    assert row(job)["status"] == Status.RUNNING
    monkeypatch.setattr(executor, "PATIENCE", -claimer.HORIZON)
    working.executor.give_back_late()
    assert working.word(job) == "given back"
    after = row(job)
    assert (after["status"], after["attempts"]) == (Status.PENDING, 0)
    assert after["recoveries"] == 0
    go_on()
    assert job.id not in started


def test_a_job_that_was_cancelled_while_it_waited_is_not_called(
    working, waiting, started
):
    job, go_on = waiting
    Job.objects.filter(pk=job.id).cancel()
    working.running.cancel(job.token, [job.id])
    go_on()
    assert working.word(job) == "cancelled"
    assert row(job)["status"] == Status.CANCELLED
    assert job.id not in started


def test_a_job_whose_lease_ended_while_it_waited_is_not_called(
    working, waiting, started
):
    job, go_on = waiting
    end_leases(Job.objects.filter(pk=job.id))
    job.renewed_at -= job.lease
    go_on()
    assert working.word(job) == "lost"
    assert row(job)["status"] == Status.RUNNING
    assert job.id not in started


@pytest.mark.parametrize("limit", [1, 3])
def test_no_more_coroutines_run_at_once_than_there_are_places(limit, announcement):
    working = Working(async_tasks=limit)
    for number in range(limit + 2):
        worker_tasks.say_then_wait.dispatch(announcement.path, f"{number}")
    jobs = working.start_all()
    for _ in range(limit):
        announcement.wait()
    assert working.executor.free == -2
    begun = [run for run in working.running.unfinished() if run.started_at]
    assert len(begun) == limit
    working.stop.request(Level.GRACEFUL, "the test is done")
    assert working.executor.abandon(give_back=True) == limit + 2
    for job in jobs:
        assert working.word(job) == "given back"
    working.executor.close(60, limit)


@pytest.fixture
def started():
    """The jobs for which job_started was sent."""
    jobs = []

    def note(sender, claimed, **kwargs):
        jobs.append(claimed.id)

    job_started.connect(note)
    yield jobs
    job_started.disconnect(note)


async def soon(a, b):
    return a + b


@pytest.mark.parametrize(
    ("function", "given"),
    [(lambda a, b: a + b, {}), (soon, {}), (lambda a, b: a + b, {"atomic": True})],
    ids=["plain", "async", "atomic"],
)
def test_only_a_job_whose_task_is_called_is_said_to_start(
    working, started, function, given, caplog
):
    caplog.set_level(logging.INFO, "django_leasequeue.worker")
    with temporary_task(function, name="toy.add", **given) as task:
        good = task.dispatch(1, 1).job
        bad = [
            JobFactory(task="toy.add", args=["too few"]),
            JobFactory(task="toy.add", args={"not": "a list"}),
            JobFactory(task="toy.add", args=[1, 1], recoveries=99, lost_alone=99),
            JobFactory(task="renamed.task"),
        ]
        working.start_all()
        words = [working.word(job) for job in (good, *bad)]
    assert words == ["succeeded", "failed", "failed", "failed", "to be retried"]
    said = [r.job_id for r in caplog.records if r.getMessage().endswith(" starts")]
    assert said == started == [good.pk]


@pytest.mark.parametrize("task", [tasks.add, worker_tasks.add_soon])
def test_even_an_error_of_the_workers_own_ends_in_an_outcome(
    working, task, monkeypatch, caplog
):
    def broken(*_):
        raise SystemError("in the worker")

    monkeypatch.setattr(runner, "run", broken)
    monkeypatch.setattr(runner, "arun", broken)
    job = task.dispatch(1, 1).job
    working.start_all()
    assert working.word(job) == "failed"
    assert "in the worker" in row(job)["errors"][0]["message"]
    assert "CRITICAL" in [record.levelname for record in caplog.records]


@pytest.mark.parametrize("task", [tasks.add, worker_tasks.add_soon])
def test_receivers_hear_of_the_start_and_spoil_nothing(working, task):
    heard = []

    def broken(**kwargs):
        raise ValueError("in a receiver")

    def sound(sender, claimed, **kwargs):
        heard.append((sender, claimed.id, Job.objects.get(pk=claimed.id).status))

    job_started.connect(broken)
    job_started.connect(sound)
    try:
        job = task.dispatch(1, 1).job
        working.start_all()
        assert working.word(job) == "succeeded"
    finally:
        job_started.disconnect(broken)
        job_started.disconnect(sound)
    assert heard == [(Job, job.id, Status.RUNNING)]


@pytest.mark.parametrize("task", [tasks.add, worker_tasks.add_soon])
def test_a_receiver_that_leaves_at_the_start_costs_no_run(working, task):
    def leave(**kwargs):
        raise SystemExit("a receiver had enough")

    job_started.connect(leave)
    try:
        job = task.dispatch(1, 1).job
        working.start_all()
        assert working.word(job) == "succeeded"
    finally:
        job_started.disconnect(leave)


def test_an_abandoned_run_no_longer_says_anything(announcement):
    working = Working()
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    working.start_all()
    announcement.wait()
    [run] = working.running.unfinished()
    assert working.executor.abandon(give_back=True) == 1
    with pytest.raises(JobRunAborted, match="the worker stopped"):
        run.context.check()
    assert working.word(job) == "given back"
    announcement.release()
    eventually(lambda: working.executor.free == 1)
    working.executor.close(60, 0)
    assert row(job)["status"] == Status.PENDING
    assert row(job)["attempts"] == 0


def test_an_abandoned_atomic_run_no_longer_says_anything_either(monkeypatch):
    working = Working()

    def run_and_settle(*args, **kwargs):
        assert working.executor.abandon(give_back=False) == 1
        return atomic.Ended(Succeeded(), SettleResult(Verdict.WRITTEN))

    monkeypatch.setattr(atomic, "run_and_settle", run_and_settle)
    worker_tasks.write_then_wait.dispatch("", "")
    working.start_all()
    eventually(lambda: working.executor.free == 1)
    working.executor.close(60, 0)
    assert working.words == {}


def test_abandoning_may_leave_the_giving_back_to_the_supervisor(announcement):
    working = Working()
    for task in (tasks.announce_then_wait, worker_tasks.say_then_wait):
        task.dispatch(announcement.path)
    working.start_all()
    announcement.wait()
    announcement.wait()
    assert working.executor.abandon(give_back=False) == 2
    working.executor.close(60, 2)
    assert working.words == {}
    assert Job.objects.running().count() == 2
    announcement.release()
    ended = [t for t in threading.enumerate() if t.name == "leasequeue-async"]
    assert ended == []
