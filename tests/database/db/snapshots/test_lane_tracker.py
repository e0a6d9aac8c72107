"""Tests that a worker which remembers where its jobs begin finds every job, and reads little."""

import random
import uuid
from contextlib import ExitStack

import pytest
from django.db import DatabaseError, connection, transaction

from django_leasequeue import Rate, db
from django_leasequeue.db.snapshots import lane_tracker
from django_leasequeue.db.snapshots.lane_tracker import MAX_EARLY_JOBS
from django_leasequeue.models import Job, Queue
from django_leasequeue.states import Blocked
from tests.support.factories import JobFactory
from tests.support.helpers import failing_statements
from tests.support.old_snapshot import (
    HOUR,
    LONG_AGO,
    TrackingWorker,
    copy_job,
    count_buffers,
    execute,
    finish,
    open_transaction,
)
from tests.tasks import add

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True),
    pytest.mark.skipif(connection.vendor != "postgresql", reason="PostgreSQL only"),
]


@pytest.fixture
def worker():
    return TrackingWorker()


def edit(job, **values):
    assert Job.objects.filter(pk=job.pk).update(**values)


# The columns of a job that the worker can't claim, and a write that makes it claimable.
WAYS_TO_ARRIVE = {
    "unblocked follower": (
        {"blocked": Blocked.AWAITS_JOBS},
        lambda job: edit(job, blocked=Blocked.NO),
    ),
    "woken for a slot": (
        {
            "blocked": Blocked.AWAITS_SLOT,
            "concurrency_key": "k",
            "concurrency_limit": 1,
        },
        lambda job: edit(job, blocked=Blocked.NO),
    ),
    "released": (
        {"leased": True},
        lambda job: Job.objects.release(job.processing_token),
    ),
    "queue changed": ({"queue": "other"}, lambda job: edit(job, queue="default")),
    "priority changed": (
        {"priority": -1},
        lambda job: edit(job, priority=0),
    ),
    "no longer a suspect": ({"suspect": 1}, lambda job: edit(job, suspect=0)),
    "due time moved back": (
        {"run_at": db.DatabaseNow(2 * HOUR)},
        lambda job: edit(job, run_at=LONG_AGO),
    ),
    "revived by hand": (
        {"failed": True},
        lambda job: edit(job, status="pending", finished_at=None),
    ),
}


@pytest.mark.parametrize("way", WAYS_TO_ARRIVE)
def test_job_that_lands_before_the_bound_is_claimed_first(way):
    columns, make_claimable = WAYS_TO_ARRIVE[way]
    worker = TrackingWorker("default")
    job = JobFactory(**{"run_at": LONG_AGO, **columns})
    later = JobFactory()
    worker.poll()
    make_claimable(job)
    assert worker.claim(1) == [job.pk]
    assert worker.claim() == [later.pk]


def test_recovered_job_is_claimed(worker):
    job = JobFactory(expired=True, run_at=LONG_AGO)
    JobFactory(scheduled=True, suspect=1)
    worker.poll()
    worker.recover()
    assert worker.claim(alone=True) + worker.claim() == [job.pk]


def test_late_commit_is_found_however_many_polls_it_has_missed(worker):
    template = JobFactory(scheduled=True)
    worker.poll()
    with open_transaction() as other:
        ids = copy_job(template, using=other, run_at="NOW()")
        for _ in range(3):
            job = JobFactory()
            assert worker.claim() == [job.pk]
        other.commit()
    assert worker.claim() == ids


def test_late_commit_of_the_newest_transaction_is_found(worker):
    # A snapshot doesn't list this transaction as in progress, because no later one has ended.
    template = JobFactory(scheduled=True)
    with open_transaction() as other:
        execute("SAVEPOINT nested", using=other)
        ids = copy_job(template, using=other, run_at="NOW()")
        assert worker.claim() == worker.claim() == []
        other.commit()
    assert worker.claim() == ids


@pytest.mark.parametrize("name", ["default", db.GLOBAL_PAUSE])
def test_jobs_of_a_resumed_queue_are_claimed(worker, name):
    Queue.objects.create(name=name, paused_at=LONG_AGO)
    worker.poll()
    jobs = [JobFactory(run_at=LONG_AGO), JobFactory()]
    assert worker.poll() == worker.poll() == []
    Queue.objects.update(paused_at=None)
    assert worker.claim() == [job.pk for job in jobs]


def test_job_that_was_locked_and_skipped_is_claimed_later(worker):
    locked = JobFactory()
    with open_transaction() as other:
        execute("SELECT FROM leasequeue_job FOR UPDATE", using=other)
        for _ in range(3):
            job = JobFactory()
            assert worker.claim() == [job.pk]
    assert worker.claim() == [locked.pk]


def test_job_whose_claim_rolled_back_is_claimed_later(worker):
    job = JobFactory()
    [lane] = worker.poll()
    target = db.ClaimTarget(token=uuid.uuid4(), worker="w", lease_seconds=60, lane=lane)
    with transaction.atomic():
        assert db.start_due_jobs(Job.objects.all(), target, 5)
        transaction.set_rollback(True)
    assert worker.claim() == [job.pk]


@pytest.mark.parametrize("count", [MAX_EARLY_JOBS, MAX_EARLY_JOBS + 1, 200])
def test_many_jobs_that_move_forward_are_claimed_in_order(worker, monkeypatch, count):
    monkeypatch.setattr(lane_tracker, "MIN_CHANGES_READ", 100)
    monkeypatch.setattr(lane_tracker, "_CHANGES_READ_PER_SECOND", 0)
    head = JobFactory()
    ids = copy_job(head, count)
    worker.poll()
    execute(
        "UPDATE leasequeue_job SET run_at = %s - id * INTERVAL '1 microsecond' WHERE id > %s",
        [LONG_AGO, head.pk],
    )
    claimed = worker.claim(20) + worker.claim(20) + worker.claim(500)
    assert claimed == [*reversed(ids), head.pk]


def test_early_job_that_is_postponed_after_the_poll_is_locked_once(worker):
    later = JobFactory()
    worker.poll()
    job = JobFactory(run_at=LONG_AGO)
    [lane] = worker.poll()
    edit(job, run_at=db.DatabaseNow())
    target = db.ClaimTarget(token=uuid.uuid4(), worker="w", lease_seconds=60, lane=lane)
    with transaction.atomic():
        rows = db.lock_due_jobs(Job.objects.all(), target, 5, [])
    assert sorted(row.id for row in rows) == [later.pk, job.pk]


def test_job_with_a_rate_is_found(worker):
    worker.poll()
    job, _ = add.using(rate=Rate("api", 10, per=1), run_at=LONG_AGO).dispatch(1, 2)
    assert worker.claim() == [job.pk]


def test_lane_has_concurrency_keys_only_while_such_a_job_may_be_due(worker):
    def has_keys():
        [lane] = worker.poll()
        return lane.may_have_concurrency_keys

    first = JobFactory(run_at=LONG_AGO)
    keyed = JobFactory(concurrency_key="k", scheduled=True)
    assert not has_keys() and not has_keys()
    finish([keyed.pk, first.pk])
    assert worker.poll() == []
    first, keyed, _ = JobFactory(), JobFactory(concurrency_key="k"), JobFactory()
    assert has_keys() and has_keys()
    finish([first.pk, keyed.pk])
    assert not has_keys()


def test_poll_notices_a_key_that_is_added_by_hand(worker):
    JobFactory(run_at=LONG_AGO)
    job = JobFactory()
    worker.poll()
    edit(job, concurrency_key="k")
    [lane] = worker.poll()
    assert lane.may_have_concurrency_keys


@pytest.mark.parametrize("max_read", [1, 1000])
def test_keyed_job_behind_a_job_with_the_same_due_time_is_claimed(
    worker, monkeypatch, max_read
):
    monkeypatch.setattr(lane_tracker, "_MAX_KEYED_JOBS_READ", max_read)
    jobs = [JobFactory(run_at=LONG_AGO, concurrency_key=key) for key in (None, "k")]
    worker.poll()
    assert worker.claim() == [job.pk for job in jobs]


def test_expired_job_without_an_expiry_row_is_cancelled(worker):
    worker.poll()
    expired = {"expires_at": LONG_AGO + HOUR}
    JobFactory(run_at=LONG_AGO, **expired), JobFactory(**expired)
    assert worker.claim(expired=True) == []
    assert not Job.objects.filter(status="pending").exists()


def test_claim_after_a_failed_poll_finds_the_jobs(worker):
    worker.poll()
    job = JobFactory(run_at=LONG_AGO)
    with failing_statements(DatabaseError("broken")), pytest.raises(DatabaseError):
        worker.poll()
    assert worker.claim() == [job.pk]


def test_polls_inside_a_transaction_see_its_writes(worker):
    with transaction.atomic():
        for _ in range(3):
            job = JobFactory(run_at=LONG_AGO)
            assert worker.claim() == [job.pk]
            assert worker.poll() == []
            # Ending a later transaction puts this one below the snapshot's xmax.
            with open_transaction():
                pass


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 12))]
)
def test_random_writes_give_the_same_claims_as_a_full_scan(seed, monkeypatch):
    monkeypatch.setattr(lane_tracker, "MAX_EARLY_JOBS", 3)
    rng = random.Random(seed)
    worker = TrackingWorker(rng.choice(["*", "a,b"]))
    template = JobFactory(succeeded=True)
    choices = {
        "queue": ["'a'", "'a'", "'b'", "'c'"],
        "priority": ["0", "0", "1"],
        "blocked": ["0", "0", "0", "3"],
        "run_at": [
            "NOW()",
            "'2020-01-01'",
            "'2021-01-01'",
            "NOW() + INTERVAL '1 hour'",
        ],
    }
    rows = Job.objects.using("default")
    with ExitStack() as stack:
        others = [stack.enter_context(open_transaction()) for _ in range(2)]
        for other in others:
            other.rollback()
        for _ in range(40):
            for _ in range(rng.randrange(4)):
                using = rng.choice([connection, *others])
                sql = {name: rng.choice(values) for name, values in choices.items()}
                column = rng.choice(list(sql))
                if rng.random() < 0.5:
                    sql.update(status="'pending'", finished_at="NULL")
                    copy_job(template, rng.randint(1, 5), using, **sql)
                else:
                    execute(
                        f"UPDATE leasequeue_job SET {column} = {sql[column]} WHERE id IN ("
                        "SELECT id FROM leasequeue_job WHERE status = 'pending' "
                        f"AND MOD(id, 4) = {rng.randrange(4)} FOR UPDATE SKIP LOCKED)",
                        using=using,
                    )
            other = rng.choice(others)
            rng.choice([other.commit, other.commit, other.rollback])()
            lanes = worker.poll()
            queues = worker.selection.named_queues or None
            expected = db.get_pending_lanes(rows, queues)
            assert sorted(lane[:2] for lane in lanes) == sorted(
                lane[:2] for lane in expected
            )
            for lane in lanes:
                assert lock_all(lane) == lock_all(lane._replace(bounds=None))
            worker.claim(rng.randint(1, 3))


def lock_all(lane):
    target = db.ClaimTarget(token=uuid.uuid4(), worker="w", lease_seconds=60, lane=lane)
    return [row.id for row in db.lock_due_jobs(Job.objects.all(), target, 1000, [])]


def test_claims_read_few_buffers_under_an_old_snapshot():
    def claim_one(**columns):
        job, claimed = JobFactory(**columns), []
        buffers = count_buffers(lambda: claimed.extend(worker.claim()))
        assert claimed == [job.pk]
        # The next poll learns that the job is gone.
        return buffers + count_buffers(worker.poll)

    worker = TrackingWorker(active=False)
    locked = JobFactory(run_at=LONG_AGO)
    with open_transaction() as holder:
        execute("SELECT FROM leasequeue_job FOR UPDATE", using=holder)
        worker.claim()
        assert not worker.memory.lanes.is_active
        # The holder has jobs of its own. All jobs share one due time, and are large to
        # fill many pages.
        large = {"trace_context": "REPEAT('x', 1500)"}
        copy_job(locked, 500, holder, **large)
        finish(copy_job(locked, 2000, concurrency_key="'k'", **large))
        execute("ANALYZE leasequeue_job")
        assert count_buffers(worker.claim) > 2000
        # A full scan, a claim that passes over the locked job, and a poll that does so too.
        for _ in range(3):
            worker.claim()
        # Most of these buffers are read by the planner, as no statement is prepared here.
        assert count_buffers(worker.claim) < 150
        assert claim_one() < 250
        assert claim_one(run_at=LONG_AGO - HOUR) < 250
        assert claim_one(run_at=LONG_AGO) < 250
