"""Tests for concurrency keys: acquiring slots, ordering, and freeing slots."""

import datetime as dt
import uuid

import pytest
from django.db import connection, transaction

from django_leasequeue import Concurrency, Dedup, db
from django_leasequeue.db import DatabaseNow
from django_leasequeue.limits import slots
from django_leasequeue.models import Job, Slots
from django_leasequeue.outcomes import (
    Cancelled,
    Failed,
    Released,
    RetryLater,
    Snoozed,
    Succeeded,
)
from django_leasequeue.states import Status
from django_leasequeue.tasks.queue_selection import QueueSelection
from tests.support.factories import JobFactory
from tests.support.helpers import eventually
from tests.support.job_rows import (
    WORKER,
    capture_statements,
    claim,
    ids,
    row,
    temporary_task,
)
from tests.support.token_guard import require_lease_token
from tests.support.workers import expire_leases

pytestmark = pytest.mark.server

MINUTE = dt.timedelta(minutes=1)
ERROR = {"message": "as asked"}


def create_keyed_job(key="k", limit=1, **fields):
    return JobFactory(concurrency_key=key, concurrency_limit=limit, **fields)


def create_keyed_jobs(count, key="k", limit=1, **fields):
    return [create_keyed_job(key, limit, **fields) for _ in range(count)]


def settle(job, outcome=None):
    [settled] = Job.objects.settle([(job, outcome or Succeeded("3"))])
    assert settled.write_status.value == "written"


def finish_without_unblocking(job):
    """Finish a job without waking the next, as if its worker died right after committing."""
    Job.objects.filter(pk=job.pk).update(
        status=Status.FAILED,
        finished_at=DatabaseNow(),
        processing_token=None,
        processing_until=None,
    )


def blocked_values(*jobs):
    return [row(job)["blocked"] for job in jobs]


# --- Acquiring a slot


@pytest.mark.parametrize("limit", [1, 2, 3, 7])
def test_limit_caps_running_jobs(limit):
    """The remaining jobs are marked as blocked, so later claims skip them."""
    jobs = create_keyed_jobs(5, limit=limit)
    first = claim()
    assert ids(first) == ids(jobs[:limit])
    assert blocked_values(*jobs) == [0] * min(limit, 5) + [1] * max(5 - limit, 0)
    assert claim() == []


def test_jobs_run_one_at_a_time_in_order():
    """Each job starts when the previous one ends, ordered by priority, run_at and id."""
    low, late, soon, high = (
        create_keyed_job(priority=-1),
        create_keyed_job(run_at=DatabaseNow(-10)),
        create_keyed_job(run_at=DatabaseNow(-20)),
        create_keyed_job(priority=1),
    )
    started = []
    for _ in range(4):
        [job] = claim()
        started.append(job.id)
        settle(job)
    assert started == ids([high, soon, late, low])
    assert claim() == []
    assert set(Job.objects.values_list("status", "blocked")) == {("succeeded", 0)}


def test_keys_are_independent():
    jobs = [
        create_keyed_job("a"),
        create_keyed_job("A"),
        create_keyed_job("a "),
        JobFactory(),
        create_keyed_job("a"),
    ]
    assert ids(claim()) == ids(jobs[:4])


def test_one_key_in_several_queues():
    """A key's limit spans queues, and a free slot unblocks the next job of each queue."""
    first, other, same = (
        create_keyed_job(queue="a"),
        create_keyed_job(queue="b"),
        create_keyed_job(queue="a"),
    )
    [claimed] = claim(queues="a,b")
    assert claimed.id == first.pk
    settle(claimed)
    assert blocked_values(other, same) == [0, 0]
    [claimed] = claim(queues="b")
    assert claimed.id == other.pk
    assert claim() == []
    settle(claimed)
    assert ids(claim()) == [same.pk]


def test_each_job_uses_its_own_stored_limit():
    """Limits can differ after a deploy. Each job compares the running count to its own."""
    wide, narrow, wide_again = (
        create_keyed_job(limit=2),
        create_keyed_job(limit=1),
        create_keyed_job(limit=2),
    )
    assert ids(claim()) == [wide.pk, wide_again.pk]
    assert blocked_values(narrow) == [1]


def test_delayed_job_does_not_block_ready_job():
    """Neither a job due tomorrow nor one awaiting a retry blocks ready jobs of its key."""
    create_keyed_job(run_at=DatabaseNow(86400), priority=100)
    ready = create_keyed_jobs(3)
    [claimed] = claim()
    settle(claimed, RetryLater(MINUTE, ERROR))
    [claimed] = claim()
    settle(claimed)
    [claimed] = claim()
    assert claimed.id == ready[2].pk
    assert row(ready[0])["blocked"] == 0


def test_many_ready_jobs_run_one_at_a_time():
    for expected in create_keyed_jobs(40):
        [claimed] = claim(5)
        assert claimed.id == expected.pk
        settle(claimed)


def test_full_key_does_not_block_other_jobs_in_queue():
    """A claim for one job finds the job without a key behind many blocked jobs."""
    create_keyed_jobs(120)
    free = JobFactory()
    [claimed] = claim(1)
    assert claimed.concurrency_key == "k"
    assert ids(claim(1)) == [free.pk]


def test_claim_blocks_bounded_number_of_jobs():
    """The bound keeps each transaction short. Later claims mark the remaining jobs."""
    Job.objects.bulk_create(
        Job(
            task="tests.tasks.add",
            args=[1, 2],
            run_at=DatabaseNow(),
            created_at=DatabaseNow(),
            concurrency_key="k",
            concurrency_limit=1,
        )
        for _ in range(3000)
    )
    claim(1)
    for _ in range(3):
        before = Job.objects.filter(blocked=1).count()
        claim(1)
        marked = Job.objects.filter(blocked=1).count() - before
        assert 0 < marked <= 1300


def test_key_without_limit_defaults_to_one():
    """A manually written row with a NULL limit doesn't break claims."""
    first, second = create_keyed_jobs(2, limit=None)
    free = JobFactory()
    [claimed, other] = claim()
    assert [claimed.id, other.id] == [first.pk, free.pk]
    assert blocked_values(second) == [1]
    finish_without_unblocking(first)
    Job.objects.call_forgotten()
    assert ids(claim()) == [second.pk]


def test_blocking_and_unblocking_never_update_running_jobs():
    """Every UPDATE that blocks or unblocks jobs is restricted to jobs that aren't running."""
    first, _ = create_keyed_jobs(2)
    create_keyed_jobs(2, "many", limit=2, queue="x")
    with require_lease_token():
        assert claim(1)[0].id == first.pk
        claim()
        create_keyed_job(priority=5)
    finish_without_unblocking(first)
    with require_lease_token():
        Job.objects.call_forgotten()
        settle(claim(1)[0])


# --- Freeing a slot


OUTCOMES = {
    "succeeded": (Succeeded("1"), Status.SUCCEEDED),
    "failed": (Failed(ERROR), Status.FAILED),
    "retried": (RetryLater(MINUTE, ERROR), Status.PENDING),
    "snoozed": (Snoozed(MINUTE), Status.PENDING),
    "cancelled": (Cancelled(), Status.CANCELLED),
}


@pytest.mark.parametrize("name", OUTCOMES)
def test_every_outcome_frees_the_slot(name):
    outcome, status = OUTCOMES[name]
    first, second = create_keyed_jobs(2)
    [claimed] = claim()
    assert claim() == []
    settle(claimed, outcome)
    assert row(first)["status"] == status
    assert blocked_values(second) == [0]
    assert ids(claim()) == [second.pk]


def test_released_job_restarts_before_later_jobs():
    first, second = create_keyed_jobs(2)
    [claimed] = claim()
    claim()
    settle(claimed, Released())
    assert ids(claim()) == [first.pk]
    assert blocked_values(second) == [1]


def test_release_frees_slot():
    first, _ = create_keyed_jobs(2)
    [claimed] = claim()
    claim()
    assert Job.objects.release(claimed.token) == {first.pk}
    assert ids(claim()) == [first.pk]


def test_releasing_cancel_requested_job_unblocks_next():
    first, second = create_keyed_jobs(2)
    [claimed] = claim()
    claim()
    Job.objects.filter(pk=first.pk).update(cancel_requested_at=DatabaseNow())
    Job.objects.release(claimed.token)
    assert row(first)["status"] == Status.CANCELLED
    assert ids(claim()) == [second.pk]


def test_expired_lease_frees_slot_only_once():
    """A late settle or release by the old worker changes nothing, however often it occurs."""
    jobs = create_keyed_jobs(3, limit=2)
    for _ in range(5):
        late = claim()
        assert len(late) == 2
        assert claim() == []
        expire_leases(Job.objects.all())
        for job in late:
            [settled] = Job.objects.settle([(job, Succeeded("1"))])
            assert settled.write_status.value == "lost"
        assert Job.objects.release(late[0].token) == set()
        claim(0)  # recovers the expired jobs
    assert {row(job)["status"] for job in jobs} == {"pending"}


def test_expired_lease_in_unserved_queue_frees_slot():
    """Only workers of its queue recover the job, but other queues share its key."""
    create_keyed_job(queue="deserted")
    [_] = claim()
    second = create_keyed_job()
    assert claim(queues="default") == []
    expire_leases(Job.objects.all())
    Job.objects.call_forgotten()
    assert ids(claim(queues="default")) == [second.pk]


def test_deleted_job_holds_no_slot():
    first, second = create_keyed_jobs(2)
    claim()
    first.delete()
    Job.objects.call_forgotten()
    assert ids(claim()) == [second.pk]


def test_rerun_waits_for_its_turn():
    first, second = create_keyed_jobs(2)
    [claimed] = claim()
    Job.objects.filter(pk=first.pk).update(rerun=True)
    settle(claimed)
    assert row(first)["status"] == Status.PENDING
    assert ids(claim()) == [second.pk]
    assert blocked_values(first) == [1]


def test_job_reclaimed_with_new_key_holds_no_slot_of_old_key():
    """A slot is tied to the job's claim count, so the previous run's slot is free."""
    first = create_keyed_job()
    [claimed] = claim()
    settle(claimed, Snoozed(dt.timedelta(0)))
    Job.objects.filter(pk=first.pk).update(concurrency_key="other")
    assert ids(claim()) == [first.pk]
    second = create_keyed_job()
    assert ids(claim()) == [second.pk]


def test_manual_retry_waits_for_its_turn():
    first, second = create_keyed_jobs(2)
    [claimed] = claim()
    settle(claimed)
    [claimed] = claim()
    assert claimed.id == second.pk
    first.refresh_from_db()
    first.retry(keep_steps=False)
    assert claim() == []
    assert blocked_values(first) == [1]
    settle(claimed)
    assert ids(claim()) == [first.pk]


@pytest.mark.django_db(transaction=True)
def test_cancelling_unblocked_job_unblocks_next():
    _, second, third = create_keyed_jobs(3)
    [claimed] = claim()
    claim()
    settle(claimed)
    assert blocked_values(second, third) == [0, 1]
    Job.objects.filter(pk=second.pk).cancel()
    assert blocked_values(second, third) == [0, 0]
    assert ids(claim()) == [third.pk]


@pytest.mark.django_db(transaction=True)
def test_cancel_clears_blocked_flag():
    _, second = create_keyed_jobs(2)
    claim()
    claim()
    assert Job.objects.filter(pk=second.pk).cancel().cancelled == {second.pk}
    assert blocked_values(second) == [0]


# --- Ordering


def test_new_job_does_not_overtake_blocked_jobs():
    """A free slot goes to the first blocked job, even if no worker has unblocked it yet."""
    first, second = create_keyed_jobs(2)
    [claimed] = claim()
    claim()
    finish_without_unblocking(first)
    third = create_keyed_job()
    [claimed] = claim()
    assert claimed.id == second.pk
    assert blocked_values(third) == [1]


def test_new_job_with_higher_priority_goes_first():
    create_keyed_jobs(2)
    [claimed] = claim()
    claim()
    urgent = create_keyed_job(priority=10)
    settle(claimed)
    assert ids(claim()) == [urgent.pk]


# --- The worker's periodic sweep for jobs left blocked


def test_sweep_unblocks_job_that_was_never_woken():
    """This simulates a worker that died after its commit, before unblocking the next job."""
    first, second = create_keyed_jobs(2)
    claim()
    claim()
    finish_without_unblocking(first)
    assert claim() == []
    assert Job.objects.call_forgotten() == ("", True)
    assert blocked_values(second) == [0]


def test_blocked_job_in_unserved_queue_does_not_hide_others():
    """The unserved job has a limit of 1 and so no free slot. The others have a limit of 3."""
    create_keyed_job(queue="z", limit=3)
    claim()
    untaken, *others = (
        create_keyed_job(queue="a"),
        *create_keyed_jobs(2, queue="z", limit=3),
    )
    Job.objects.pending().update(blocked=1)
    Job.objects.call_forgotten()
    assert blocked_values(*others) == [0, 0]
    # Being unblocked doesn't let the unserved job exceed its limit.
    assert ids(claim(queues="a")) == []
    assert blocked_values(untaken) == [1]


def test_sweep_unblocks_one_job_per_free_slot():
    """While all workers are busy, repeated sweeps don't unblock the whole backlog."""
    first, *others = create_keyed_jobs(4)
    claim()
    claim()
    finish_without_unblocking(first)
    for _ in range(3):
        Job.objects.call_forgotten()
    assert sorted(blocked_values(*others)) == [0, 1, 1]


def test_sweep_pages_through_keys(monkeypatch):
    monkeypatch.setattr(slots, "KEY_BATCH_SIZE", 2)
    for key in "abcde":
        create_keyed_job(key)
    claim()
    after, seen = Job.objects.call_forgotten()
    assert (after, seen) == ("b", True)
    after, seen = Job.objects.call_forgotten(after)
    assert (after, seen) == ("d", True)
    assert Job.objects.call_forgotten(after) == ("", True)


def test_sweep_without_keys_takes_two_queries():
    with capture_statements() as seen:
        assert Job.objects.call_forgotten() == ("", False)
    assert len(seen) == 2


@pytest.mark.parametrize("others", [0, 3])
def test_deleted_slots_row_is_recreated(others, monkeypatch):
    """The row is rebuilt with its holders, wherever its key sorts among the others."""
    monkeypatch.setattr(slots, "KEY_BATCH_SIZE", 2)
    running, waiting = create_keyed_jobs(2, "m", limit=1)
    for key in "axz"[:others]:
        create_keyed_jobs(2, key)
    claim()
    Slots.objects.filter(key="m").delete()

    def look():
        after = ""
        while (after := Job.objects.call_forgotten(after)[0]) != "":
            pass
        return Slots.objects.filter(key="m").exists()

    eventually(look)
    assert claim() == [] and blocked_values(waiting) == [1]
    finish_without_unblocking(running)
    look()
    assert ids(claim())[-1:] == [waiting.pk]


def test_unused_slots_are_removed(monkeypatch):
    for key in "abc":
        create_keyed_job(key)
    [claimed, other, waited_for] = claim()
    create_keyed_job("c")
    claim()
    settle(claimed)
    Slots.objects.update(used_at=DatabaseNow(-7200))
    expire_leases(Job.objects.filter(pk=waited_for.id))
    assert Job.objects.prune_slots() == 1
    assert set(Slots.objects.values_list("key", flat=True)) == {"b", "c"}
    assert other.concurrency_key == "b"
    assert Job.objects.prune_slots() == 0


# --- Claiming a job by id


def claim_job(job):
    return Job.objects.claim_job(job.pk, uuid.uuid4(), WORKER)


def test_claim_job_needs_free_slot():
    """claim_job() ignores the order, but respects the limit and marks no job as blocked."""
    first, second, third = create_keyed_jobs(3)
    assert claim_job(second).id == second.pk
    assert claim_job(third) is None
    assert blocked_values(first, third) == [0, 0]
    assert claim() == []
    assert claim_job(first) is None
    expire_leases(Job.objects.all())
    assert claim_job(third).id == third.pk
    assert row(third)["blocked"] == 0


# --- Overhead for jobs without a key


def test_claim_without_keys_takes_two_statements():
    """One query finds the jobs and one claims them. MySQL needs a third statement."""
    JobFactory()
    for job in create_keyed_jobs(2):
        job.delete()
    create_keyed_job(run_at=DatabaseNow(3600)).delete()
    with capture_statements() as seen:
        [_] = claim(expired=False)
    sent = [sql for sql in seen if "SAVEPOINT" not in sql]
    assert len(sent) == (3 if connection.vendor == "mysql" else 2), sent


@pytest.mark.skipif(
    connection.vendor == "mysql",
    reason="Claims on MySQL and MariaDB always read the concurrency keys",
)
def test_keyed_job_is_never_claimed_without_slot_check(monkeypatch):
    """This simulates a keyed job that arrives just after the query that found none."""
    poll_lanes = db.poll_lanes

    def poll_without_keys(*args):
        poll = poll_lanes(*args)
        lanes = [lane._replace(may_have_concurrency_keys=False) for lane in poll.lanes]
        return poll._replace(lanes=lanes)

    monkeypatch.setattr(db, "poll_lanes", poll_without_keys)
    late, plain = create_keyed_job(), JobFactory()
    assert ids(claim()) == [plain.pk]
    assert row(late)["status"] == Status.PENDING


def test_claim_result_reports_keyed_jobs():
    JobFactory()
    one = Job.objects.claim(QueueSelection(), 5, uuid.uuid4(), WORKER)
    assert not one.found_jobs_with_concurrency_key
    create_keyed_job()
    assert Job.objects.claim(
        QueueSelection(), 5, uuid.uuid4(), WORKER
    ).found_jobs_with_concurrency_key


# --- Corrupt rows


@pytest.mark.parametrize(
    "noted", [None, 7, "x", [1], [[1]], [["a", "b"]], [[1, 2, 3]], {"a": 1}], ids=str
)
def test_malformed_holders_take_no_slot(noted):
    job = create_keyed_job()
    Slots.objects.create(key="k", holders=noted or [], used_at=DatabaseNow())
    assert ids(claim()) == [job.pk]
    assert slots.get_job_ids_holding_slots(Job.objects.all(), "k") == [job.pk]


# --- supersedes


def superseding_task(**options):
    concurrency = Concurrency("doc:{number}", supersedes=True)
    return temporary_task(
        lambda number: number, name="newest", concurrency=concurrency, **options
    )


def test_newer_job_cancels_older_pending_jobs():
    with superseding_task() as task:
        running, _ = task.dispatch(1)
        [_] = claim()
        waiting, _ = task.dispatch(1)
        claim()
        other, _ = task.dispatch(2)
        delayed, _ = task.using(delay=60).dispatch(1)
        last, outcome = task.dispatch(1)
    assert outcome == "added"
    assert row(running)["status"] == Status.RUNNING
    assert {row(job)["status"] for job in (waiting, delayed)} == {Status.CANCELLED}
    assert {row(job)["status"] for job in (other, last)} == {Status.PENDING}


def test_batch_keeps_last_job_of_each_key():
    with superseding_task() as task:
        results = Job.objects.dispatch_many([task.spec(n) for n in (1, 2, 1, 2, 3)])
    statuses = [row(job)["status"] for job, _ in results]
    assert statuses == ["cancelled", "cancelled", "pending", "pending", "pending"]


def test_rolled_back_dispatch_supersedes_nothing():
    with superseding_task() as task:
        old, _ = task.dispatch(1)
        with transaction.atomic():
            task.dispatch(1)
            transaction.set_rollback(True)
        assert row(old)["status"] == Status.PENDING


def test_deduplicated_dispatch_supersedes_nothing():
    """Deduplication comes first, so only a job that is actually added supersedes others."""
    with superseding_task() as task:
        old, _ = task.using(dedup="d").dispatch(1)
        same, outcome = task.using(dedup="d").dispatch(1)
        assert (same.pk, outcome) == (old.pk, "skipped")
        assert row(old)["status"] == Status.PENDING
        task.using(dedup="e").dispatch(1)
    assert row(old)["status"] == Status.CANCELLED


def test_replaced_job_gets_key_of_new_arguments():
    """The job stops waiting for the old key's slot, but keeps waiting for a group."""
    first, later = Dedup("d", replace=True), Dedup("e", replace=True)
    with temporary_task(lambda n: n, concurrency="doc:{n}") as task:
        task.dispatch(1)
        [_] = claim()
        waiting, _ = task.using(dedup=first).dispatch(1)
        claim()
        assert blocked_values(waiting) == [1]
        task.using(queue="x", group="g", concurrency=None).dispatch(3)
        after, _ = task.using(dedup=later, after_group="g").dispatch(1)
        job, outcome = task.using(dedup=first).dispatch(2)
        assert (job.pk, outcome) == (waiting.pk, "replaced")
        with transaction.atomic():
            [results] = Job.objects.dispatch_many([task.using(dedup=later).spec(2)])
        assert results[1] == "replaced"
    assert [row(one)["concurrency_key"] for one in (waiting, after)] == ["doc:2"] * 2
    assert blocked_values(waiting, after) == [0, 2]
    assert ids(claim(queues="default")) == [waiting.pk]


def test_postponed_job_does_not_block_others():
    """A postponed job is no longer blocked, so it isn't woken ahead of due jobs."""
    later = Dedup("d", replace=True, postpone=True)
    with temporary_task(lambda n: n, concurrency="k") as task:
        task.using(priority=9).dispatch(1)
        [claimed] = claim()
        put_off, _ = task.using(priority=5, dedup=later).dispatch(2)
        last, _ = task.dispatch(3)
        claim()
        assert blocked_values(put_off, last) == [1, 1]
        task.using(priority=5, dedup=later, delay=3600).dispatch(2)
    assert blocked_values(put_off, last) == [0, 1]
    settle(claimed)
    assert ids(claim()) == [last.pk]
