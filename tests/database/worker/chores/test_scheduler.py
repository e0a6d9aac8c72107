"""Tests for the scheduler thread, which creates jobs from ticks and isolates broken schedules."""

import contextlib
import logging

import pytest
from django.db import OperationalError, connection

from django_leasequeue import every, signals
from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.schedules import firing
from django_leasequeue.models import Job, Schedule
from django_leasequeue.tasks import registry
from django_leasequeue.worker import liveness
from django_leasequeue.worker.chores import scheduler
from django_leasequeue.worker.chores.scheduler import Scheduler
from django_leasequeue.worker.connections import statement_timeout
from django_leasequeue.worker.in_process import InProcessWorker
from django_leasequeue.worker.reporting.drain import DrainProgress
from django_leasequeue.worker.stopping import StopLevel
from tests.support.helpers import eventually, in_thread, new_connection, together
from tests.support.job_rows import (
    capture_statements,
    connection_lost_error,
    temporary_task,
)
from tests.support.scheduling import (
    HALF_INTERVAL,
    INTERVAL,
    MANY_INTERVALS,
    create_declared_schedule,
    create_schedule,
    fire_schedule,
    job_ticks,
    nth_tick,
)
from tests.support.workers import options
from tests.tasks import add

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]


@pytest.fixture(autouse=True)
def nothing_declared(monkeypatch):
    monkeypatch.setattr(registry, "get_declared_schedules", dict)


@pytest.fixture
def default_scheduler():
    yield Scheduler("default")
    statement_timeout.remove_statement_timeout("default")


def test_scheduler_sleeps_until_the_next_tick(default_scheduler):
    schedule = create_schedule(every(seconds=2, args=[1, 2]), ago=MANY_INTERVALS)
    assert default_scheduler.run_once() < 0.1  # This turn fires the missed tick.
    assert Job.objects.count() == 1
    # The next tick may already be due too, so allow several turns.
    assert eventually(default_scheduler.run_once) <= 2
    create_schedule(every(hours=1, args=[1, 2]), name="later")
    Schedule.objects.filter(pk=schedule.pk).delete()
    default_scheduler.run_once()
    assert default_scheduler.run_once() == 5


def test_scheduler_without_schedules_holds_no_connection(default_scheduler):
    assert 20 < default_scheduler.run_once() <= 30
    assert connection.connection is None
    with capture_statements() as sent:
        default_scheduler.run_once()
    # The schedules declared in code are synced only once a minute, so there is just one query.
    assert len([sql for sql in sent if "leasequeue_schedule" in sql]) == 1


def create_due_schedule(name, module="tests.tasks"):
    """Create a due schedule, which a worker with other code has just confirmed."""
    ago = INTERVAL + HALF_INTERVAL
    return create_declared_schedule(name=name, module=module, ago=ago)


def declare_in_code(monkeypatch, name):
    rule = every(hours=1, args=[1, 2], name=name)
    declared = {name: (add.options, rule)}
    monkeypatch.setattr(registry, "get_declared_schedules", lambda: declared)


@pytest.mark.parametrize("is_timed", [False, True])
def test_schedule_from_code_fires_only_in_workers_that_declare_it(
    monkeypatch, is_timed
):
    def run_worker(name):
        declare_in_code(monkeypatch, name)
        worker = (
            scheduler.TimedScheduler("default", 60, lambda: None)
            if is_timed
            else Scheduler("default")
        )
        worker.run_once()
        assert worker.run_once() > 1
        return set(Job.objects.values_list("schedule", flat=True))

    create_due_schedule("old")
    create_due_schedule("new")
    create_due_schedule("foreign", module="other_project.tasks")
    create_schedule(name="admin", ago=INTERVAL + HALF_INTERVAL)
    try:
        assert run_worker("new") == {"new", "foreign", "admin"}
        assert run_worker("old") == {"old", "new", "foreign", "admin"}
    finally:
        statement_timeout.remove_statement_timeout("default")


def test_undeclared_schedules_do_not_delay_others(default_scheduler):
    for number in range(200):
        create_due_schedule(f"old-{number}")
    create_schedule(
        name="admin", ago=INTERVAL + HALF_INTERVAL, next_tick=DatabaseNow(-60)
    )
    eventually(lambda: default_scheduler.run_once() > 1)
    assert [job.schedule for job in Job.objects.all()] == ["admin"]


def test_schedule_fires_under_the_former_name_of_its_task(monkeypatch):
    rule = every(hours=1)
    with temporary_task(
        lambda: None, name="new", aliases=["old"], schedule=rule
    ) as task:
        declared = {"new": (task.options, rule)}
        monkeypatch.setattr(registry, "get_declared_schedules", lambda: declared)
        create_due_schedule("old")
        Schedule.objects.update(task="old", args=[])
        Scheduler("default", sync_at=float("inf")).run_once()
    statement_timeout.remove_statement_timeout("default")
    assert Job.objects.get().schedule == "old"


def test_idle_poll_is_one_query(default_scheduler):
    create_schedule(every(hours=1, args=[1, 2]))
    default_scheduler.run_once(), default_scheduler.run_once()
    with capture_statements() as sent:
        default_scheduler.run_once()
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
    bad = create_schedule(name="bad", ago=2 * INTERVAL + HALF_INTERVAL, **columns)
    create_schedule(name="good", ago=INTERVAL + HALF_INTERVAL)
    with caplog.at_level(logging.WARNING, "django_leasequeue.worker"):
        default_scheduler.run_once()
        default_scheduler._failed_schedule_retry_times.clear()
        default_scheduler.run_once()
    assert Job.objects.filter(schedule="good").count() == 1
    [record] = caplog.records
    assert problem in record.getMessage() and "bad" in record.getMessage()
    row = Schedule.objects.get(name="bad")
    assert problem in row.problem and row.state == "broken" and row.problem_at
    Schedule.objects.filter(name="bad").update(
        args=[1, 2], expression="3600", task="tests.tasks.add"
    )
    default_scheduler._failed_schedule_retry_times.clear()
    default_scheduler.run_once()
    assert Job.objects.get(schedule="bad").tick == nth_tick(bad, 2)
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
    not connection.features.has_select_for_update, reason="SQLite has no row locks"
)
def test_no_worker_waits_for_a_locked_schedule(default_scheduler, monkeypatch):
    """The worker waits neither to confirm that the schedule is declared nor to update it."""
    task = registry.get("tests.tasks.add")
    rules = {name: every(hours=1, args=[1, 2], name=name) for name in ("a", "b")}

    def declared():
        return {name: (task, rule) for name, rule in rules.items()}

    monkeypatch.setattr(registry, "get_declared_schedules", declared)
    default_scheduler.run_once()
    Schedule.objects.update(seen_at=DatabaseNow(-60))
    rules["b"] = every(hours=2, args=[1, 2], name="b")
    create_schedule(name="due", ago=INTERVAL + HALF_INTERVAL)
    default_scheduler._next_sync_at = 0.0
    with locked_schedule("a"), locked_schedule("b"):
        default_scheduler.run_once()
    assert Job.objects.get().schedule == "due"
    assert Schedule.objects.get(name="b").expression == "3600"
    # The update of the locked schedule is retried within two seconds.
    default_scheduler._next_sync_at -= 2
    default_scheduler.run_once()
    assert Schedule.objects.get(name="b").expression == "7200"


@pytest.mark.skipif(
    not connection.features.has_select_for_update, reason="SQLite has no row locks"
)
def test_polling_backs_off_while_a_schedule_is_locked(default_scheduler, monkeypatch):
    monkeypatch.setattr(scheduler.random, "uniform", lambda low, high: high)
    schedule = create_schedule(ago=INTERVAL + HALF_INTERVAL)
    with locked_schedule("s"):
        pauses = [default_scheduler.run_once() for _ in range(7)]
    assert pauses == [0.05, 0.1, 0.2, 0.4, 0.8, 1.0, 1.0]
    default_scheduler.run_once()
    assert Job.objects.get().tick == nth_tick(schedule, 1)
    Schedule.objects.update(next_tick=DatabaseNow())
    with locked_schedule("s"):
        assert default_scheduler.run_once() == 0.05


def test_system_exit_in_receiver_does_not_stop_the_scheduler(default_scheduler):
    """Otherwise the receiver would stop the scheduler of every worker, one after another."""
    create_schedule(name="bad", ago=2 * INTERVAL + HALF_INTERVAL)
    create_schedule(name="good", ago=INTERVAL + HALF_INTERVAL)

    def leave(schedule, **_):
        if schedule.name == "bad":
            raise SystemExit(3)

    signals.before_schedule.connect(leave)
    try:
        default_scheduler.run_once()
    finally:
        signals.before_schedule.disconnect(leave)
    assert Job.objects.get().schedule == "good"
    assert "SystemExit" in Schedule.objects.get(name="bad").problem


def test_problem_has_no_hidden_argument(default_scheduler, caplog):
    with temporary_task(lambda token: None, name="sync", redact="token", dedup=int):
        create_schedule(ago=INTERVAL + HALF_INTERVAL, task="sync", args=["swordfish"])
        default_scheduler.run_once()
    assert Schedule.objects.get().problem.endswith("base 10: '[hidden]'")
    assert "swordfish" not in caplog.text


def test_each_schedule_gets_its_own_statement_timeout(default_scheduler, monkeypatch):
    """With a shared timeout, the last of many schedules would be interrupted."""
    create_schedule(name="a", ago=INTERVAL + HALF_INTERVAL)
    create_schedule(name="b", ago=INTERVAL + HALF_INTERVAL)
    seen = []

    def note(**_):
        seen.append(
            statement_timeout._active_database_calls.get(
                id(default_scheduler._statement_timeout)
            )
        )

    signals.before_schedule.connect(note)
    try:
        default_scheduler.run_once()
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
    monkeypatch.setattr(liveness, "_user_code_running_flag", flag)
    create_schedule(ago=INTERVAL + HALF_INTERVAL)

    def note(**_):
        seen.append(flag[0])

    signals.before_schedule.connect(note)
    try:
        default_scheduler.run_once()
    finally:
        signals.before_schedule.disconnect(note)
    assert seen == [1]


def test_broken_schedule_is_not_retried_on_every_turn(default_scheduler):
    create_schedule(ago=INTERVAL + HALF_INTERVAL, args=[1])
    default_scheduler.run_once()
    with capture_statements() as sent:
        assert 4 < default_scheduler.run_once() <= 5
    assert len(sent) == 1


def test_unknown_task_is_left_to_workers_with_newer_code(default_scheduler):
    """No problem is recorded for a minute, as a worker with newer code may know the task."""
    schedule = create_schedule(
        ago=INTERVAL + HALF_INTERVAL, task="new", next_tick=DatabaseNow()
    )
    default_scheduler.run_once()
    assert Schedule.objects.get().problem == ""
    with temporary_task(lambda a, b: None, name="new"):
        assert len(fire_schedule(schedule).jobs) == 1


def test_outage_does_not_mark_a_schedule_as_broken(default_scheduler, monkeypatch):
    create_schedule(ago=INTERVAL + HALF_INTERVAL)
    error = connection_lost_error()

    def lost(*_):
        raise error

    monkeypatch.setattr(firing, "create_due_jobs", lost)
    monkeypatch.setattr(
        default_scheduler._statement_timeout, "is_outage", lambda error: True
    )
    with pytest.raises(OperationalError):
        default_scheduler.run_once()
    assert Schedule.objects.get().problem == ""


def test_concurrent_schedulers_create_one_job_per_tick():
    """This test uses threads; tests/crash/test_schedules.py uses processes."""
    create_schedule(
        every(seconds=1, missed="all", overlap="allow", cap=50, args=[1, 2]),
        ago=MANY_INTERVALS,
    )
    start = Schedule.objects.get().next_tick

    def work(_):
        own = Scheduler("default")
        while Job.objects.count() < 53:
            own.run_once()

    together(4, work)
    fired_ticks = job_ticks()
    assert len(fired_ticks) == len(set(fired_ticks))
    last = Schedule.objects.get()
    assert (
        last.fired == len(fired_ticks) and last.last_tick == fired_ticks[-1] and start
    )


def test_worker_with_one_thread_creates_and_runs_scheduled_job(monkeypatch, tmp_path):
    """The scheduler has its own thread, so it doesn't wait for a free job slot."""
    monkeypatch.setattr(scheduler.random, "uniform", lambda low, high: low)
    create_schedule(every(hours=1, args=[1, 2]), ago=INTERVAL + HALF_INTERVAL)
    worker = InProcessWorker(options(threads=1), DrainProgress(None))
    with in_thread(worker.run):
        try:
            eventually(lambda: Job.objects.filter(status="succeeded").count() == 1)
        finally:
            worker.stop.request(StopLevel.GRACEFUL, "the test is over")
    assert Job.objects.get().result == 3


def test_drain_does_not_fire_schedules():
    create_schedule(ago=INTERVAL + HALF_INTERVAL)
    InProcessWorker(options(drain=True), DrainProgress(None)).run()
    assert not Job.objects.exists()


def test_receivers_get_the_schedule(default_scheduler):
    seen = []

    def note(sender, schedule, tick, **_):
        seen.append((sender, schedule.name, tick.at))

    signals.before_schedule.connect(note)
    try:
        schedule = create_schedule(ago=INTERVAL + HALF_INTERVAL)
        default_scheduler.run_once()
    finally:
        signals.before_schedule.disconnect(note)
    assert seen == [(Schedule, "s", nth_tick(schedule, 1))]
    assert add.name == Job.objects.get().task
