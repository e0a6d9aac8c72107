"""Tests that the scheduler's queries scale with the due schedules, not with all stored ones."""

import contextlib

import pytest
from django.db import connection

from django_leasequeue import Dedup, every
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job, Schedule
from django_leasequeue.models.schedule import Declaration
from django_leasequeue.schedules import declarations
from django_leasequeue.tasks import registry
from django_leasequeue.worker.chores import scheduler
from django_leasequeue.worker.connections import statement_timeout
from tests.support import query_plans
from tests.support.callers import caller
from tests.support.factories import JobFactory
from tests.support.job_rows import capture_statements
from tests.support.scheduling import (
    HALF_INTERVAL,
    INTERVAL,
    create_schedule,
    fire_schedule,
    nth_tick,
    put_schedule,
)

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]
DUE = INTERVAL + HALF_INTERVAL


def copy_schedule(schedule, count):
    """Insert `count` copies of a schedule, named "NAME:0" and so on, in one statement."""
    fields = [
        field for field in Schedule._meta.fields if field.name not in ("id", "name")
    ]
    columns = ", ".join(connection.ops.quote_name(field.column) for field in fields)
    digits = " UNION ALL ".join(f"SELECT {digit} AS n" for digit in range(10))
    places = range(len(str(count)))
    tables = ", ".join(f"({digits}) d{place}" for place in places)
    number = " + ".join(f"d{place}.n * {10**place}" for place in places)
    name = f"CONCAT(name, ':', {number})"
    if connection.vendor == "sqlite":
        name = f"name || ':' || ({number})"
    with connection.cursor() as cursor:
        cursor.execute(
            f"INSERT INTO leasequeue_schedule (name, {columns}) SELECT {name}, {columns} "
            f"FROM leasequeue_schedule, {tables} WHERE id = %s AND {number} < %s",
            [schedule.pk, count],
        )


@pytest.fixture
def ticker(monkeypatch):
    monkeypatch.setattr(registry, "get_declared_schedules", dict)
    yield scheduler.Scheduler("default")
    statement_timeout.remove_statement_timeout("default")


def create_schedules(count, name="s", **columns):
    first = create_schedule(name=name, **columns)
    copy_schedule(first, count - 1)
    return first


def schedule_names_with_jobs():
    return set(Job.objects.values_list("schedule", flat=True))


def test_turn_and_put_read_few_rows_of_a_large_table(ticker, monkeypatch):
    create_schedules(10_000, next_tick=DatabaseNow(HALF_INTERVAL))
    create_schedules(3, "due", ago=DUE)
    with connection.cursor() as cursor:
        table = "TABLE" if connection.vendor == "mysql" else ""
        if connection.vendor != "sqlite":
            cursor.execute(f"ANALYZE {table} leasequeue_schedule")
    monkeypatch.setattr(query_plans, "JOB_TABLE", "leasequeue_schedule")
    monkeypatch.setattr(query_plans, "_sqlite_index_name", lambda _, name: name)
    with ticker._statement_timeout:  # This sets up the worker's connection.
        connection.ensure_connection()
    with query_plans.capture_query_plans("default") as seen:
        ticker.run_once()
        put_schedule("s:7", args=[3, 4])
    assert len(schedule_names_with_jobs()) == 3
    assert 0 < sum(one.rows_read for one in seen) < 500


def test_schedules_due_together_are_processed_in_batches(ticker):
    first = create_schedules(500, ago=DUE)
    with capture_statements() as sent:
        for _ in range(5):
            ticker.run_once()
    assert len(sent) < 80
    jobs = set(Job.objects.values_list("schedule", "pk", "tick"))
    assert set(Schedule.objects.values_list("name", "last_job", "last_tick")) == jobs
    assert set(Schedule.objects.values_list("fired", "next_tick")) == {
        (1, nth_tick(first, 2))
    }


def test_resume_computes_next_tick_without_a_worker(ticker):
    first = create_schedules(1200, ago=DUE, paused_at=DatabaseNow(), next_tick=None)
    with capture_statements() as sent:
        assert Schedule.objects.all().resume() == 1200
    assert len(sent) < 20
    assert set(Schedule.objects.values_list("next_tick")) == {(nth_tick(first, 2),)}
    assert ticker.run_once() == 5


def test_backlog_delays_neither_newest_nor_oldest_tick(ticker, monkeypatch):
    monkeypatch.setattr(scheduler, "_BATCH_SIZE", 3)
    create_schedules(20, ago=DUE)
    create_schedule(name="oldest", ago=INTERVAL + DUE)
    create_schedule(name="newest", ago=DUE, next_tick=DatabaseNow())
    ticker.run_once()
    assert {"oldest", "newest"} < schedule_names_with_jobs() and len(
        schedule_names_with_jobs()
    ) <= 6


@pytest.mark.skipif(connection.vendor == "sqlite", reason="SQLite has no row locks")
def test_locked_schedules_do_not_block_others(ticker, monkeypatch):
    monkeypatch.setattr(scheduler, "_BATCH_SIZE", 2)
    create_schedules(5, "early", ago=INTERVAL + DUE)
    create_schedule(name="free", ago=DUE)
    create_schedules(5, "late", ago=DUE, next_tick=DatabaseNow())
    with caller() as other:
        other.begin()
        other.do(Schedule.objects.exclude(name="free").pause)
        assert max(ticker.run_once() for _ in range(8)) > 0.01  # No busy loop.
        assert schedule_names_with_jobs() == {"free"}
    for _ in range(10):
        ticker.run_once()
    assert len(schedule_names_with_jobs()) == 11


@pytest.mark.parametrize("conflict", [False, True])
def test_batch_has_same_result_as_single_ticks(ticker, conflict):
    """The results also match if a dedup conflict makes the batch's dispatch fail."""
    shared = {"dedup": Dedup("shared", replace=True)}
    cases = [
        {},
        {"limit": 1},
        {"missed": "none"},
        {"missed": "all", "overlap": "allow"},
    ]
    cases += [shared, shared | {"args": [3, 4]}, {"args": [1]}, {"dedup": "held"}]
    for number, case in enumerate(cases):
        create_schedule(
            every(hours=1, **{"args": [1, 2]} | case),
            name=str(number),
            ago=INTERVAL + DUE,
        )
    create_schedule(name="early")
    before = list(Schedule.objects.all())
    task = "tests.tasks.fail" if conflict else "tests.tasks.add"
    holder = JobFactory(dedup_id="held", dedup_hold="finished", task=task)
    jobs = Job.objects.exclude(pk=holder.pk)

    def state():
        return (
            list(
                Schedule.objects.values(
                    "fired", "last_tick", "next_tick", "skipped_tick"
                )
            ),
            sorted(jobs.values_list("schedule", "tick", "args", "dedup_id")),
        )

    ticker.run_once(), ticker.run_once()
    batched = state()
    assert Schedule.objects.exclude(problem="").get().args == [1]
    jobs.delete()
    for one in before:
        one.save()
        with contextlib.suppress(TypeError):
            fire_schedule(one), fire_schedule(one)
    assert state() == batched and jobs.count() == 5


# --- Declaring many schedules


@pytest.fixture
def set_declared(ticker, monkeypatch):
    """Return a function `(names, hours)` that sets the schedules declared in code.

    The batch size is lowered to 2, so three schedules already take several steps.
    """
    monkeypatch.setattr(declarations, "SCHEDULE_SYNC_BATCH_SIZE", 2)

    def become(names, hours=1):
        task, rule = registry.get("tests.tasks.add"), every(hours=hours, args=[1, 2])
        declared = {name: (task, rule.with_default_name(name)) for name in names}
        monkeypatch.setattr(registry, "get_declared_schedules", lambda: declared)

    become("abcde")
    return become


def declare_all(declarer=None):
    """Run a ScheduleSynchronizer to completion and return the names by type of change."""
    declarer = declarer or declarations.ScheduleSynchronizer("default")
    while (done := declarer.step(lasting=True)) is None:
        pass
    return {
        change: "".join(sorted(names))
        for change, names in done._asdict().items()
        if names
    }


def make_stale(model):
    model.objects.update(seen_at=DatabaseNow(-200))


def test_due_tick_fires_before_all_declarations_are_stored(ticker, set_declared):
    create_schedule(ago=DUE)
    assert ticker.run_once() < 0.01
    assert schedule_names_with_jobs() == {"s"} and Schedule.objects.count() < 6
    assert max(ticker.run_once() for _ in range(5)) == 5
    assert Schedule.objects.count() == 6


def test_many_schedules_are_confirmed_by_one_declaration_row(set_declared):
    declarer = declarations.ScheduleSynchronizer("default")
    (
        declare_all(declarer),
        make_stale(Schedule),
        declare_all(declarer),
        make_stale(Declaration),
    )
    with capture_statements() as sent:
        assert declare_all(declarer) == {}
    [write] = [sql for sql in sent if not sql.startswith("SELECT")]
    [read] = [sql for sql in sent if "leasequeue_schedule" in sql]
    assert "leasequeue_declaration" in write and "COUNT" in read
    assert not Schedule.objects.filter(seen_at__gt=DatabaseNow(-150)).exists()
    assert all(map(declarations.is_declared_in_code, Schedule.objects.all()))
    Schedule.objects.filter(name="c").delete()
    assert declare_all(declarer) == {"added": "c"}


def test_old_code_reverts_many_schedules_only_after_new_code_stops(set_declared):
    old = declarations.ScheduleSynchronizer("default")
    declare_all(old), declare_all(old)
    set_declared("abcf", hours=2)
    make_stale(Schedule)
    assert declare_all() == {"added": "f", "changed": "abc"}
    set_declared("abcde")
    make_stale(Schedule)
    assert declare_all(old) == declare_all(old) == {}
    make_stale(Declaration)
    assert declare_all(old) == {"changed": "abc", "disabled": "f"}
