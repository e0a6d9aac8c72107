"""Tests for pausing a concurrency key or a rate."""

from datetime import timedelta
from uuid import uuid4

import pytest
from asgiref.sync import async_to_sync
from django.db import transaction

from django_leasequeue import Concurrency, Rate
from django_leasequeue.limits import slots
from django_leasequeue.models import Job, LimitKey, WaitingJob
from django_leasequeue.states import Blocked, Status
from django_leasequeue.testing import run_jobs
from tests.support.job_rows import WORKER, count_statements, expire, ids, row
from tests.support.live_limits import HOUR, KINDS, claim_once, dispatch, finish, start
from tests.tasks import add, record_run

pytestmark = [pytest.mark.server, pytest.mark.spread]

each_kind = pytest.mark.parametrize("options", KINDS.values(), ids=KINDS)
limits = LimitKey.objects


@each_kind
def test_pause_holds_waiting_and_future_jobs_until_resumed(options):
    waiting = dispatch(2, **options)
    assert limits.pause("k")
    dispatch(1, **options)
    others = dispatch(1, concurrency=["K", "k "]) + dispatch(1)
    assert sorted(ids(start())) == others
    assert limits.resume("k")
    assert ids(start()) == waiting
    assert not limits.resume("k")


@each_kind
def test_running_jobs_continue_and_pass_on_no_slot(options, clock):
    dispatch(4, **options)
    running = start()
    limits.pause("k")
    finish(running)
    clock.move(2 * HOUR)
    assert start() == []
    assert Job.objects.counts()[Status.SUCCEEDED] == 2


def test_pause_covers_every_limit_with_the_key():
    jobs = dispatch(concurrency="k") + dispatch(rate=Rate("k", 1, per=1))
    jobs += dispatch(rate=Rate("k", 1, per=HOUR))
    limits.pause("k")
    assert start() == []
    limits.resume("k")
    assert sorted(ids(start())) == jobs


@each_kind
def test_worker_sleeps_until_a_timed_pause_ends(options, clock):
    limits.pause("k", until=HOUR)
    jobs = dispatch(2, **options)
    assert start() == []
    assert claim_once().seconds_until_due == pytest.approx(HOUR, abs=300)
    clock.move(HOUR)
    assert ids(start()) == jobs
    assert not limits.paused().exists()


@each_kind
def test_override_during_a_timed_pause_keeps_its_end(options, clock):
    dispatch(5, **options)
    limits.pause("k", until=HOUR)
    limits.override("k", 3)
    assert start() == []
    clock.move(HOUR)
    assert len(start()) == 3


@each_kind
def test_paused_jobs_in_several_queues_are_left_alone(options):
    limits.pause("k")
    dispatch(3, queue="a", **options)
    dispatch(3, queue="b", **options)
    assert start() == []
    slots.recover_missed_wakeups(Job.objects.all())
    assert not Job.objects.exclude(unblocked_at=None).exists()
    assert count_statements(claim_once, expired=False)[1] == 1


def test_pause_is_never_shortened(clock):
    assert limits.pause("k", until=2 * HOUR, by="ann", reason="outage")
    first = limits.get()
    assert not limits.pause("k", until=HOUR, by="bob")
    assert not limits.pause("other", until=first.paused_at - timedelta(hours=1))
    assert limits.values_list("paused_by", "reason").get() == ("ann", "outage")
    clock.move(60)
    assert limits.pause("k", until=timedelta(hours=3))
    extended = limits.get()
    assert extended.paused_at == first.paused_at
    assert extended.is_paused
    assert extended.resumes_at > first.resumes_at
    assert limits.pause("k")
    assert not limits.pause("k")
    assert not limits.pause("k", until=HOUR)
    assert (limits.get().is_paused, limits.get().resumes_at) == (True, None)
    assert limits.resume("k", by="eve")
    assert (limits.get().is_paused, limits.get().changed_by) == (False, "eve")


def test_pause_is_part_of_the_transaction():
    with transaction.atomic():
        limits.pause("k")
        transaction.set_rollback(True)
    assert dispatch(concurrency="k") == ids(start())


def test_async_twins():
    keys = limits.all()
    assert async_to_sync(keys.apause)("k", until=HOUR, by="ann", reason="why")
    assert async_to_sync(keys.aoverride)("k", 3, 0, by="bob", reason="plan")
    names = "paused_by", "reason", "limit", "overridden_by", "override_reason"
    assert limits.values_list(*names).get() == ("ann", "why", 3, "bob", "plan")
    assert async_to_sync(keys.aresume)("k")
    assert async_to_sync(keys.areset)("k", 0, by="eve")
    assert not limits.paused().exists()
    assert not limits.overridden().exists()


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ({"key": ""}, ValueError, "must not be empty"),
        ({"key": "k" * 256}, ValueError, "at most 255"),
        ({"key": "task:" + "k" * 256}, ValueError, "at most 255"),
        ({"key": "a\0"}, ValueError, "NUL"),
        ({"key": None}, TypeError, "a str or a task"),
        ({"key": Concurrency("k")}, TypeError, "a str or a task"),
        ({"key": print}, TypeError, "is not a task"),
        ({"key": "k", "until": "soon"}, TypeError, "until must be"),
        ({"key": "k", "by": 7}, TypeError, "by must be a str"),
    ],
)
def test_invalid_pause_stores_nothing(arguments, error, message):
    with pytest.raises(error, match=message):
        limits.pause(**arguments)
    assert not limits.exists()


def test_filter_is_refused():
    with pytest.raises(TypeError, match="ignore the filter"):
        limits.filter(key="a").pause("b")


@each_kind
def test_claim_by_id_ignores_pauses_but_obeys_overrides(options):
    first, second = dispatch(2, **options)
    limits.pause("k")
    limits.pause(add)
    limits.override("k", 1)
    assert start() == []
    assert Job.objects.claim_job(first, uuid4(), WORKER).id == first
    assert Job.objects.claim_job(second, uuid4(), WORKER) is None


def test_eager_mode_ignores_pauses(settings):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "IMMEDIATE": "eager"}
    limits.pause("k")
    limits.pause(add)
    assert add.using(concurrency="k").dispatch(1, 2).job.result == 3


def test_run_jobs_finds_a_job_behind_a_paused_backlog():
    limits.pause("k")
    dispatch(1500, concurrency="k")
    assert dispatch(1) == [ran.job.pk for ran in run_jobs()]


@each_kind
def test_paused_job_expires(options):
    limits.pause("k")
    [pk] = dispatch(expires=HOUR, **options)
    start()
    expire(Job.objects.get())
    start()
    assert row(pk)["status"] == Status.CANCELLED


def test_paused_job_waits_for_its_pause_and_not_for_a_full_rate():
    rate = Rate("rate", 1, per=HOUR)
    assert dispatch(rate=rate) == ids(start())
    limits.pause("k", until=60)
    dispatch(rate=rate, concurrency="k")
    dispatch(rate=rate)
    assert start() == []
    assert WaitingJob.objects.values("line").distinct().count() == 2


@pytest.mark.parametrize("paused", ["k", add], ids=["key", "task"])
@pytest.mark.parametrize("queue", ["default", "other"])
def test_paused_job_keeps_no_turn_or_reservation(paused, queue, clock):
    def tokens(cost):
        return Rate("tokens", 100, per=HOUR, cost=cost)

    dispatch(task=record_run, rate=tokens(10))
    start()
    dispatch(3, rate=tokens(100), concurrency="k")
    assert start() == []
    clock.move(HOUR * 0.9)
    dispatch(task=record_run, rate=tokens(10), priority=1)
    start()
    clock.move(HOUR * 0.2)
    cheap = dispatch(task=record_run, rate=tokens(10), queue=queue)
    limits.pause(paused)
    assert ids(start()) == cheap


def test_backlog_with_the_same_paused_key_stays_in_its_line(clock):
    dispatch(20, rate=[Rate("tokens", 1, per=HOUR), Rate("k", 99, per=HOUR)])
    start()
    limits.pause("k")
    clock.move(2 * HOUR)
    assert start() == []
    assert Job.objects.pending().filter(unblocked_at=None).count() == 18
    limits.resume("k")
    assert len(start()) == 1


def test_resume_wakes_only_a_bounded_number_of_jobs_at_once(monkeypatch):
    monkeypatch.setattr(slots, "_MAX_JOBS_PER_WAKE", 3)
    limits.pause("k")
    dispatch(10, concurrency=Concurrency("k", 1_000_000))
    start()
    limits.resume("k")
    running = start()
    assert len(running) == 3
    finish(running)
    assert Job.objects.pending().filter(blocked=Blocked.NO).count() == 3


def test_more_keys_than_one_batch_resume_at_once(monkeypatch, clock):
    monkeypatch.setattr(slots, "KEY_BATCH_SIZE", 2)
    for key in "abcdefg":
        limits.pause(key, until=HOUR)
    jobs = dispatch(concurrency="g")
    assert start() == []
    clock.move(HOUR + 60)
    assert ids(start()) == jobs


def test_only_ended_rows_are_pruned(clock):
    limits.pause("open")
    limits.pause("long", until=10 * HOUR)
    limits.pause("just ended", until=1.5 * HOUR)
    limits.pause("ended", until=60)
    limits.pause("resumed")
    limits.resume("resumed")
    for key in ("overridden", "reset"):
        limits.override(key, 2, per=0)
    limits.reset("reset")
    start()
    assert Job.objects.prune_slots() == 0
    clock.move(2 * HOUR)
    start()
    assert Job.objects.prune_slots() == 3
    kept = {"open", "long", "just ended", "overridden"}
    assert set(limits.values_list("key", flat=True)) == kept
