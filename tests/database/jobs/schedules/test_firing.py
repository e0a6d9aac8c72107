"""Tests that a due tick of a schedule creates exactly one job, or records why it didn't."""

import contextlib
from datetime import UTC, datetime, timedelta

import pytest
from django.db import DatabaseError, transaction

from django_leasequeue import Concurrency, Dedup, cron, every, signals
from django_leasequeue.db import DatabaseNow
from django_leasequeue.exceptions import UnknownTask
from django_leasequeue.jobs.schedules import firing
from django_leasequeue.models import Job, Schedule
from django_leasequeue.testing import moving_clock
from tests.support.factories import JobFactory
from tests.support.helpers import failing_statements
from tests.support.job_rows import (
    capture_statements,
    crash_after_statements,
    deadlock_error,
    row,
    temporary_task,
)
from tests.support.scheduling import (
    HALF_INTERVAL,
    INTERVAL,
    MANY_INTERVALS,
    SECOND,
    create_schedule,
    database_now,
    fire_all_due_ticks,
    fire_schedule,
    job_ticks,
    nth_tick,
    put_schedule,
)

pytestmark = pytest.mark.server

ADD_ARGS = {"args": [1, 2]}


def finish_pending_jobs():
    for job in Job.objects.pending():
        JobFactory._meta.model.objects.filter(pk=job.pk).update(
            status="succeeded", finished_at=DatabaseNow()
        )


def refetch(schedule):
    return Schedule.objects.get(pk=schedule.pk)


def test_a_tick_becomes_one_job():
    rule = every(
        hours=1,
        args=[1],
        kwargs={"b": 2},
        queue="q",
        priority=7,
        group="g",
        concurrency=Concurrency("k", limit=3),
    )
    schedule = create_schedule(rule, ago=INTERVAL + HALF_INTERVAL)
    fired = fire_schedule(schedule)
    [job] = fired.jobs
    stored = row(job)
    assert (stored["schedule"], stored["tick"]) == ("s", nth_tick(schedule, 1))
    assert (stored["args"], stored["kwargs"]) == ([1], {"b": 2})
    assert (stored["concurrency_key"], stored["concurrency_limit"]) == ("k", 3)
    assert (stored["queue"], stored["priority"], stored["group"]) == ("q", 7, "g")
    after = refetch(schedule)
    assert (after.last_tick, after.next_tick) == (
        nth_tick(schedule, 1),
        nth_tick(schedule, 2),
    )
    assert (after.fired, after.last_job) == (1, job.pk)
    assert fire_schedule(schedule) is None and Job.objects.count() == 1


def test_no_job_before_the_first_tick():
    schedule = create_schedule()
    assert fire_schedule(schedule).jobs == []  # The row is checked, but no tick is due.
    assert refetch(schedule).next_tick == nth_tick(schedule, 1)
    assert fire_schedule(schedule) is None and not Job.objects.exists()


# --- Missed ticks


def test_only_latest_missed_tick_runs_by_default():
    schedule = create_schedule(ago=3 * MANY_INTERVALS + HALF_INTERVAL)
    assert len(fire_schedule(schedule).jobs) == 1
    assert job_ticks() == [nth_tick(schedule, 180)]
    assert refetch(schedule).next_tick == nth_tick(schedule, 181)


def test_missed_all_runs_ticks_up_to_the_cap(caplog):
    rule = every(hours=1, missed="all", cap=5, overlap="allow", **ADD_ARGS)
    schedule = create_schedule(rule, ago=3 * MANY_INTERVALS + HALF_INTERVAL)
    fire_all_due_ticks(schedule)
    assert job_ticks() == [nth_tick(schedule, number) for number in range(176, 181)]
    assert refetch(schedule).fired == 5
    [message] = caplog.messages
    assert f"{nth_tick(schedule, 1)} to before {nth_tick(schedule, 176)}" in message


def test_put_accepts_overlap_with_a_placeholder_in_the_dedup_id():
    with temporary_task(lambda day="": None, name="sync", dedup="sync:{day}") as task:
        schedule = Schedule.objects.put("s", task, every(hours=1), overlap="allow")
        assert schedule.warnings() == []


def test_put_refuses_missed_all_without_overlap(caplog):
    rule = every(hours=1, missed="all", **ADD_ARGS)
    Schedule.objects.put("s", "tests.tasks.add", rule, overlap="allow")
    assert not caplog.messages
    with pytest.raises(ValueError, match='Set overlap="allow"'):
        Schedule.objects.put("s", "tests.tasks.add", rule)
    assert Schedule.objects.get().overlap == "allow"


def test_many_missed_ticks_are_split_across_transactions(monkeypatch):
    """A single long transaction would time out on every retry."""
    monkeypatch.setattr(firing, "_MAX_TRANSACTION_SECONDS", 0)
    rule = every(hours=1, missed="all", cap=4, limit=3, overlap="allow", **ADD_ARGS)
    schedule = create_schedule(rule, ago=3 * MANY_INTERVALS + HALF_INTERVAL)
    for number in (177, 178, 179):
        [job] = fire_schedule(schedule).jobs
        assert job.tick == nth_tick(schedule, number)
        assert refetch(schedule).last_tick >= job.tick
    assert fire_schedule(schedule) is None and refetch(schedule).state == "ended"


def test_missed_none_skips_missed_ticks():
    schedule = create_schedule(
        every(hours=1, missed="none", **ADD_ARGS), ago=60 * INTERVAL + HALF_INTERVAL
    )
    assert fire_schedule(schedule).jobs == []
    after = refetch(schedule)
    assert after.last_tick == nth_tick(schedule, 60)
    assert "missed" in after.skipped_why and after.skipped_tick == after.last_tick


def test_clock_set_back_does_not_repeat_ticks():
    schedule = create_schedule(ago=MANY_INTERVALS + HALF_INTERVAL)
    fire_schedule(schedule)
    finish_pending_jobs()
    # Simulate that the clock was far ahead when the last tick fired.
    ahead = refetch(schedule).last_tick + MANY_INTERVALS
    Schedule.objects.update(last_tick=ahead, next_tick=DatabaseNow())
    assert fire_schedule(schedule).jobs == []
    after = refetch(schedule)
    assert (after.last_tick, after.next_tick) == (ahead, ahead + INTERVAL)
    assert Job.objects.count() == 1


def test_resume_recovers_from_last_tick_far_in_the_future():
    schedule = create_schedule(last_tick=database_now() + 1000 * MANY_INTERVALS)
    assert fire_schedule(schedule).jobs == []
    queryset = Schedule.objects.filter(pk=schedule.pk)
    queryset.pause()
    queryset.resume()
    assert fire_schedule(schedule) is None
    after = refetch(schedule)
    assert after.next_tick - INTERVAL < database_now() < after.next_tick


def test_resume_recovers_an_interval_that_was_stored_while_the_clock_was_ahead():
    schedule = create_schedule(ago=-MANY_INTERVALS)
    Schedule.objects.all().pause()
    Schedule.objects.all().resume()
    after = refetch(schedule)
    assert after.next_tick - INTERVAL <= database_now() < after.next_tick
    with moving_clock() as clock:
        clock.move(INTERVAL)
        assert [job.tick for job in fire_schedule(schedule).jobs] == [after.next_tick]


def test_new_interval_does_not_catch_up_on_ticks_before_its_creation():
    schedule = put_schedule(missed="all", overlap="allow")
    Schedule.objects.update(next_tick=DatabaseNow())
    assert fire_schedule(schedule).jobs == []
    first_tick = schedule.created_at.replace(microsecond=0) + INTERVAL
    assert refetch(schedule).next_tick == first_tick


# --- Overlap


def test_tick_is_skipped_while_previous_job_is_unfinished():
    schedule = create_schedule(ago=2 * INTERVAL + HALF_INTERVAL)
    Schedule.objects.update(since=nth_tick(schedule, 0))
    [first] = fire_schedule(schedule).jobs
    Schedule.objects.update(
        last_tick=nth_tick(schedule, 1), next_tick=nth_tick(schedule, 2)
    )
    Job.objects.update(tick=nth_tick(schedule, 1), started_at=DatabaseNow())
    fired = fire_schedule(schedule)
    assert fired.jobs == [] and f"Job {first.pk} holds" in fired.skipped_why
    after = refetch(schedule)
    assert after.last_tick == nth_tick(
        schedule, 2
    )  # The skipped tick counts as handled.
    assert (after.skipped_tick, after.fired) == (nth_tick(schedule, 2), 1)
    finish_pending_jobs()
    Schedule.objects.update(
        last_tick=nth_tick(schedule, 1), next_tick=nth_tick(schedule, 2)
    )
    assert len(fire_schedule(schedule).jobs) == 1


def test_unconsumed_ticks_leave_only_one_job():
    schedule = create_schedule(ago=10 * INTERVAL + HALF_INTERVAL)
    for number in range(1, 11):
        Schedule.objects.update(
            last_tick=nth_tick(schedule, number - 1),
            next_tick=nth_tick(schedule, number),
        )
        fire_schedule(schedule)
    assert Job.objects.count() == 1


def test_overlap_may_be_allowed():
    schedule = create_schedule(
        every(hours=1, overlap="allow", **ADD_ARGS), ago=2 * INTERVAL + HALF_INTERVAL
    )
    fire_schedule(schedule)
    JobFactory(dedup_id="schedule:s")
    Schedule.objects.update(last_tick=nth_tick(schedule, 0), next_tick=DatabaseNow())
    Job.objects.filter(tick__isnull=False).update(tick=nth_tick(schedule, 1))
    assert len(fire_schedule(schedule).jobs) == 1
    assert Job.objects.count() == 3


def test_custom_dedup_id_replaces_overlap_check():
    """If a job of another task holds the id, the tick is skipped without an exception."""
    rule = every(hours=1, dedup=Dedup("mine", replace=True), **ADD_ARGS)
    schedule = create_schedule(rule, ago=INTERVAL + HALF_INTERVAL)
    holder = JobFactory(dedup_id="mine", dedup_hold="finished", task="tests.tasks.fail")
    fired = fire_schedule(schedule)
    assert fired.jobs == [] and "tests.tasks.fail" in fired.skipped_why
    Job.objects.update(task="tests.tasks.add", args=[5, 5])
    Schedule.objects.update(last_tick=nth_tick(schedule, 0), next_tick=DatabaseNow())
    fired = fire_schedule(schedule)
    assert "replaced" in fired.skipped_why and fired.jobs == [holder]
    assert row(holder)["args"] == [1, 2]


def test_dedup_id_of_the_task_is_kept():
    with temporary_task(lambda number: None, name="own", dedup="own:{}".format):
        schedule = create_schedule(
            every(hours=1, args=[7]), task="own", ago=INTERVAL + HALF_INTERVAL
        )
        [job] = fire_schedule(schedule).jobs
    assert row(job)["dedup_id"] == "own:7"


# --- The starts, ends and limit options


def test_starts_ends_and_limit():
    now = database_now().replace(microsecond=0)
    starts, ends = now - 4 * INTERVAL, now + MANY_INTERVALS
    rule = every(
        hours=1,
        starts=starts,
        ends=ends,
        limit=3,
        missed="all",
        overlap="allow",
        **ADD_ARGS,
    )
    schedule = create_schedule(rule, ago=MANY_INTERVALS)
    fire_all_due_ticks(schedule)
    assert job_ticks() == [starts, starts + INTERVAL, starts + 2 * INTERVAL]
    after = refetch(schedule)
    assert (after.fired, after.next_tick, after.state) == (3, None, "ended")
    Schedule.objects.update(limit=None, ends_at=now - INTERVAL, next_tick=DatabaseNow())
    fire_schedule(schedule)
    assert refetch(schedule).next_tick is None and Job.objects.count() == 3


# --- Pause, resume, run now


def test_ticks_during_a_pause_do_not_count_as_missed():
    schedule = create_schedule(ago=MANY_INTERVALS)
    queryset = Schedule.objects.filter(name="s")
    assert queryset.pause(by="ann") == 1 and queryset.pause(by="bob") == 0
    paused = refetch(schedule)
    assert (paused.state, paused.paused_by, paused.next_tick) == ("paused", "ann", None)
    assert fire_schedule(schedule) is None
    assert queryset.resume() == 1 and queryset.resume() == 0
    assert fire_schedule(schedule) is None
    after = refetch(schedule)
    assert after.state == "active" and after.next_tick > database_now()
    assert (
        after.next_tick - schedule.created_at.replace(microsecond=0)
    ) % INTERVAL == 0 * INTERVAL


def test_combined_querysets_are_paused_and_resumed():
    for name in ("a", "b", "c"):
        create_schedule(name=name)
    # SQLite doesn't allow ORDER BY in the parts of a UNION, and schedules have a default ordering.
    a, b, c = (
        Schedule.objects.filter(name=name).order_by() for name in ("a", "b", "c")
    )
    assert a.union(b).pause() == 2
    assert b.union(c).resume() == 1


def test_pause_between_poll_and_tick_creates_no_job():
    schedule = create_schedule(ago=MANY_INTERVALS)
    Schedule.objects.update(paused_at=DatabaseNow())
    assert fire_schedule(schedule).jobs == [] and refetch(schedule).next_tick is None


def test_run_now():
    schedule = create_schedule(every(hours=1, meta={"a": 1}, **ADD_ARGS))
    queryset = Schedule.objects.filter(name="s")
    queryset.pause()
    [(job, outcome)] = queryset.run_now(by="ann")
    assert outcome == "added"
    stored = row(job)
    assert (stored["schedule"], stored["tick"]) == ("s", None)
    assert stored["meta"] == {"a": 1, "run_by": "ann"}
    [(again, outcome)] = queryset.run_now()
    assert (again, outcome) == (job, "skipped")
    assert refetch(schedule).last_job == job.pk and refetch(schedule).fired == 0


def test_run_now_is_all_or_nothing():
    create_schedule(name="a")
    create_schedule(name="b", task="tests.tasks.fail")
    with pytest.raises(TypeError, match="don't fit"):
        Schedule.objects.filter(name__in=["a", "b"]).run_now()
    assert not Job.objects.exists()


def test_pause_resume_and_run_now_are_queryset_only():
    for verb in ("pause", "resume", "run_now"):
        assert not hasattr(Schedule.objects, verb)


# --- Hooks


@pytest.fixture
def connect_before_schedule():
    connected = []

    def connect(receiver):
        signals.before_schedule.connect(receiver)
        connected.append(receiver)

    yield connect
    for receiver in connected:
        signals.before_schedule.disconnect(receiver)


def test_receiver_can_change_arguments_of_a_tick(connect_before_schedule):
    def today(schedule, tick, **_):
        tick.args[1] = tick.at.minute
        assert transaction.get_connection().in_atomic_block

    connect_before_schedule(today)
    schedule = create_schedule(ago=INTERVAL + HALF_INTERVAL)
    [job] = fire_schedule(schedule).jobs
    assert row(job)["args"] == [1, nth_tick(schedule, 1).minute]
    assert refetch(schedule).args == [1, 2]


def test_receiver_can_change_options_of_a_tick(connect_before_schedule):
    def label(tick, **_):
        tick.options["group"] = "nightly"
        tick.options["meta"]["run"] = 2

    connect_before_schedule(label)
    rule = every(hours=1, args=[1, 2], meta={"run": 1}, queue="slow")
    schedule = create_schedule(rule, ago=INTERVAL + HALF_INTERVAL)
    fired = fire_schedule(schedule)
    job = Job.objects.get()
    assert (job.group, job.meta, job.queue) == ("nightly", {"run": 2}, "slow")
    assert fired.schedule.options == refetch(schedule).options == rule.options


def test_a_tick_may_be_declined(connect_before_schedule):
    connect_before_schedule(lambda schedule, tick, **_: tick.decline("a holiday"))
    schedule = create_schedule(ago=INTERVAL + HALF_INTERVAL)
    assert fire_schedule(schedule).jobs == []
    after = refetch(schedule)
    assert (after.skipped_why, after.skipped_tick) == (
        "a holiday",
        nth_tick(schedule, 1),
    )
    assert (after.last_tick, after.fired) == (nth_tick(schedule, 1), 0)


def test_receiver_error_leaves_the_tick_due(connect_before_schedule):
    def broken(**_):
        raise RuntimeError("no")

    connect_before_schedule(broken)
    schedule = create_schedule(ago=INTERVAL + HALF_INTERVAL)
    with pytest.raises(RuntimeError):
        fire_schedule(schedule)
    assert refetch(schedule).last_tick is None and not Job.objects.exists()


def test_tick_recorded_concurrently_is_rolled_back(connect_before_schedule):
    # The row lock keeps other processes out, so the receiver simulates the concurrent write.
    connect_before_schedule(
        lambda tick, **_: Schedule.objects.update(last_tick=tick.at)
    )
    schedule = create_schedule(ago=INTERVAL + HALF_INTERVAL)
    assert fire_schedule(schedule) is None
    assert refetch(schedule).fired == 0 and not Job.objects.exists()


# --- Errors


@pytest.mark.parametrize(
    "columns, error",
    [
        ({"task": "gone"}, UnknownTask),
        ({"expression": "x"}, ValueError),
        ({"kind": "moon"}, ValueError),
        ({"kind": "cron", "expression": "* * * * *", "tz": "Mars/Base"}, ValueError),
        ({"args": [1]}, TypeError),
        ({"options": {"queue": ""}}, ValueError),
        ({"options": {"nonsense": 1}}, TypeError),
    ],
)
def test_a_bad_row_changes_nothing(columns, error):
    schedule = create_schedule(ago=INTERVAL + HALF_INTERVAL, **columns)
    with pytest.raises(error):
        fire_schedule(schedule)
    assert refetch(schedule).last_tick is None and not Job.objects.exists()


def test_recreated_schedule_does_not_repeat_a_job():
    """The new schedule doesn't inherit the state of the deleted one either."""
    schedule = create_schedule(ago=INTERVAL + HALF_INTERVAL)
    fire_schedule(schedule)
    finish_pending_jobs()
    schedule.delete()
    assert fire_schedule(schedule) is None
    again = create_schedule(every(hours=1, args=[3, 4]), created_at=schedule.created_at)
    Schedule.objects.update(since=schedule.created_at)
    fired = fire_schedule(again)
    assert fired.jobs == [] and "already" in fired.skipped_why
    Job.objects.update(tick=nth_tick(schedule, -5))
    Schedule.objects.update(last_tick=None, next_tick=DatabaseNow())
    [job] = fire_schedule(again).jobs
    assert row(job)["args"] == [3, 4]


def test_changed_options_apply_at_the_next_tick():
    schedule = create_schedule(ago=INTERVAL + HALF_INTERVAL)
    Schedule.objects.update(args=[8, 9], options={"queue": "other"})
    [job] = fire_schedule(schedule).jobs
    assert (row(job)["args"], row(job)["queue"]) == ([8, 9], "other")


@pytest.mark.django_db(transaction=True)
def test_run_now_retries_after_transient_error():
    create_schedule(ago=INTERVAL + HALF_INTERVAL)
    with failing_statements(deadlock_error, match="INSERT INTO", times=1) as refused:
        [(job, outcome)] = Schedule.objects.filter(name="s").run_now()
    assert refused and outcome == "added"
    assert refetch(Schedule.objects.get()).last_job == job.pk


@pytest.mark.django_db(transaction=True)
def test_tick_retries_after_transient_error():
    schedule = create_schedule(ago=INTERVAL + HALF_INTERVAL)
    with failing_statements(deadlock_error, match="leasequeue_job", times=1):
        assert len(fire_schedule(schedule).jobs) == 1
    assert Job.objects.count() == 1 and refetch(schedule).fired == 1


def test_ticks_use_the_database_clock(monkeypatch):
    """A wrong clock on the worker's machine affects neither `tick` nor `run_at`."""
    schedule = create_schedule(ago=INTERVAL + HALF_INTERVAL)
    wrong = datetime(2000, 1, 1, tzinfo=UTC)

    class Wrong(datetime):
        @classmethod
        def now(cls, tz=None):
            return wrong

    monkeypatch.setattr(firing, "datetime", Wrong)
    [job] = fire_schedule(schedule).jobs
    assert abs(row(job)["run_at"] - database_now()) < INTERVAL
    assert row(job)["tick"] == nth_tick(schedule, 1)


@pytest.mark.django_db(transaction=True)
def test_crash_between_any_two_statements_loses_no_tick():
    """The tick and its job are stored together or not at all, so the next poll can retry."""
    schedule = create_schedule(ago=INTERVAL + HALF_INTERVAL)
    before = Schedule.objects.values().get()
    with transaction.atomic(), capture_statements() as sent:
        fire_schedule(schedule)
        transaction.set_rollback(True)
    for allowed_statements in range(len(sent) - 1):
        with (
            crash_after_statements(allowed_statements),
            contextlib.suppress(DatabaseError),
        ):
            fire_schedule(schedule)
        if Job.objects.exists():
            break
        assert Schedule.objects.values().get() == before
    else:
        fire_schedule(schedule)
    assert allowed_statements >= 2
    assert job_ticks() == [nth_tick(schedule, 1)] == [refetch(schedule).last_tick]
    assert fire_schedule(schedule) is None


@pytest.mark.parametrize("use_tz", [True, False])
def test_tick_times_do_not_depend_on_use_tz(settings, use_tz):
    """Tick times are UTC regardless of the project's TIME_ZONE."""
    settings.USE_TZ, settings.TIME_ZONE = use_tz, "Asia/Kathmandu"
    rule = cron("0 * * * *", tz="Asia/Kolkata", args=[1, 2])
    schedule = create_schedule(rule, ago=2 * INTERVAL)
    [job] = fire_schedule(schedule).jobs
    stored = row(job)["tick"]
    assert (stored.minute, stored.utcoffset()) == (30, timedelta(0))
    assert refetch(schedule).next_tick - stored == INTERVAL


def test_state():
    schedule = create_schedule(ago=HALF_INTERVAL + SECOND)
    assert schedule.state == "active"
    schedule.problem = "x"
    assert schedule.state == "broken"
    schedule.enabled = False
    assert schedule.state == "disabled"


def test_paused_ticks_are_not_missed_by_schedule_that_fired_before():
    schedule = create_schedule(ago=MANY_INTERVALS)
    Schedule.objects.update(last_tick=nth_tick(schedule, 1))
    queryset = Schedule.objects.filter(pk=schedule.pk)
    assert queryset.pause(by="ann") == queryset.resume() == 1
    assert fire_schedule(schedule) is None
