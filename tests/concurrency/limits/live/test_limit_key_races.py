"""Tests for pauses and overrides that race with other calls and with claims."""

from datetime import UTC, datetime
from functools import partial

import pytest
from django.db import connection, transaction

from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.leases import claim as claim_module
from django_leasequeue.limits import waiting_lines
from django_leasequeue.limits.admission import LimitEnforcer
from django_leasequeue.limits.live.changes import prune_ended_changes
from django_leasequeue.limits.live.wakeups import wake_jobs_of_changed_keys
from django_leasequeue.models import Job, LimitKey, Queue, WaitingLine
from django_leasequeue.states import Status
from django_leasequeue.worker import run_job
from tests.support.helpers import DEADLINE, eventually, in_thread, paused
from tests.support.interleavings import Actor, explore
from tests.support.job_rows import ids, locked, row
from tests.support.live_limits import KINDS, claim_once, dispatch, finish, start
from tests.tasks import add, record_run

SOONER, LATER = datetime(2049, 1, 1, tzinfo=UTC), datetime(2050, 1, 1, tzinfo=UTC)
requires_row_locks = pytest.mark.skipif(
    connection.vendor == "sqlite", reason="SQLite allows one writer at a time"
)
each_kind = pytest.mark.parametrize("options", KINDS.values(), ids=KINDS)
limits = LimitKey.objects


@pytest.fixture(autouse=True)
def no_polls(monkeypatch):
    for name in ("MIN_POLL_INTERVAL", "MAX_POLL_INTERVAL"):
        monkeypatch.setattr(waiting_lines, name, 3600 * 1_000_000)


@pytest.fixture
def actors():
    def is_unrelated(sql):
        return "leasequeue_limitkey" not in sql and sql.startswith("SELECT")

    both = [Actor(name, should_skip_stop=is_unrelated) for name in ("first", "second")]
    yield both
    for actor in both:
        actor.close()


@pytest.mark.parametrize("end", [LATER, None], ids=["timed", "open-ended"])
def test_longer_pause_wins_in_every_interleaving(actors, end):
    def prepare():
        limits.all().delete()
        return [partial(limits.pause, "k", until=each) for each in (SOONER, end)]

    for outcomes, schedule in explore(actors, prepare):
        assert outcomes[1] is True, schedule
        assert limits.paused().get().resumes_at == end, schedule


def test_pruning_never_loses_a_new_pause(actors):
    def prepare():
        limits.all().delete()
        limits.pause("k")
        limits.update(paused_until=None, changed_at=DatabaseNow(-86400))
        return partial(prune_ended_changes, Job.objects.all()), partial(
            limits.pause, "k"
        )

    for outcomes, schedule in explore(actors, prepare):
        assert outcomes[1] is True, schedule
        assert limits.paused().exists(), schedule


def test_wakeup_never_hides_the_end_of_a_new_pause(actors):
    def prepare():
        limits.all().delete()
        limits.override("k", 2, per=0)
        wake = partial(wake_jobs_of_changed_keys, Job.objects.all())
        return wake, partial(limits.pause, "k", until=LATER)

    for _, schedule in explore(actors, prepare):
        assert limits.get().wake_at == LATER, schedule


@requires_row_locks
@each_kind
@pytest.mark.parametrize("key", ["k", add], ids=["key", "task"])
def test_open_transaction_stalls_no_claim(key, options):
    jobs = dispatch(2, **options)
    limits.override(key, 5)
    with transaction.atomic():
        limits.pause(key)
        limits.override(key, 1)
        with in_thread(start) as call:
            assert ids(call.result()) == jobs


@requires_row_locks
@each_kind
def test_job_that_a_claim_blocks_during_a_resume_starts(options):
    dispatch(**options)
    finish(start())
    jobs = dispatch(**options)
    limits.pause("k")
    with (
        paused(LimitEnforcer, "select_startable_jobs", after=True) as pause,
        in_thread(claim_once) as slow,
    ):
        pause.wait()
        limits.resume("k")
        assert claim_once().jobs == []
        pause.resume()
        started = slow.result().jobs
    assert ids(started + start()) == jobs


@requires_row_locks
@pytest.mark.parametrize("options", [{}, KINDS["key"]], ids=["plain", "key"])
def test_job_that_is_locked_when_its_task_is_resumed_starts_later(options):
    first, second = dispatch(2, **options)
    limits.pause(add)
    start()
    limits.resume(add)
    with locked(Job.objects.filter(pk=first)):
        assert ids(eventually(lambda: claim_once().jobs)) == [second]
    # Bring the periodic checks forward.
    Job.objects.call_forgotten("")
    WaitingLine.objects.exclude(wake_at=None).update(wake_at=DatabaseNow())
    assert ids(eventually(lambda: claim_once().jobs)) == [first]


@pytest.mark.parametrize("key", ["k", add], ids=["key", "task"])
def test_idle_worker_wakes_when_a_timed_pause_ends(key, worker_process):
    limits.pause(key, until=2)
    end = limits.get().resumes_at
    [pk] = dispatch(concurrency="k")
    assert start() == []
    modules = ["tests.support.tasks.no_other_wakeups"]
    worker_process(
        "--in-process",
        settings={"TASK_MODULES": modules, "POLL_INTERVAL": 10 * DEADLINE},
    )
    eventually(lambda: row(pk)["status"] == Status.SUCCEEDED)
    assert row(pk)["last_attempted_at"] >= end


def test_no_pause_stops_run_job():
    [pk] = dispatch(concurrency="k")
    limits.pause("k")
    limits.pause(add)
    assert start() == []
    assert run_job(pk) == "succeeded"


# Maps each kind of pause to its call and the options of the jobs that it stops.
PAUSES = {
    "task": (partial(limits.pause, add), {}),
    "task with a rate": (partial(limits.pause, add), KINDS["rate"]),
    "queue": (partial(Queue.objects.pause, "default"), {}),
    "queue with a key": (partial(Queue.objects.pause, "default"), KINDS["key"]),
    **{kind: (partial(limits.pause, "k"), KINDS[kind]) for kind in KINDS},
}


@pytest.mark.parametrize(("pause", "options"), PAUSES.values(), ids=PAUSES)
def test_claim_sees_a_pause_that_was_stored_with_the_jobs(pause, options):
    [decoy] = dispatch(task=record_run, **options)
    with (
        paused(claim_module, "_start_due_jobs") as polled,
        in_thread(claim_once) as slow,
    ):
        polled.wait()
        with transaction.atomic():
            pause()
            dispatch(3, **options)
        polled.resume()
        assert {*ids(slow.result().jobs + start())} <= {decoy}


@requires_row_locks
def test_second_read_of_a_claim_sees_a_pause_that_was_stored_with_the_jobs():
    limits.pause(record_run)
    dispatch(task=record_run)
    start()  # This creates the key's row, for which a claim may have to start again.
    dispatch(task=record_run)
    earlier = dispatch()
    with (
        paused(LimitEnforcer, "select_startable_jobs", after=True) as first_read,
        in_thread(claim_once) as slow,
    ):
        first_read.wait()
        with transaction.atomic():
            limits.pause(add)
            dispatch(3)
        first_read.resume()
        assert {*ids(slow.result().jobs)} <= {*earlier}


@requires_row_locks
@pytest.mark.parametrize(("pause", "options"), PAUSES.values(), ids=PAUSES)
def test_claim_does_not_wait_for_an_uncommitted_pause(pause, options):
    jobs = dispatch(2, **options)
    with transaction.atomic():
        pause()
        with in_thread(claim_once) as worker:
            assert ids(worker.result().jobs) == jobs
