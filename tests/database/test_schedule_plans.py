"""Many schedules: statements and rows grow with what is due, not with what is stored."""

import contextlib

import pytest
from django.db import connection

from benchmarks.ticking.schedule import copy_schedule
from django_leasequeue import Dedup, every
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job, Schedule
from django_leasequeue.models.schedule import Declaration
from django_leasequeue.schedules import declarations, scheduler
from django_leasequeue.tasks import registry
from django_leasequeue.worker import statement_timeout
from tests.support import query_plans
from tests.support.callers import caller
from tests.support.factories import JobFactory, make_worker
from tests.support.job_rows import statements
from tests.support.scheduling import HALF, STEP, a_schedule, nth, put, tick

pytestmark = pytest.mark.django_db(transaction=True)
DUE = STEP + HALF


@pytest.fixture
def ticker(monkeypatch):
    monkeypatch.setattr(registry, "declared", dict)
    yield scheduler.Scheduler("default")
    statement_timeout.lift_time_limit("default")


def many(count, name="s", **columns):
    first = a_schedule(name=name, **columns)
    copy_schedule(first, count - 1)
    return first


def with_jobs():
    return set(Job.objects.values_list("schedule", flat=True))


def test_a_turn_and_a_put_read_few_of_many_rows(ticker, monkeypatch):
    many(10_000, next_tick=DatabaseNow(HALF))
    many(3, "due", ago=DUE)
    with connection.cursor() as cursor:
        table = "TABLE" if connection.vendor == "mysql" else ""
        if connection.vendor != "sqlite":
            cursor.execute(f"ANALYZE {table} leasequeue_schedule")
    monkeypatch.setattr(query_plans, "TABLE", "leasequeue_schedule")
    monkeypatch.setattr(query_plans, "_sqlite_name", lambda _, name: name)
    with ticker._bounded:  # which sets up the worker's connection
        connection.ensure_connection()
    with query_plans.watched("default") as seen:
        ticker.turn()
        put("s:7", args=[3, 4])
    assert len(with_jobs()) == 3
    assert 0 < sum(one.touched for one in seen) < 500


def test_schedules_that_are_due_together_share_their_statements(ticker):
    first = many(500, ago=DUE)
    with statements() as sent:
        for _ in range(5):
            ticker.turn()
    assert len(sent) < 80
    made = set(Job.objects.values_list("schedule", "pk", "tick"))
    assert set(Schedule.objects.values_list("name", "last_job", "last_tick")) == made
    assert set(Schedule.objects.values_list("fired", "next_tick")) == {
        (1, nth(first, 2))
    }


def test_resumed_schedules_are_no_work_for_workers(ticker):
    first = many(1200, ago=DUE, paused_at=DatabaseNow(), next_tick=None)
    with statements() as sent:
        assert Schedule.objects.all().resume() == 1200
    assert len(sent) < 20
    assert set(Schedule.objects.values_list("next_tick")) == {(nth(first, 2),)}
    assert ticker.turn() == 5


def test_a_backlog_holds_up_neither_the_newest_tick_nor_the_oldest(ticker, monkeypatch):
    monkeypatch.setattr(scheduler, "_MOST", 3)
    many(20, ago=DUE)
    a_schedule(name="oldest", ago=STEP + DUE)
    a_schedule(name="newest", ago=DUE, next_tick=DatabaseNow())
    ticker.turn()
    assert {"oldest", "newest"} < with_jobs() and len(with_jobs()) <= 6


@pytest.mark.skipif(connection.vendor == "sqlite", reason="has no row locks")
def test_locked_schedules_hide_no_others(ticker, monkeypatch):
    monkeypatch.setattr(scheduler, "_MOST", 2)
    many(5, "early", ago=STEP + DUE)
    a_schedule(name="free", ago=DUE)
    many(5, "late", ago=DUE, next_tick=DatabaseNow())
    with caller() as other:
        other.begin()
        other.do(Schedule.objects.exclude(name="free").pause)
        assert max(ticker.turn() for _ in range(8)) > 0.01  # it does not spin
        assert with_jobs() == {"free"}
    for _ in range(10):
        ticker.turn()
    assert len(with_jobs()) == 11


@pytest.mark.parametrize("conflict", [False, True])
def test_a_batch_does_what_single_ticks_do(ticker, conflict):
    """Also if one of them makes the batch's dispatch fail."""
    shared = {"dedup": Dedup("shared", replace=True)}
    cases = [
        {},
        {"limit": 1},
        {"missed": "none"},
        {"missed": "all", "overlap": "allow"},
    ]
    cases += [shared, shared | {"args": [3, 4]}, {"args": [1]}, {"dedup": "held"}]
    for number, case in enumerate(cases):
        a_schedule(
            every(hours=1, **{"args": [1, 2]} | case), name=str(number), ago=STEP + DUE
        )
    a_schedule(name="early")
    before = list(Schedule.objects.all())
    task = "tests.tasks.fail" if conflict else "tests.tasks.add"
    holder = JobFactory(dedup_id="held", dedup_hold="finished", task=task)
    made = Job.objects.exclude(pk=holder.pk)

    def state():
        return (
            list(
                Schedule.objects.values(
                    "fired", "last_tick", "next_tick", "skipped_tick"
                )
            ),
            sorted(made.values_list("schedule", "tick", "args", "dedup_id")),
        )

    ticker.turn(), ticker.turn()
    batched = state()
    assert Schedule.objects.exclude(problem="").get().args == [1]
    made.delete()
    for one in before:
        one.save()
        with contextlib.suppress(TypeError):
            tick(one), tick(one)
    assert state() == batched and made.count() == 5


# --- Code that declares many


@pytest.fixture
def code(ticker, monkeypatch):
    """`code(names, hours)` sets what is declared; more than two count as many."""
    monkeypatch.setattr(declarations, "STEP", 2)

    def become(names, hours=1):
        task, rule = registry.get("tests.tasks.add"), every(hours=hours, args=[1, 2])
        declared = {name: (task, rule.called(name)) for name in names}
        monkeypatch.setattr(registry, "declared", lambda: declared)

    become("abcde")
    return become


def finish(declarer=None):
    declarer = declarer or declarations.Declarer("default")
    while (done := declarer.step(lasting=True)) is None:
        pass
    return {
        word: "".join(sorted(names)) for word, names in done._asdict().items() if names
    }


def age(model):
    model.objects.update(seen_at=DatabaseNow(-200))


def test_a_due_tick_does_not_wait_until_all_are_stored(ticker, code):
    a_schedule(ago=DUE)
    assert ticker.turn() < 0.01
    assert with_jobs() == {"s"} and Schedule.objects.count() < 6
    assert max(ticker.turn() for _ in range(5)) == 5
    assert Schedule.objects.count() == 6


def test_workers_confirm_many_by_one_row(code):
    declarer = declarations.Declarer("default")
    make_worker(versions={"protocol": 1})
    finish(declarer), age(Schedule), finish(declarer), age(Declaration)
    with statements() as sent:
        assert finish(declarer) == {}
    [write] = [sql for sql in sent if not sql.startswith("SELECT")]
    [read] = [sql for sql in sent if "leasequeue_schedule" in sql]
    assert "leasequeue_declaration" in write and "COUNT" in read
    assert not Schedule.objects.filter(seen_at__gt=DatabaseNow(-150)).exists()
    assert all(map(declarations.is_declared, Schedule.objects.all()))
    Schedule.objects.filter(name="c").delete()
    assert finish(declarer) == {"added": "c"}


def test_beside_a_worker_of_an_older_release_each_row_is_confirmed(code):
    declarer = declarations.Declarer("default")
    finish(declarer), age(Schedule), finish(declarer)
    make_worker()
    finish(declarer)
    assert Schedule.objects.filter(seen_at__gt=DatabaseNow(-150)).count() == 5


def test_old_code_takes_many_back_only_once_the_new_code_is_gone(code):
    old = declarations.Declarer("default")
    finish(old), finish(old)
    code("abcf", hours=2)
    age(Schedule)
    assert finish() == {"added": "f", "changed": "abc"}
    code("abcde")
    age(Schedule)
    assert finish(old) == finish(old) == {}
    age(Declaration)
    assert finish(old) == {"changed": "abc", "disabled": "f"}
