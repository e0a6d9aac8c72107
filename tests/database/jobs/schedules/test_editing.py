"""Tests for managing schedules at run time: put(), remove(), run_now() and their async versions."""

import contextlib
from datetime import UTC, datetime

import pytest
from asgiref.sync import async_to_sync
from django.db import DatabaseError, transaction

from django_leasequeue import cron, every
from django_leasequeue.db import DatabaseNow
from django_leasequeue.exceptions import UnknownTask
from django_leasequeue.models import Job, Schedule
from django_leasequeue.models.schedule import Declaration
from django_leasequeue.schedules import declare
from django_leasequeue.testing import run_jobs
from tests.support.job_rows import (
    capture_statements,
    crash_after_statements,
    temporary_task,
)
from tests.support.scheduling import (
    HALF_INTERVAL,
    INTERVAL,
    create_schedule,
    fire_schedule,
    nth_tick,
    put_schedule,
)
from tests.tasks import add

pytestmark = pytest.mark.server


def test_put_stores_the_first_tick():
    schedule = put_schedule(
        when=cron("0 7 * * 1", tz="Asia/Tokyo", priority=3), queue="mail"
    )
    stored = Schedule.objects.get()
    assert (stored, stored.next_tick) == (schedule, schedule.next_tick)
    assert (stored.next_tick.weekday(), stored.next_tick.hour) == (6, 22)
    assert (stored.origin, stored.options) == (
        "runtime",
        {"queue": "mail", "priority": 3},
    )


def test_schedule_creates_jobs_until_removed():
    put_schedule()
    run_jobs(schedules=True, through=2 * INTERVAL + HALF_INTERVAL)
    assert Schedule.objects.remove("s", "unknown") == 1
    run_jobs(schedules=True, through=4 * INTERVAL)
    assert [job.result for job in Job.objects.filter(schedule="s")] == [3, 3]


def test_put_with_unchanged_definition_writes_nothing():
    forever = datetime.max.replace(tzinfo=UTC)
    put_schedule(ends=forever)
    with capture_statements() as sent:
        put_schedule(ends=forever)
    assert all(sql.startswith("SELECT") for sql in sent if "_schedule" in sql)
    put_schedule(args=[True, 2], ends=forever)
    assert Schedule.objects.get().args[0] is True


def test_new_arguments_keep_due_tick_but_new_timing_drops_it():
    kept, dropped = (
        create_schedule(name=name, ago=INTERVAL + HALF_INTERVAL, problem="x")
        for name in "ab"
    )
    assert put_schedule("a", args=["100%", "é"]).state == "active"
    put_schedule("b", every(minutes=50))
    [job] = fire_schedule(kept).jobs
    assert (job.args, job.tick) == (["100%", "é"], nth_tick(kept, 1))
    assert fire_schedule(dropped) is None


@pytest.mark.parametrize("stopped", [{"paused_at": DatabaseNow()}, {"enabled": False}])
def test_put_does_not_restart_paused_or_disabled_schedule(stopped):
    create_schedule(fired=7, **stopped)
    put_schedule(when=every(hours=2))
    stored = Schedule.objects.get()
    assert (stored.expression, stored.fired, stored.next_tick) == ("7200", 7, None)


def test_a_rollback_undoes_put_and_remove():
    put_schedule("changed"), put_schedule("removed")
    before = list(Schedule.objects.values())
    with transaction.atomic():
        put_schedule("new"), put_schedule("changed", args=[3, 4])
        assert Schedule.objects.filter(name="removed").remove() == 1
        transaction.set_rollback(True)
    assert list(Schedule.objects.values()) == before


@pytest.mark.django_db(transaction=True)
def test_put_interrupted_at_any_statement_stores_nothing():
    for allowed_statements in range(20):
        with (
            crash_after_statements(allowed_statements),
            contextlib.suppress(DatabaseError),
        ):
            put_schedule()
            break
        assert not Schedule.objects.exists()
    assert allowed_statements > 3 and Schedule.objects.get().state == "active"


@pytest.mark.parametrize(
    "arguments, error, text",
    [
        ({"name": ""}, ValueError, "name of a schedule"),
        ({"name": "x" * 256}, ValueError, "255"),
        ({"when": "0 7 * * 1"}, TypeError, "must be cron"),
        ({"when": every(hours=1, name="t")}, ValueError, "Remove that argument"),
        ({"task": "tests.tasks.ad"}, UnknownTask, "tests.tasks.add"),
        ({"args": [1]}, TypeError, "don't fit"),
        ({"args": "ab"}, TypeError, "list or tuple"),
        ({"kwargs": [1]}, TypeError, "must be a dict"),
        ({"priority": 1000}, ValueError, "priority"),
        ({"missed": "some"}, ValueError, "missed must be"),
        ({"delay": 5}, TypeError, "no option 'delay'"),
    ],
)
def test_invalid_values_are_rejected_before_any_query(arguments, error, text):
    with capture_statements() as sent, pytest.raises(error, match=text):
        put_schedule(**arguments)
    assert sent == []


def test_name_is_rejected_while_declared_in_code():
    def refused():
        return pytest.raises(ValueError, match="The schedule 's' is declared in code")

    put_schedule("mine")
    with temporary_task(lambda: None, name="s", schedule=every(hours=1)):
        with refused():
            put_schedule()
        declare("default")
    # From here on, the schedule exists only as a row, as if another process declared it.
    with refused():
        put_schedule()
    with refused():
        Schedule.objects.remove("mine", "s")
    for model in (Schedule, Declaration):
        model.objects.update(seen_at=DatabaseNow(-200))
    assert declare("default").disabled == ["s"]
    assert put_schedule().state == Schedule.objects.get(name="mine").state == "active"


def test_declare_leaves_runtime_schedules_unchanged():
    put_schedule(), put_schedule("t")
    queryset = Schedule.objects.filter(origin="runtime")
    before = list(queryset.values())
    with temporary_task(lambda: None, name="s", schedule=every(hours=2)):
        assert declare("default").clashing == ["s"]
    assert list(queryset.values()) == before


def test_remove_without_names_raises_type_error():
    with pytest.raises(TypeError, match="Specify which"):
        Schedule.objects.remove(*[])


def test_run_now_accepts_argument_overrides():
    put_schedule(args=[1], kwargs={"b": 2}, overlap="allow")
    queryset = Schedule.objects.filter(name="s")
    (
        queryset.run_now(args=[5]),
        queryset.run_now(args=[], kwargs={"a": 6, "b": 7}),
        queryset.run_now(),
    )
    with pytest.raises(TypeError, match="don't fit"):
        queryset.run_now(args=[1, 2, 3])
    assert [ran.job.result for ran in run_jobs()] == [7, 13, 3]


@pytest.mark.django_db(databases=["other"])
def test_async_methods_on_another_database():
    async def use():
        rows = Schedule.objects.using("other")
        schedule = await rows.aput("s", add, every(hours=1), [1, 2])
        queryset = rows.filter(pk=schedule.pk)
        assert await queryset.apause(by="ann") == await queryset.aresume() == 1
        [(job, _)] = await queryset.arun_now(args=[3, 4])
        assert job.args == [3, 4] and job.created_at
        assert await rows.aremove("s") == 1

    async_to_sync(use)()
