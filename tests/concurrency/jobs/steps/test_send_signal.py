"""Races between the sender of a signal and the run that waits for it."""

from contextlib import closing
from datetime import timedelta

import pytest
from django.db import OperationalError, connection

from django_leasequeue.db import DatabaseNow
from django_leasequeue.exceptions import SignalRefused
from django_leasequeue.jobs.leases.settle import SettleStatus
from django_leasequeue.jobs.steps.lookups import get_repeated_wait_name
from django_leasequeue.jobs.steps.open_steps import advance_wait
from django_leasequeue.models import Job, Step
from django_leasequeue.outcomes import Snoozed
from tests.support.callers import caller
from tests.support.helpers import run_together
from tests.support.interleavings import Actor, run_in_turns
from tests.support.job_rows import claim, settle_with_retry
from tests.support.long_work import outcomes
from tests.support.tasks import long_tasks as tasks

needs_row_locks = pytest.mark.skipif(
    connection.vendor == "sqlite", reason="SQLite has one writer at a time"
)
DAY = timedelta(days=1)


@pytest.fixture
def job(settings):
    settings.LEASEQUEUE = tasks.SETTINGS
    return tasks.wait.dispatch().job


def wait(claimed, timeout=DAY):
    return advance_wait(Job.objects.all(), claimed, "signal:approval", timeout)


def test_signal_between_the_wait_and_its_settle(job):
    [claimed] = claim()
    step = wait(claimed)
    with caller() as sender:
        assert sender.do(job.signal, "approval", 7)
    settle_with_retry(claimed, Snoozed(DAY, step.wake_at, "approval"))
    assert outcomes() == ["succeeded"] and job.wait() == 7


@needs_row_locks
@pytest.mark.parametrize(
    ("end", "expected"), [("commit", ["succeeded"]), ("rollback", [])]
)
def test_run_cannot_overtake_an_uncommitted_signal(job, end, expected):
    [claimed] = claim()
    snoozed = Snoozed(DAY, wait(claimed).wake_at, "approval")
    with caller() as sender:
        sender.begin()
        sender.do(job.signal, "approval")
        assert wait(claimed) is None
        [settled] = Job.objects.settle([(claimed, snoozed)])
        assert settled.write_status is SettleStatus.BUSY
        getattr(sender, end)()
    settle_with_retry(claimed, snoozed)
    assert outcomes() == expected


@needs_row_locks
def test_sender_waits_for_an_uncommitted_settle(job):
    [claimed] = claim()
    snoozed = Snoozed(DAY, wait(claimed).wake_at, "approval")
    with caller() as sender, caller() as worker:
        worker.begin()
        worker.do(settle_with_retry, claimed, snoozed)
        sent = sender.start(job.signal, "approval")
        sender.wait_until_blocked()
        worker.commit()
        assert sent.result()
    assert outcomes() == ["succeeded"]


@needs_row_locks
def test_sender_with_an_older_snapshot_wakes_the_job_or_must_retry(job):
    [claimed] = claim()
    with caller(isolation="REPEATABLE READ") as sender:
        sender.begin()
        sender.do(Step.objects.count)
        step = wait(claimed)
        try:
            assert sender.do(job.signal, "approval")
        except OperationalError:  # A serialization failure.
            sender.rollback()
            assert sender.do(job.signal, "approval")
        else:
            sender.commit()
    settle_with_retry(claimed, Snoozed(DAY, step.wake_at, "approval"))
    assert outcomes() == ["succeeded"]


@needs_row_locks
def test_open_signal_does_not_hold_up_other_jobs(job):
    # The uncommitted step lies between those of the other two jobs in the index.
    signalled = tasks.wait.using(delay=3600).dispatch().job
    others = [job, tasks.wait.dispatch().job]
    assert outcomes() == ["snoozed", "snoozed"]
    with caller() as sender, caller() as worker:
        sender.begin()
        sender.do(signalled.signal, "approval")
        for other in others:
            worker.do(other.signal, "approval")
            assert worker.do(outcomes) == ["succeeded"]
            other.retry(keep_steps=False)
            assert worker.do(outcomes) == ["snoozed"]


def test_one_of_several_senders_wins(job):
    sent = run_together(
        [lambda n=n: Job.objects.get().signal("approval", n) for n in range(4)]
    )
    assert sent.count(True) == 1
    assert outcomes() == ["succeeded"] and job.wait() == sent.index(True)


@pytest.mark.parametrize("is_repeated", [False, True])
def test_signal_at_the_timeout_is_either_received_or_refused(job, is_repeated):
    [claimed] = claim()
    name = get_repeated_wait_name("approval", 1) if is_repeated else "signal:approval"

    def send():
        try:
            return job.signal("approval")
        except SignalRefused:
            return False

    def receive():
        return advance_wait(Job.objects.all(), claimed, name, DAY)

    def prepare():
        Step.objects.all().delete()
        if is_repeated:
            wait(claimed, timedelta(0))
        receive()
        Step.objects.update(wake_at=DatabaseNow(-1))
        return send, receive

    seen = set()
    with closing(Actor("sender")) as sender, closing(Actor("run")) as run:
        for count in range(12):
            (was_sent, step), schedule = run_in_turns([sender, run], prepare(), [count])
            step = step or receive()
            assert was_sent is (step.signalled_at is not None), schedule
            assert not Step.objects.filter(ended_at=None).exists(), schedule
            seen.add(was_sent)
    assert seen == {True, False}


@needs_row_locks
def test_sender_does_not_miss_a_timeout_after_its_snapshot(job):
    [claimed] = claim()
    with caller(isolation="REPEATABLE READ") as sender:
        sender.begin()
        sender.do(Step.objects.count)
        wait(claimed, timedelta(0))
        # Some databases report a serialization failure.
        with pytest.raises((SignalRefused, OperationalError)):
            sender.do(lambda: job.signal("approval"))
        sender.rollback()
