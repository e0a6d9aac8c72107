"""Tests for the scheduler thread, which creates jobs from ticks and isolates broken schedules."""

import contextlib
import logging

import pytest
from django.db import OperationalError, connection

from django_leasequeue import every, signals
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job, Schedule
from django_leasequeue.schedules import firing, scheduler
from django_leasequeue.schedules.scheduler import Scheduler
from django_leasequeue.tasks import registry
from django_leasequeue.worker import liveness, statement_timeout
from django_leasequeue.worker.drain import DrainProgress
from django_leasequeue.worker.in_process import InProcess
from django_leasequeue.worker.stopping import Level
from tests.support.helpers import eventually, in_thread, new_connection, together
from tests.support.job_rows import connection_lost, statements, temporary_task
from tests.support.scheduling import HALF, LONG, STEP, a_schedule, nth, tick, ticks
from tests.support.workers import options
from tests.tasks import add

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture(autouse=True)
def nothing_declared(monkeypatch):
    monkeypatch.setattr(registry, "declared", dict)


@pytest.fixture
def default_scheduler():
    yield Scheduler("default")
    statement_timeout.lift_time_limit("default")


def test_scheduler_sleeps_until_the_next_tick(default_scheduler):
    schedule = a_schedule(every(seconds=2, args=[1, 2]), ago=LONG)
    assert default_scheduler.turn() < 0.1  # This turn fires the missed tick.
    assert Job.objects.count() == 1
    # The next tick may already be due too, so allow several turns.
    assert eventually(default_scheduler.turn) <= 2
    a_schedule(every(hours=1, args=[1, 2]), name="later")
    Schedule.objects.filter(pk=schedule.pk).delete()
    default_scheduler.turn()
    assert default_scheduler.turn() == 5


def test_scheduler_without_schedules_holds_no_connection(default_scheduler):
    assert 20 < default_scheduler.turn() <= 30
    assert connection.connection is None
    with statements() as sent:
        default_scheduler.turn()
    # The schedules declared in code are synced only once a minute, so there is just one query.
    assert len([sql for sql in sent if "leasequeue_schedule" in sql]) == 1


def test_idle_poll_is_one_query(default_scheduler):
    a_schedule(every(hours=1, args=[1, 2]))
    default_scheduler.turn(), default_scheduler.turn()
    with statements() as sent:
        default_scheduler.turn()
    assert len(sent) == 1


@pytest.mark.parametrize(
    "columns, problem",
    [
        ({"args": [1]}, "Arguments don't fit tests.tasks.add"),
        ({"expression": "x"}, "whole number of seconds"),
        ({"task": "gone"}, "No worker that looked at it knows the task gone."),
    ],
)
def test_broken_schedule_does_not_affect_others_and_recovers(
    default_scheduler, caplog, columns, problem, monkeypatch
):
    bad = a_schedule(name="bad", ago=2 * STEP + HALF, **columns)
    a_schedule(name="good", ago=STEP + HALF)
    with caplog.at_level(logging.WARNING, "django_leasequeue.worker"):
        default_scheduler.turn()
        default_scheduler._set_aside.clear()
        default_scheduler.turn()
    assert Job.objects.filter(schedule="good").count() == 1
    [record] = caplog.records
    assert problem in record.getMessage() and "bad" in record.getMessage()
    row = Schedule.objects.get(name="bad")
    assert problem in row.problem and row.state == "broken" and row.problem_at
    Schedule.objects.filter(name="bad").update(
        args=[1, 2], expression="3600", task="tests.tasks.add"
    )
    default_scheduler._set_aside.clear()
    default_scheduler.turn()
    assert Job.objects.get(schedule="bad").tick == nth(bad, 2)
    healed = Schedule.objects.get(name="bad")
    assert (healed.problem, healed.problem_at, healed.state) == ("", None, "active")


@contextlib.contextmanager
def locked_schedule(name):
    """Lock the schedule's row from another connection, as a slow before_schedule receiver would."""
    with new_connection() as other:
        other.set_autocommit(False)
        with other.cursor() as cursor:
            sql = "SELECT id FROM leasequeue_schedule WHERE name = %s FOR UPDATE"
            cursor.execute(sql, [name])
        try:
            yield
        finally:
            other.rollback()
            other.set_autocommit(True)


@pytest.mark.skipif(
    not connection.features.has_select_for_update, reason="has no row locks"
)
def test_no_worker_waits_for_a_locked_schedule(default_scheduler, monkeypatch):
    """The worker waits neither to confirm that the schedule is declared nor to update it."""
    task = registry.get("tests.tasks.add")
    rules = {name: every(hours=1, args=[1, 2], name=name) for name in ("a", "b")}

    def declared():
        return {name: (task, rule) for name, rule in rules.items()}

    monkeypatch.setattr(registry, "declared", declared)
    default_scheduler.turn()
    Schedule.objects.update(seen_at=DatabaseNow(-60))
    rules["b"] = every(hours=2, args=[1, 2], name="b")
    a_schedule(name="due", ago=STEP + HALF)
    default_scheduler._declare_at = 0.0
    with locked_schedule("a"), locked_schedule("b"):
        default_scheduler.turn()
    assert Job.objects.get().schedule == "due"
    assert Schedule.objects.get(name="b").expression == "3600"
    # The update of the locked schedule is retried within two seconds.
    default_scheduler._declare_at -= 2
    default_scheduler.turn()
    assert Schedule.objects.get(name="b").expression == "7200"


@pytest.mark.skipif(
    not connection.features.has_select_for_update, reason="has no row locks"
)
def test_polling_backs_off_while_a_schedule_is_locked(default_scheduler, monkeypatch):
    monkeypatch.setattr(scheduler.random, "uniform", lambda low, high: high)
    schedule = a_schedule(ago=STEP + HALF)
    with locked_schedule("s"):
        pauses = [default_scheduler.turn() for _ in range(7)]
    assert pauses == [0.05, 0.1, 0.2, 0.4, 0.8, 1.0, 1.0]
    default_scheduler.turn()
    assert Job.objects.get().tick == nth(schedule, 1)
    Schedule.objects.update(next_tick=DatabaseNow())
    with locked_schedule("s"):
        assert default_scheduler.turn() == 0.05


def test_system_exit_in_receiver_does_not_stop_the_scheduler(default_scheduler):
    """Otherwise the receiver would stop the scheduler of every worker, one after another."""
    a_schedule(name="bad", ago=2 * STEP + HALF)
    a_schedule(name="good", ago=STEP + HALF)

    def leave(schedule, **_):
        if schedule.name == "bad":
            raise SystemExit(3)

    signals.before_schedule.connect(leave)
    try:
        default_scheduler.turn()
    finally:
        signals.before_schedule.disconnect(leave)
    assert Job.objects.get().schedule == "good"
    assert "SystemExit" in Schedule.objects.get(name="bad").problem


def test_each_schedule_gets_its_own_statement_timeout(default_scheduler, monkeypatch):
    """With a shared timeout, the last of many schedules would be interrupted."""
    a_schedule(name="a", ago=STEP + HALF)
    a_schedule(name="b", ago=STEP + HALF)
    seen = []

    def note(**_):
        seen.append(statement_timeout._calls.get(id(default_scheduler._bounded)))

    signals.before_schedule.connect(note)
    try:
        default_scheduler.turn()
    finally:
        signals.before_schedule.disconnect(note)
    first, second = seen
    if connection.vendor != "sqlite":
        assert first[1] is not second[1]


def test_receiver_holding_the_gil_is_not_treated_as_a_stall(
    default_scheduler, monkeypatch
):
    """The supervisor reads the user-code flag when a child stops executing Python code."""
    flag, seen = bytearray(1), []
    monkeypatch.setattr(liveness, "_project_code_flag", flag)
    a_schedule(ago=STEP + HALF)

    def note(**_):
        seen.append(flag[0])

    signals.before_schedule.connect(note)
    try:
        default_scheduler.turn()
    finally:
        signals.before_schedule.disconnect(note)
    assert seen == [1]


def test_broken_schedule_is_not_retried_on_every_turn(default_scheduler):
    a_schedule(ago=STEP + HALF, args=[1])
    default_scheduler.turn()
    with statements() as sent:
        assert 4 < default_scheduler.turn() <= 5
    assert len(sent) == 1


def test_unknown_task_is_left_to_workers_with_newer_code(default_scheduler):
    """No problem is recorded for a minute, as a worker with newer code may know the task."""
    schedule = a_schedule(ago=STEP + HALF, task="new", next_tick=DatabaseNow())
    default_scheduler.turn()
    assert Schedule.objects.get().problem == ""
    with temporary_task(lambda a, b: None, name="new"):
        assert len(tick(schedule).jobs) == 1


def test_outage_does_not_mark_a_schedule_as_broken(default_scheduler, monkeypatch):
    a_schedule(ago=STEP + HALF)
    error = connection_lost()

    def lost(*_):
        raise error

    monkeypatch.setattr(firing, "make_due_jobs", lost)
    monkeypatch.setattr(default_scheduler._bounded, "is_away", lambda error: True)
    with pytest.raises(OperationalError):
        default_scheduler.turn()
    assert Schedule.objects.get().problem == ""


def test_concurrent_schedulers_create_one_job_per_tick():
    """This test uses threads; tests/crash/test_schedules.py uses processes."""
    a_schedule(
        every(seconds=1, missed="all", overlap="allow", cap=50, args=[1, 2]), ago=LONG
    )
    start = Schedule.objects.get().next_tick

    def work(_):
        own = Scheduler("default")
        while Job.objects.count() < 53:
            own.turn()

    together(4, work)
    fired_ticks = ticks()
    assert len(fired_ticks) == len(set(fired_ticks))
    last = Schedule.objects.get()
    assert (
        last.fired == len(fired_ticks) and last.last_tick == fired_ticks[-1] and start
    )


def test_worker_with_one_thread_creates_and_runs_scheduled_job(monkeypatch, tmp_path):
    """The scheduler has its own thread, so it doesn't wait for a free job slot."""
    monkeypatch.setattr(scheduler.random, "uniform", lambda low, high: low)
    a_schedule(every(hours=1, args=[1, 2]), ago=STEP + HALF)
    worker = InProcess(options(threads=1), DrainProgress(None))
    with in_thread(worker.run):
        try:
            eventually(lambda: Job.objects.filter(status="succeeded").count() == 1)
        finally:
            worker.stop.request(Level.GRACEFUL, "the test is over")
    assert Job.objects.get().result == 3


def test_drain_does_not_fire_schedules():
    a_schedule(ago=STEP + HALF)
    InProcess(options(drain=True), DrainProgress(None)).run()
    assert not Job.objects.exists()


def test_receivers_get_the_schedule(default_scheduler):
    seen = []

    def note(sender, schedule, tick, **_):
        seen.append((sender, schedule.name, tick.at))

    signals.before_schedule.connect(note)
    try:
        schedule = a_schedule(ago=STEP + HALF)
        default_scheduler.turn()
    finally:
        signals.before_schedule.disconnect(note)
    assert seen == [(Schedule, "s", nth(schedule, 1))]
    assert add.name == Job.objects.get().task
