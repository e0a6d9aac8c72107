"""Schedules that code makes at run time: put(), remove(), run_now() and their async twins."""

import contextlib
from datetime import UTC, datetime

import pytest
from asgiref.sync import async_to_sync
from django.db import DatabaseError, transaction

from django_leasequeue import cron, every
from django_leasequeue.db import DatabaseNow
from django_leasequeue.exceptions import UnknownTask
from django_leasequeue.models import Job, Schedule
from django_leasequeue.schedules import declare
from django_leasequeue.testing import run_jobs
from tests.support.job_rows import ending_after, statements, temporary_task
from tests.support.scheduling import HALF, STEP, a_schedule, nth, put, tick
from tests.tasks import add


def test_put_stores_the_first_tick():
    made = put(when=cron("0 7 * * 1", tz="Asia/Tokyo", priority=3), queue="mail")
    stored = Schedule.objects.get()
    assert (stored, stored.next_tick) == (made, made.next_tick)
    assert (stored.next_tick.weekday(), stored.next_tick.hour) == (6, 22)
    assert (stored.origin, stored.options) == (
        "runtime",
        {"queue": "mail", "priority": 3},
    )


def test_its_jobs_run_until_it_is_removed():
    put()
    run_jobs(schedules=True, through=2 * STEP + HALF)
    assert Schedule.objects.remove("s", "unknown") == 1
    run_jobs(schedules=True, through=4 * STEP)
    assert [job.result for job in Job.objects.filter(schedule="s")] == [3, 3]


def test_the_same_again_writes_nothing():
    forever = datetime.max.replace(tzinfo=UTC)
    put(ends=forever)
    with statements() as sent:
        put(ends=forever)
    assert all(sql.startswith("SELECT") for sql in sent if "_schedule" in sql)
    put(args=[True, 2], ends=forever)
    assert Schedule.objects.get().args[0] is True


def test_other_arguments_keep_a_due_tick_and_other_times_drop_it():
    kept, dropped = (
        a_schedule(name=name, ago=STEP + HALF, problem="x") for name in "ab"
    )
    assert put("a", args=["100%", "é"]).state == "active"
    put("b", every(minutes=50))
    [job] = tick(kept).jobs
    assert (job.args, job.tick) == (["100%", "é"], nth(kept, 1))
    assert tick(dropped) is None


@pytest.mark.parametrize("stopped", [{"paused_at": DatabaseNow()}, {"enabled": False}])
def test_a_change_does_not_restart_what_was_stopped(stopped):
    a_schedule(fired=7, **stopped)
    put(when=every(hours=2))
    stored = Schedule.objects.get()
    assert (stored.expression, stored.fired, stored.next_tick) == ("7200", 7, None)


def test_a_rollback_undoes_put_and_remove():
    put("changed"), put("removed")
    before = list(Schedule.objects.values())
    with transaction.atomic():
        put("new"), put("changed", args=[3, 4])
        assert Schedule.objects.filter(name="removed").remove() == 1
        transaction.set_rollback(True)
    assert list(Schedule.objects.values()) == before


@pytest.mark.django_db(transaction=True)
def test_a_put_that_ends_at_any_statement_leaves_nothing():
    for passed in range(20):
        with ending_after(passed), contextlib.suppress(DatabaseError):
            put()
            break
        assert not Schedule.objects.exists()
    assert passed > 3 and Schedule.objects.get().state == "active"


@pytest.mark.parametrize(
    "given, error, text",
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
def test_bad_values_are_refused_before_any_statement(given, error, text):
    with statements() as sent, pytest.raises(error, match=text):
        put(**given)
    assert sent == []


def test_a_name_is_refused_for_as_long_as_code_declares_it():
    def refused():
        return pytest.raises(ValueError, match="The schedule 's' is declared in code")

    put("mine")
    with temporary_task(lambda: None, name="s", schedule=every(hours=1)):
        with refused():
            put()
        declare("default")
    # Only the code of another process has it now.
    with refused():
        put()
    with refused():
        Schedule.objects.remove("mine", "s")
    Schedule.objects.update(seen_at=DatabaseNow(-200))
    assert declare("default").disabled == ["s"]
    assert put().state == Schedule.objects.get(name="mine").state == "active"


def test_a_deployment_leaves_them_alone():
    put(), put("t")
    mine = Schedule.objects.filter(origin="runtime")
    before = list(mine.values())
    with temporary_task(lambda: None, name="s", schedule=every(hours=2)):
        assert declare("default").clashing == ["s"]
    assert list(mine.values()) == before


def test_remove_never_means_all_by_mistake():
    with pytest.raises(TypeError, match="Specify which"):
        Schedule.objects.remove(*[])


def test_run_now_takes_other_arguments():
    put(args=[1], kwargs={"b": 2}, overlap="allow")
    mine = Schedule.objects.filter(name="s")
    (
        mine.run_now(args=[5]),
        mine.run_now(args=[], kwargs={"a": 6, "b": 7}),
        mine.run_now(),
    )
    with pytest.raises(TypeError, match="don't fit"):
        mine.run_now(args=[1, 2])
    assert [ran.job.result for ran in run_jobs()] == [7, 13, 3]


@pytest.mark.django_db(databases=["other"])
def test_async_twins_on_another_database():
    async def use():
        rows = Schedule.objects.using("other")
        made = await rows.aput("s", add, every(hours=1), [1, 2])
        mine = rows.filter(pk=made.pk)
        assert await mine.apause(by="ann") == await mine.aresume() == 1
        [(job, _)] = await mine.arun_now(args=[3, 4])
        assert job.args == [3, 4] and job.created_at
        assert await rows.aremove("s") == 1

    async_to_sync(use)()
