"""Tests for pausing and throttling a task."""

from datetime import timedelta
from uuid import uuid4

import pytest
from django.db import connection

from django_leasequeue import Concurrency, Rate, db
from django_leasequeue.concurrency import Limit
from django_leasequeue.limits.limit_keys import get_own_limits
from django_leasequeue.limits.live import task_keys
from django_leasequeue.models import Job, LimitKey, WaitingJob
from django_leasequeue.outcomes import Snoozed
from django_leasequeue.states import Status
from tests.support.factories import JobFactory
from tests.support.job_rows import (
    WORKER,
    capture_statements,
    count_statements,
    ids,
    row,
    temporary_task,
)
from tests.support.live_limits import HOUR, claim_once, dispatch, finish, start
from tests.support.query_plans import capture_query_plans
from tests.tasks import add, record_run

pytestmark = [pytest.mark.server, pytest.mark.spread]

OWN_LIMITS = {
    "plain": {},
    "key": {"concurrency": Concurrency("own", 500)},
    "keys": {"concurrency": [Concurrency("own", 500), Concurrency("all", 500)]},
    "rate": {"rate": Rate("own", 500, per=HOUR, cost=2)},
    "share": {"share": "seller"},
}
each_kind = pytest.mark.parametrize("options", OWN_LIMITS.values(), ids=OWN_LIMITS)
limits = LimitKey.objects


def limit_columns():
    names = "pk", "concurrency_key", "concurrency_limit", "limits"
    return list(Job.objects.order_by("pk").values_list(*names))


@each_kind
@pytest.mark.parametrize("key", [add, f"task:{add.options.name}"], ids=["task", "str"])
def test_pause_holds_only_its_task_and_leaves_no_trace(key, options):
    jobs = dispatch(2, **options) + dispatch(queue="other", **options)
    other = dispatch(task=record_run, **options)
    before = limit_columns()
    limits.pause(key)
    assert ids(start()) == other
    assert count_statements(claim_once, expired=False)[1] == 1
    limits.resume(key)
    assert sorted(ids(start())) == jobs
    assert limit_columns() == before
    assert not WaitingJob.objects.exists()


@each_kind
def test_throttle_lets_a_backlog_out_slowly(options):
    jobs = dispatch(7, **options)
    limits.pause(add)
    start()
    limits.override(add, 2)
    limits.resume(add)
    running = start()
    assert ids(running) == jobs[:2]
    finish(running[:1])
    assert ids(start()) == jobs[2:3]
    limits.reset(add)
    assert ids(start()) == jobs[3:]


@pytest.mark.parametrize("options", OWN_LIMITS.values(), ids=OWN_LIMITS)
def test_throttle_counts_jobs_that_were_running(options):
    dispatch(2, **options)
    running = start()
    limits.override(add, 2)
    first, _ = dispatch(2, **options)
    [cause, *_] = Job.objects.get(pk=first).why()
    assert (cause.kind, cause.data["jobs"]) == ("blocked", ids(running))
    assert start() == []
    finish(running[:1])
    # A run without the task's key wakes no job, so the periodic check does.
    Job.objects.call_forgotten()
    assert ids(start()) == [first]


def test_throttle_counts_jobs_of_all_kinds():
    limits.override(add, 3)
    for options in OWN_LIMITS.values():
        dispatch(2, **options)
    for count in 3, 3, 3, 1:
        running = start()
        assert len(running) == count
        finish(running)


def test_throttle_leaves_own_limits_in_force():
    limits.override(add, 5)
    dispatch(3, concurrency="own")
    dispatch(3, rate=Rate("rate", 2, per=HOUR))
    assert len(start()) == 3


def test_claim_by_id_obeys_a_throttle():
    first, second = dispatch(2)
    limits.override(add, 1)
    assert Job.objects.claim_job(first, uuid4(), WORKER).id == first
    assert Job.objects.claim_job(second, uuid4(), WORKER) is None


def test_timed_pause_of_a_task_ends(clock):
    limits.pause(add, until=HOUR)
    jobs = dispatch(2) + dispatch(2, **OWN_LIMITS["key"])
    assert start() == []
    clock.move(HOUR)
    assert sorted(ids(start())) == jobs


def test_job_that_ran_under_a_throttle_loses_the_key_at_its_next_claim(clock):
    dispatch(1)
    before = limit_columns()
    limits.override(add, 1)
    Job.objects.settle([(job, Snoozed(timedelta(minutes=5))) for job in start()])
    limits.reset(add)
    assert start() == []
    clock.move(HOUR)
    assert len(start()) == 1
    assert limit_columns() == before


def test_backlog_with_many_own_keys_is_released_in_batches(monkeypatch):
    monkeypatch.setattr(task_keys, "_MAX_DETACHED_JOBS", 15)
    monkeypatch.setattr(task_keys, "_MAX_DETACHED_JOBS_IN_LINE", 15)
    dispatch(40)
    for number in range(40):
        dispatch(concurrency=f"order:{number}")
    before = limit_columns()
    limits.pause(add)
    assert start() == []
    limits.resume(add)
    # This worker can claim none of the jobs, so it only releases them.
    assert start("other") == []
    assert limit_columns() == before
    assert len(start()) == 80


def test_other_task_gets_a_shared_key_without_a_claim_for_each_paused_job():
    dispatch(250, concurrency="shared")
    other = dispatch(task=record_run, concurrency="shared")
    running = start()
    limits.pause(add)
    finish(running)
    assert [job.id for _ in range(10) for job in claim_once().jobs] == other


def test_pause_and_throttle_cover_aliases():
    def renamed(a, b): ...

    with temporary_task(renamed, name="new", aliases=["old"]) as task:
        for name in ("old", "new") * 2:
            JobFactory(task=name)
        limits.pause("task:old")
        assert start() == []
        limits.override(task, 3)
        limits.resume(task)
        assert len(start()) == 3


def test_changes_from_before_a_rename_still_apply_and_can_be_ended():
    def renamed(a, b): ...

    with temporary_task(renamed, name="old"):
        limits.pause("task:old")
        limits.override("task:old", 1)
    with temporary_task(renamed, name="new", aliases=["old"]) as task:
        dispatch(5, task=task)
        assert start() == []
        assert limits.resume(task)
        assert len(start()) == 1
        limits.override(task, 9)
        assert len(start()) == 4


def test_task_that_this_process_lacks_is_paused():
    JobFactory(task="gone.tasks.send")
    limits.pause("task:gone.tasks.send")
    assert start() == []
    assert limits.override("task:gone.tasks.send", 2)


def test_long_task_names_get_different_keys():
    def first(a, b): ...

    paused, other = "n" * 254 + "a", "n" * 254 + "b"
    with temporary_task(first, name=paused) as task:
        held, free = JobFactory(task=paused), JobFactory(task=other)
        limits.pause(f"task:{paused}")
        assert ids(start()) == [free.pk]
        limits.override(task, 1)
        # The admin and the command show the stored key.
        assert limits.resume(limits.get().key)
        assert ids(start()) == [held.pk]


def test_own_key_with_the_prefix_stays_ordinary():
    jobs = dispatch(3, concurrency="task:42")
    rated = dispatch(3, rate=Rate("task:43", 1, per=HOUR))
    before = limit_columns()
    limits.pause("task:42")
    limits.override("task:43", 3)
    assert ids(start()) == rated
    limits.resume("task:42")
    assert ids(start()) == jobs[:1]
    assert limit_columns() == before


def test_own_key_that_equals_the_task_key_keeps_its_limit():
    dispatch(5, concurrency=Concurrency(f"task:{add.options.name}", 2))
    limits.pause(add)
    assert start() == []
    limits.resume(add)
    assert len(start()) == 2


def test_bare_task_name_is_refused_unless_jobs_have_that_key():
    name = add.options.name
    with pytest.raises(ValueError, match=f"write 'task:{name}'"):
        limits.pause(name)
    with pytest.raises(ValueError, match=f"write 'task:{name}'"):
        limits.override(name, 2)
    dispatch(concurrency=name)
    assert limits.pause(name)


def test_task_has_no_rate_to_override():
    with pytest.raises(ValueError, match="has no period"):
        limits.override(add, 5, per=60)


def test_moved_job_gets_the_limit_of_its_new_queue(settings):
    queues = {"slow": {"CONCURRENCY": 2}}
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "QUEUES": queues}
    dispatch(5)
    limits.pause(add)
    start()
    Job.objects.all().change(queue="slow")
    assert get_own_limits(Job.objects.first()) == [Limit("queue:slow", 2)]
    assert start() == []
    limits.resume(add)
    assert len(start()) == 2


@pytest.mark.parametrize("mode", ["update", "reset"])
def test_paused_job_has_current_limits(mode, settings):
    dispatch(1)
    limits.pause(add)
    start()
    assert not Job.objects.all().change(limits=mode).changed
    queues = {"default": {"CONCURRENCY": 2}}
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "QUEUES": queues}
    Job.objects.all().change(limits=mode)
    assert get_own_limits(Job.objects.get()) == [Limit("queue:default", 2)]
    assert start() == []


def test_paused_job_is_superseded_by_its_own_key_alone():
    key = Concurrency("own", supersedes=True)
    [plain], [older] = dispatch(1), dispatch(concurrency=key)
    limits.pause(add)
    start()
    dispatch(concurrency=key)
    assert row(older)["status"] == Status.CANCELLED
    assert row(plain)["status"] == Status.PENDING


@pytest.mark.skipif(connection.vendor != "postgresql", reason="PostgreSQL only")
def test_worker_that_tracks_its_lanes_obeys_a_pause():
    memory = db.ClaimMemory()
    memory.lanes.activate()
    assert start(memory=memory) == []
    jobs = dispatch(2) + dispatch(2, **OWN_LIMITS["key"])
    limits.pause(add)
    assert start(memory=memory) == []
    limits.resume(add)
    assert sorted(ids(start(memory=memory))) == jobs


@each_kind
def test_other_overrides_and_ended_pauses_add_no_statement(options):
    def capture():
        dispatch(**options)
        with capture_statements() as statements:
            finish(claim_once().jobs)
        return len(statements)

    capture()
    before = capture()
    limits.override("customer:7", 5, per=0)
    limits.pause(add)
    limits.resume(add)
    start()
    assert capture() == before


def test_claims_read_few_of_many_overrides():
    LimitKey.objects.bulk_create(
        LimitKey(pk=n, key=f"customer:{n}", limit=5, changed_at=db.DatabaseNow())
        for n in range(1, 3001)
    )
    if connection.vendor == "postgresql":
        connection.cursor().execute("ANALYZE leasequeue_limitkey")
    for options in OWN_LIMITS.values():
        dispatch(3, **options)
    with capture_query_plans("default") as statements:
        limits.override(add, 2)
        limits.pause("all")
        finish(start())
        limits.reset(add)
        limits.resume("all")
        start()
    reads = [each for each in statements if "leasequeue_limitkey" in each.sql]
    assert len(reads) > 10
    assert [each.plan for each in reads if each.rows_read > 1000] == []
