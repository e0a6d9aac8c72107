"""Tests for the raise of a deployed limit that races with other calls on the same job."""

from contextlib import closing, nullcontext
from functools import partial
from itertools import count

import pytest

from django_leasequeue import Concurrency
from django_leasequeue.concurrency import Limit
from django_leasequeue.limits.limit_keys import get_own_limits
from django_leasequeue.models import Job
from django_leasequeue.states import Status
from django_leasequeue.worker.chores import chore
from tests.support.interleavings import Actor, fake_actor_clocks, run_in_turns
from tests.support.job_rows import ids, row, temporary_task
from tests.support.live_limits import dispatch, finish, start, update_limits

# A job with one key waits for a slot, and a job with several keys waits in a line.
OTHER_KEYS = {"key": [], "keys": [Concurrency("wide", 1000)]}


def sync(a, b):
    pass


@pytest.fixture(params=OTHER_KEYS.values(), ids=OTHER_KEYS)
def race(request, monkeypatch):
    """Return a generator that stops a raise at each of its statements, and runs a call.

    `call(job, holders)` gets the id of a blocked job, and the runs that hold its slot.
    The generator yields that id, the call's result, the job's row just after the call, and
    the schedule.
    """
    # Its thread would compare the real clock with an actor's fake one.
    monkeypatch.setattr(chore, "StatementTimeout", nullcontext)

    def code(limit):
        return temporary_task(
            sync, concurrency=[Concurrency("k", limit), *request.param]
        )

    def call_and_read(call, job, holders):
        return call(job, holders), row(job)

    def race(call):
        for stop in count(1):
            Job.objects.all().delete()
            with code(1) as task:
                _, job = dispatch(2, task)
                holders = start()
            with code(4):
                calls = update_limits, partial(call_and_read, call, job, holders)
                outcomes, schedule = run_in_turns(actors, calls, [stop])
                for outcome in outcomes:
                    assert not isinstance(outcome, BaseException), schedule
                yield job, *outcomes[1], schedule
            if all(step.actor == "other" for step in schedule[stop:]):
                return

    with (
        closing(Actor("raise")) as first,
        closing(Actor("other")) as second,
        fake_actor_clocks(),
    ):
        actors = [first, second]
        yield race


def test_raise_leaves_a_job_that_has_just_been_claimed(race):
    def claim(job, holders):
        finish(holders)
        return ids(start())

    limits_at_start = set()
    for job, started, after_claim, schedule in race(claim):
        if job in started:
            assert row(job) == after_claim, schedule
        else:
            assert ids(start()) == [job], schedule
        assert row(job)["claims"] == 1, schedule
        limits_at_start.add(row(job)["concurrency_limit"])
    assert limits_at_start == {1, 4}


def test_raise_keeps_a_limit_that_the_job_has_just_been_given(race):
    def change(job, holders):
        return Job.objects.filter(pk=job).change(concurrency=Concurrency("own", 2))

    for job, result, _, schedule in race(change):
        if job in result.busy:
            change(job, [])
        assert ids(start()) == [job], schedule
        assert get_own_limits(Job.objects.get(pk=job)) == [Limit("own", 2)], schedule


def test_raise_leaves_a_job_that_has_just_been_cancelled(race):
    def cancel(job, holders):
        return Job.objects.filter(pk=job).cancel()

    for job, result, after_cancel, schedule in race(cancel):
        if job in result.busy:
            assert ids(start()) == [job], schedule
        else:
            assert start() == [], schedule
            assert row(job) == after_cancel, schedule
            assert row(job)["status"] == Status.CANCELLED, schedule
