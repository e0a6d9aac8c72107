"""Callers that put and remove schedules, beside each other and beside workers."""

import pytest
from django.db import OperationalError, connection
from django.db.models import QuerySet

from django_leasequeue.jobs import dispatch
from django_leasequeue.models import Job, Schedule
from django_leasequeue.schedules import firing
from tests.support.callers import caller
from tests.support.helpers import DEADLINE, paused
from tests.support.job_rows import locked
from tests.support.scheduling import HALF, STEP, a_schedule, nth, put

HAS_ROW_LOCKS = connection.vendor != "sqlite"


def batch(*schedules):
    rows, jobs = QuerySet(Schedule, using="default"), QuerySet(Job, using="default")
    return firing.make_batch(rows, jobs, [one.pk for one in schedules])


def start_waiting(who, function, *args, **options):
    """Start a call, and return its Future once it waits for a lock."""
    future = who.start(function, *args, **options)
    who.wait_until_blocked() if HAS_ROW_LOCKS else who.wait_until_sent("BEGIN")
    return future


@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_callers_that_create_one_name_share_a_row(end):
    with caller() as second, caller() as third, caller() as first:
        first.begin()
        first.do(put)
        later = [start_waiting(who, put, args=[3, 4]) for who in (second, third)]
        getattr(first, end)()
        assert {one.result(DEADLINE) for one in later} == {Schedule.objects.get()}
    assert Schedule.objects.get().args == [3, 4]


def test_a_put_that_waits_for_a_remove_creates_it_anew():
    put()
    with caller() as putter, caller() as remover:
        remover.begin()
        remover.do(Schedule.objects.remove, "s")
        waiting = start_waiting(putter, put)
        remover.commit()
        assert waiting.result(DEADLINE) == Schedule.objects.get()


def test_a_put_whose_snapshot_hides_the_row_changes_it_or_raises():
    with caller(isolation="REPEATABLE READ" if HAS_ROW_LOCKS else "DEFERRED") as late:
        late.begin()
        late.do(Schedule.objects.count)
        put()
        try:
            late.do(put, args=[3, 4])
        except OperationalError:
            assert connection.display_name != "MySQL"  # whose locking reads see it
            late.rollback()
            late.do(put, args=[3, 4])
        else:
            late.commit()
    assert Schedule.objects.get().args == [3, 4]


def test_a_put_waits_for_a_tick_and_does_not_bring_it_back():
    due = a_schedule(ago=STEP + HALF)
    with (
        caller() as worker,
        caller() as putter,
        paused(dispatch, "dispatch_many") as pause,
    ):
        ticking = worker.start(batch, due)
        pause.wait()
        waiting = start_waiting(putter, put, args=[3, 4])
        pause.resume()
        ticking.result(DEADLINE), waiting.result(DEADLINE)
    stored = Schedule.objects.get()
    assert (stored.args, stored.fired, stored.next_tick) == ([3, 4], 1, nth(due, 2))
    assert Job.objects.get().args == [1, 2]


def test_batches_that_overlap_make_one_job_of_each_tick():
    a, b, c = (a_schedule(name=name, ago=STEP + HALF) for name in "abc")
    with caller() as one, caller() as other, paused(dispatch, "dispatch_many") as pause:
        first = one.start(batch, a, b)
        pause.wait()
        second = other.start(batch, b, c)
        second.result(DEADLINE) if HAS_ROW_LOCKS else other.wait_until_sent("BEGIN")
        pause.resume()
        assert list(first.result(DEADLINE).done) == [a.pk, b.pk]
        assert list(second.result(DEADLINE).done) == [c.pk]
    assert sorted(Job.objects.values_list("schedule", flat=True)) == ["a", "b", "c"]


@pytest.mark.skipif(not HAS_ROW_LOCKS, reason="one lock for the whole file")
def test_a_locked_job_does_not_hold_up_the_other_schedules_of_a_batch():
    held, free = (a_schedule(name=name, ago=STEP + HALF) for name in "ab")
    [(job, _)] = Schedule.objects.filter(pk=held.pk).run_now()
    with locked([job]):
        result = batch(held, free)
    assert result.left == [held.pk]
    assert len(result.done[free.pk].jobs) == 1


def test_a_put_leaves_a_row_alone_that_is_renamed_while_it_waits():
    old = put()
    with caller() as putter, caller() as renamer:
        renamer.begin()
        renamer.do(Schedule.objects.filter(pk=old.pk).update, name="renamed")
        waiting = start_waiting(putter, put, args=[3, 4])
        renamer.commit()
        assert waiting.result(DEADLINE).pk != old.pk
    assert dict(Schedule.objects.values_list("name", "args")) == {
        "renamed": [1, 2],
        "s": [3, 4],
    }
