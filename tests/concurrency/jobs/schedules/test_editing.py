"""Tests for putting and removing schedules, racing with other callers and workers."""

import pytest
from django.db import OperationalError, connection
from django.db.models import QuerySet

from django_leasequeue.jobs.dispatch import dispatch
from django_leasequeue.jobs.schedules import firing
from django_leasequeue.models import Job, Schedule
from tests.support.callers import caller
from tests.support.helpers import DEADLINE, paused
from tests.support.job_rows import locked
from tests.support.scheduling import (
    HALF_INTERVAL,
    INTERVAL,
    create_schedule,
    nth_tick,
    put_schedule,
)

HAS_ROW_LOCKS = connection.vendor != "sqlite"


def fire_batch(*schedules):
    rows, jobs = QuerySet(Schedule, using="default"), QuerySet(Job, using="default")
    return firing.create_due_jobs_in_batch(
        rows, jobs, [schedule.pk for schedule in schedules]
    )


def start_blocked_call(session, function, *args, **options):
    """Start a call and return its Future once the call is waiting for a lock."""
    future = session.start(function, *args, **options)
    session.wait_until_blocked() if HAS_ROW_LOCKS else session.wait_until_sent("BEGIN")
    return future


@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_concurrent_puts_of_same_name_share_one_row(end):
    with caller() as second, caller() as third, caller() as first:
        first.begin()
        first.do(put_schedule)
        later = [
            start_blocked_call(session, put_schedule, args=[3, 4])
            for session in (second, third)
        ]
        getattr(first, end)()
        assert {one.result(DEADLINE) for one in later} == {Schedule.objects.get()}
    assert Schedule.objects.get().args == [3, 4]


def test_put_waiting_for_remove_recreates_schedule():
    put_schedule()
    with caller() as putter, caller() as remover:
        remover.begin()
        remover.do(Schedule.objects.remove, "s")
        waiting = start_blocked_call(putter, put_schedule)
        remover.commit()
        assert waiting.result(DEADLINE) == Schedule.objects.get()


def test_put_with_stale_snapshot_updates_row_or_raises():
    with caller(isolation="REPEATABLE READ" if HAS_ROW_LOCKS else "DEFERRED") as late:
        late.begin()
        late.do(Schedule.objects.count)
        put_schedule()
        try:
            late.do(put_schedule, args=[3, 4])
        except OperationalError:
            # MySQL's locking reads see the row.
            assert connection.display_name != "MySQL"
            late.rollback()
            late.do(put_schedule, args=[3, 4])
        else:
            late.commit()
    assert Schedule.objects.get().args == [3, 4]


def test_put_waits_for_tick_and_does_not_repeat_it():
    due = create_schedule(ago=INTERVAL + HALF_INTERVAL)
    with (
        caller() as worker,
        caller() as putter,
        paused(dispatch, "dispatch_many") as pause,
    ):
        ticking = worker.start(fire_batch, due)
        pause.wait()
        waiting = start_blocked_call(putter, put_schedule, args=[3, 4])
        pause.resume()
        ticking.result(DEADLINE), waiting.result(DEADLINE)
    stored = Schedule.objects.get()
    assert (stored.args, stored.fired, stored.next_tick) == (
        [3, 4],
        1,
        nth_tick(due, 2),
    )
    assert Job.objects.get().args == [1, 2]


def test_overlapping_batches_create_one_job_per_tick():
    a, b, c = (
        create_schedule(name=name, ago=INTERVAL + HALF_INTERVAL) for name in "abc"
    )
    with caller() as one, caller() as other, paused(dispatch, "dispatch_many") as pause:
        first = one.start(fire_batch, a, b)
        pause.wait()
        second = other.start(fire_batch, b, c)
        second.result(DEADLINE) if HAS_ROW_LOCKS else other.wait_until_sent("BEGIN")
        pause.resume()
        assert list(first.result(DEADLINE).results_by_schedule) == [a.pk, b.pk]
        assert list(second.result(DEADLINE).results_by_schedule) == [c.pk]
    assert sorted(Job.objects.values_list("schedule", flat=True)) == ["a", "b", "c"]


@pytest.mark.skipif(not HAS_ROW_LOCKS, reason="SQLite has no row locks")
def test_locked_job_does_not_block_other_schedules_in_batch():
    held, free = (
        create_schedule(name=name, ago=INTERVAL + HALF_INTERVAL) for name in "ab"
    )
    [(job, _)] = Schedule.objects.filter(pk=held.pk).run_now()
    with locked([job]):
        result = fire_batch(held, free)
    assert result.ids_to_handle_individually == [held.pk]
    assert len(result.results_by_schedule[free.pk].jobs) == 1


def test_put_leaves_concurrently_renamed_schedule_unchanged():
    old = put_schedule()
    with caller() as putter, caller() as renamer:
        renamer.begin()
        renamer.do(Schedule.objects.filter(pk=old.pk).update, name="renamed")
        waiting = start_blocked_call(putter, put_schedule, args=[3, 4])
        renamer.commit()
        assert waiting.result(DEADLINE).pk != old.pk
    assert dict(Schedule.objects.values_list("name", "args")) == {
        "renamed": [1, 2],
        "s": [3, 4],
    }
