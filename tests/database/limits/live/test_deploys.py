"""Tests for limits that a deploy changes while jobs wait."""

from contextlib import contextmanager
from enum import Enum
from uuid import uuid4

import pytest
from django.db import transaction

from django_leasequeue import Concurrency, Dedup, Rate
from django_leasequeue import clock as worker_clock
from django_leasequeue.concurrency import Limit
from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.rows import batching
from django_leasequeue.limits.limit_keys import get_own_limits
from django_leasequeue.limits.live.deploys import get_project_digest
from django_leasequeue.models import Job, LimitKey, Worker
from django_leasequeue.outcomes import Failed, Snoozed
from django_leasequeue.worker.chores.limit_updater import GRACE_SECONDS, LimitUpdater
from tests.models import Effect
from tests.support.factories import make_worker
from tests.support.job_rows import WORKER, count_statements, ids, temporary_task
from tests.support.live_limits import (
    HOUR,
    claim_once,
    dispatch,
    run_pass,
    start,
    update_limits,
)
from tests.support.workers import options as make_options

pytestmark = [pytest.mark.server, pytest.mark.spread]

# The ways to declare a limit, as the options of a task and the settings of its queue.
KINDS = {
    "key": lambda n: ({"concurrency": Concurrency("k:{a}", n)}, {}),
    "keys": lambda n: ({"concurrency": [Concurrency("k:{a}", n), WIDE]}, {}),
    "rate": lambda n: ({"rate": Rate("k:{a}", n, per=HOUR)}, {}),
    "queue": lambda n: ({}, {"CONCURRENCY": n}),
    "queue's rate": lambda n: ({}, {"RATE": {"limit": n, "per": HOUR}}),
}
WIDE = Concurrency("wide", 1000)
GIVEN = {
    "key": {"concurrency": Concurrency("k:1", 4)},
    "rate": {"rate": Rate("k:1", 4, per=HOUR)},
}
each_kind = pytest.mark.parametrize("kind", KINDS)
each_option = pytest.mark.parametrize("kind", GIVEN)


class Size(Enum):
    SMALL = 1
    LARGE = 2


def sync(a, b: int | Size):
    pass


@pytest.fixture
def code(settings):
    """Return a context manager that deploys a limit, or none, and yields the task."""

    @contextmanager
    def code(kind, limit):
        options, queue = KINDS[kind](limit) if limit else ({}, {})
        settings.LEASEQUEUE = {**settings.LEASEQUEUE, "QUEUES": {"default": queue}}
        with temporary_task(sync, **options) as task:
            yield task

    return code


def work():
    """Start jobs as a worker does that has just started, and return them."""
    started = start()
    update_limits()
    return started + start()


def forget_origins():
    """Make all jobs look as if 0.6.0 had stored them."""
    Job.objects.update(trace_context=None)


@each_kind
@pytest.mark.parametrize(("old", "new"), [(None, 2), (9, 2), (1, 4), (1, None)])
@pytest.mark.parametrize("has_worked", [False, True], ids=["ready", "blocked"])
def test_backlog_follows_the_code(code, kind, old, new, has_worked):
    with code(kind, old) as task:
        jobs = dispatch(6, task)
        started = start() if has_worked and old == 1 else []
    with code(kind, new):
        assert ids(started + work()) == jobs[:new]


@each_kind
def test_lowered_limit_applies_to_blocked_jobs_and_to_those_that_come_back(
    code, kind, clock
):
    with code(kind, 3) as task:
        dispatch(5, task)
        failing, snoozing, released = start()
    Job.objects.settle([(failing, Failed({"message": "boom"})), (snoozing, Snoozed(0))])
    Job.objects.filter(pk=released.id).force_release()
    Job.objects.filter(status="failed").retry()
    clock.move(2 * HOUR)
    with code(kind, 1):
        assert len(start()) == 1


@pytest.mark.parametrize("kind", ["key", "rate"])
def test_large_backlog_is_raised_in_batches_in_a_transaction(code, kind, monkeypatch):
    monkeypatch.setattr(batching, "BATCH_SIZE", 70)
    with code(kind, 1) as task:
        jobs = dispatch(200, task)
        started = start()
    with code(kind, 150), transaction.atomic():
        assert sorted(ids(started + work())) == jobs[:150]


def test_job_that_lacks_a_limit_keeps_its_place_among_plain_jobs(code):
    with code("key", None) as task:
        jobs = dispatch(1) + dispatch(2, task) + dispatch(2) + dispatch(1, priority=-1)
    with code("key", 1):
        assert ids(claim_once().jobs) == [*jobs[:2], *jobs[3:]]


def test_plain_jobs_need_no_more_statements_beside_a_task_with_limits(code):
    counts = set()
    for limit in None, 1:
        with code("key", limit):
            dispatch(3)
            counts.add(count_statements(claim_once, expired=False)[1])
    assert len(counts) == 1


def test_claim_by_id_obeys_an_added_limit(code):
    with code("key", None) as task:
        jobs = dispatch(2, task)
    with code("key", 1):
        claimed = [Job.objects.claim_job(pk, uuid4(), WORKER) for pk in jobs]
    assert [job and job.id for job in claimed] == [jobs[0], None]


def test_renamed_key_replaces_the_old_one():
    with temporary_task(sync, concurrency="old") as task:
        dispatch(3, task)
    with temporary_task(sync, concurrency=Concurrency("new:{b}", 2)):
        assert len(work()) == 2
    assert get_own_limits(Job.objects.pending().get()) == [Limit("new:2", 2)]


def test_added_key_is_filled_in_with_a_row_that_is_not_read():
    def function(effect: Effect): ...

    first, second = (Effect.objects.create() for _ in range(2))
    with temporary_task(function, name="tests.rows") as task:
        jobs = [task.dispatch(row).job.pk for row in (first, first, second)]
    Effect.objects.all().delete()
    with temporary_task(function, name="tests.rows", concurrency="effect:{effect}"):
        assert sorted(ids(work())) == [jobs[0], jobs[2]]


def test_batch_with_numbered_arguments_records_each_origin(code):
    with code("queue", 1) as task:
        Job.objects.dispatch_many([task.spec(1, size) for size in [*Size, *Size]])
    with code("queue", 3):
        assert len(work()) == 3


def test_job_whose_arguments_no_longer_fit_keeps_its_limits(code):
    with code("key", 1) as task:
        dispatch(2, task)
    Job.objects.update(args=[])
    with code("key", 5):
        assert len(work()) == 1


def test_added_key_does_not_take_a_secret_whose_parameter_has_moved():
    with temporary_task(lambda a, token: None, name="t", redact="token") as task:
        task.dispatch(1, "k7Qx92mfZr41pLw8")
    options = {"name": "t", "redact": "token", "concurrency": "k:{a}"}
    with temporary_task(lambda token, a: None, **options):
        assert len(work()) == 1
    assert Job.objects.get().concurrency_key is None


# --- Limits that don't follow the code


def give_by_using(task, options):
    dispatch(6, task, **options)


def give_by_change(task, options):
    dispatch(6, task)
    Job.objects.all().change(**options)


def give_by_duplicate(task, options):
    for number in range(6):
        replacing = task.using(dedup=Dedup(str(number), replace=True))
        replacing.dispatch(1, 2), replacing.using(**options).dispatch(1, 3)


@each_option
@pytest.mark.parametrize("new", [None, 1, 9])
@pytest.mark.parametrize("give", [give_by_using, give_by_change, give_by_duplicate])
def test_given_limit_stays(code, kind, new, give):
    with code(kind, 4) as task:
        give(task, GIVEN[kind])
    with code(kind, new):
        assert len(work()) == 4


def test_job_without_the_tasks_rate_still_gets_that_of_its_queue(code):
    with code("rate", 1) as task:
        dispatch(6, task, rate=[])
    with code("rate", 2):
        Job.objects.claim_job(Job.objects.earliest("pk").pk, uuid4(), WORKER)
    assert not Job.objects.filter(limits__isnull=False).exists()
    with code("queue's rate", 3):
        assert len(work()) == 3


def test_queues_key_from_using_stays(code):
    with code("queue", 5) as task:
        dispatch(6, task, concurrency=Concurrency("queue:default", 2))
    with code("queue", None):
        assert len(work()) == 2


@pytest.mark.parametrize("is_old", [True, False])
def test_workers_call_no_function(code, is_old):
    calls = []

    def get_rate(a, b):
        calls.append(a)
        return Rate("k:1", 2, per=HOUR)

    with temporary_task(sync, rate=get_rate) if is_old else code("rate", 2) as task:
        dispatch(6, task)
    calls.clear()
    with code("rate", 5) if is_old else temporary_task(sync, rate=get_rate):
        assert (len(work()), calls) == (2, [])


@each_option
def test_reset_makes_a_job_follow_the_code_again(code, kind):
    with code(kind, 4) as task:
        dispatch(3, task)
        forget_origins()
        dispatch(3, task, **GIVEN[kind])
        assert len(Job.objects.all().change(limits="reset").changed) == 6
    with code(kind, 6):
        assert len(work()) == 6


@each_option
@pytest.mark.parametrize("new", [1, 9])
def test_override_wins(code, kind, new):
    with code(kind, 5) as task:
        dispatch(6, task)
        LimitKey.objects.override("k:1", 3)
    with code(kind, new):
        assert len(work()) == 3


@each_kind
def test_paused_task_stays_paused(code, kind):
    with code(kind, 1) as task:
        dispatch(6, task)
        LimitKey.objects.pause(task)
        assert start() == []
    with code(kind, 4) as task:
        assert work() == []
        LimitKey.objects.resume(task)
        assert len(work()) == 4


@each_kind
@pytest.mark.parametrize(("old", "new", "count"), [(None, 2, 2), (5, 2, 2), (2, 5, 2)])
def test_job_of_0_6_0_is_lowered_but_not_raised(code, kind, old, new, count):
    with code(kind, old) as task:
        dispatch(6, task)
    forget_origins()
    with code(kind, new):
        assert len(work()) == count


def test_job_of_0_6_0_with_another_key_does_not_get_the_tasks(code):
    with code("key", 1) as task:
        dispatch(6, task, concurrency=Concurrency("own", 4))
        forget_origins()
        assert len(work()) == 4


# --- Old and new code at once


@each_kind
@pytest.mark.parametrize("old", [None, 4])
def test_rollback_restores_the_limit(code, kind, old):
    with code(kind, old) as task:
        dispatch(6, task)
    with code(kind, 1):
        assert len(work()) == 1
    with code(kind, old):
        assert 1 + len(work()) == (old or 6)


@each_kind
def test_stricter_limit_holds_while_workers_disagree(code, kind):
    for limit in 4, 2:
        with code(kind, limit) as task:
            make_worker(name=str(limit), versions={"limits": get_project_digest()})
            dispatch(3, task)
    with code(kind, 2):
        assert len(work()) == 2
    blocked = list(Job.objects.order_by("pk").values())
    for limit in 4, 2, 4:
        with code(kind, limit):
            assert work() == []
    assert list(Job.objects.order_by("pk").values()) == blocked
    Worker.objects.filter(name="2").update(last_seen_at=DatabaseNow(-HOUR))
    make_worker(name="of another queue", queues=["mail"])
    with code(kind, 4):
        assert len(work()) == 2


def test_worker_leaves_jobs_that_may_come_from_newer_code_for_a_while(code, clock):
    with code("rate", 1) as task:
        dispatch(3, task)
    with code("rate", 3):
        options = make_options(started_at=worker_clock.now() - HOUR)
        assert len(start()) == 1
        updater = update_limits(options)
        assert start() == []
        clock.move(GRACE_SECONDS + 1)
        run_pass(updater)
        assert len(start()) == 2


def test_job_of_an_old_dispatcher_causes_another_pass(code):
    with code("rate", 3):
        updater = update_limits()
    with code("rate", 1) as task:
        dispatch(3, task)
    with code("rate", 3):
        claim = claim_once()
        updater.record_claim(claim, has_keys=False)
        assert len(claim.jobs + start()) == 1
        Job.objects.update(created_at=DatabaseNow(-HOUR))
        run_pass(updater)
        assert len(start()) == 2


@each_kind
def test_jobs_that_an_old_worker_blocks_after_a_pass_are_raised_when_it_leaves(
    code, kind
):
    old_worker = make_worker(name="old")
    with code(kind, 3):
        updater = update_limits()
    with code(kind, 1) as task:
        dispatch(3, task)
        assert len(start()) == 1
    Job.objects.update(created_at=DatabaseNow(-HOUR))
    with code(kind, 3):
        run_pass(updater)
        assert start() == []
        old_worker.delete()
        run_pass(updater)
        assert len(start()) == 2


def test_updater_reads_only_the_workers_until_something_changes(code):
    make_worker(name="old")
    with code("rate", 1) as task:
        dispatch(3, task)
        start()
    with code("rate", 3):
        updater = update_limits()
        assert count_statements(run_pass, updater)[1] == 1


def test_updater_sends_no_query_without_limits():
    dispatch(3)
    updater = LimitUpdater(make_options(), WORKER)
    updater.record_claim(claim_once(), has_keys=False)
    assert not updater.is_needed()
