"""Tests that races neither exceed a concurrency limit nor leave a job blocked forever."""

import contextlib
import random
import threading
from collections import Counter
from functools import partial
from unittest import mock

import pytest
from django.db import transaction

from django_leasequeue import Concurrency, db
from django_leasequeue.db import DatabaseNow
from django_leasequeue.limits import admission, slots, waiting_lines
from django_leasequeue.models import Job, Slots
from django_leasequeue.outcomes import RetryLater, Snoozed, Succeeded
from django_leasequeue.states import FINAL, Status
from tests.support.callers import caller
from tests.support.factories import JobFactory
from tests.support.helpers import eventually, in_thread, paused, run_together, together
from tests.support.job_rows import claim, ids, row, settle_with_retry, temporary_task
from tests.support.workers import expire_leases
from tests.tasks import add

requires_row_locks = pytest.mark.skipif(
    "not __import__('django').db.connection.features.has_select_for_update",
    reason="SQLite has no row locks",
)


def create_keyed_jobs(count=1, key="k", limit=1, **fields):
    return [
        JobFactory(concurrency_key=key, concurrency_limit=limit, **fields)
        for _ in range(count)
    ]


def settle(*held):
    for result in Job.objects.settle([(job, Succeeded("1")) for job in held]):
        assert result.write_status.value == "written"


def keys_over_limit():
    """Return the concurrency keys that have more running jobs than their limit allows."""
    running = Job.objects.running().filter(processing_until__gt=DatabaseNow())
    rows = running.values_list("concurrency_key", "concurrency_limit")
    counts, limits = Counter(), {}
    for key, limit in rows:
        counts[key] += 1
        limits[key] = max(limit or 10**6, limits.get(key, 0))
    return {key: count for key, count in counts.items() if count > limits[key]}


@pytest.mark.parametrize("limit", [1, 3])
def test_concurrent_claims_respect_limit(limit):
    """The claims start before the key's Slots row exists; eventually all slots are used."""
    created = create_keyed_jobs(20, limit=limit)
    claimed = [job for jobs in together(6, lambda _: claim(5)) for job in jobs]
    assert len(claimed) <= limit
    claimed += claim(5)
    assert len(claimed) == limit
    assert not keys_over_limit()
    assert {row(job)["status"] for job in created} == {"running", "pending"}


@requires_row_locks
def test_claim_skips_key_locked_by_another_claim():
    """The claim doesn't wait: it leaves that key's jobs for later and starts the others."""
    first, second = create_keyed_jobs(2)
    with (
        paused(admission.LimitEnforcer, "select_startable_jobs", after=True) as pause,
        in_thread(lambda: claim(1)) as other,
    ):
        pause.wait()
        plain = JobFactory()
        assert ids(claim()) == [plain.pk]
        assert row(second)["blocked"] == 0
        pause.resume()
        assert ids(other.result()) == [first.pk]
    assert claim() == []
    assert row(second)["blocked"] == 1


@requires_row_locks
@pytest.mark.parametrize("keys", ["k", ["k", Concurrency("shared", 4)]])
def test_job_that_is_being_claimed_can_be_overtaken_but_keeps_its_place(keys):
    """A claim has to lock a job before it knows which keys to lock."""
    task = add.using(concurrency=keys)
    task.dispatch(1, 2)
    settle(*claim())  # This creates the rows of the keys.
    first, second, third = (task.dispatch(1, 2).job.pk for _ in range(3))
    with (
        paused(db, "lock_due_jobs", after=True) as pause,
        in_thread(lambda: claim(1)) as other,
    ):
        pause.wait()
        assert ids(pause.result) == [first]
        running = claim(1)
        assert ids(running) == [second]
        pause.resume()
        assert other.result() == []
    for pk in (first, third):
        settle(*running)
        running = claim()
        assert ids(running) == [pk]


@requires_row_locks
def test_job_that_awaits_its_other_key_can_be_overtaken_before_it_is_woken():
    shared = Concurrency("shared", 2)
    for key in "xy":
        add.using(concurrency=[key, shared]).dispatch(1, 2)
    running = claim()
    task = add.using(concurrency=["k", shared])
    first = task.dispatch(1, 2).job.pk
    assert claim() == []
    second = task.dispatch(1, 2).job.pk
    with (
        paused(slots, "wake_waiting_jobs") as pause,
        in_thread(lambda: settle(*running)),
        mock.patch.object(waiting_lines, "wake_jobs_in_waiting_lines"),
    ):
        pause.wait()
        [overtaking] = claim()
        assert overtaking.id == second
        pause.resume()
    assert claim() == []
    settle(overtaking)
    assert ids(claim()) == [first]


@contextlib.contextmanager
def slots_locked():
    """Lock the Slots row of key "k", like a claim that has stalled mid-transaction."""
    with caller() as frozen:
        frozen.begin()
        queryset = Slots.objects.filter(key="k").select_for_update()
        assert len(frozen.do(lambda: list(queryset))) == 1
        yield


@requires_row_locks
def test_jobs_behind_locked_key_are_claimed():
    """Jobs with a locked key can't be marked as blocked, so the claim reads past them."""
    create_keyed_jobs(1)
    claim(1)
    create_keyed_jobs(60)
    free = JobFactory()
    with slots_locked():
        assert ids(claim(10)) == [free.pk]
        assert claim(10) == []


@requires_row_locks
def test_call_forgotten_does_not_wait_for_stalled_claim():
    """Every worker calls it before claiming, so waiting would stall all of them."""
    first, second = create_keyed_jobs(2)
    claim(1)
    claim()
    expire_leases(Job.objects.filter(pk=first.pk))
    with slots_locked(), in_thread(Job.objects.call_forgotten) as thread:
        thread.result()
        assert row(second)["blocked"] == 1
    Job.objects.call_forgotten()
    assert row(second)["blocked"] == 0


@requires_row_locks
def test_run_ends_while_claim_blocks_next_job():
    """The settle can't see the newly blocked job, so the claim rechecks after committing."""
    first, second = create_keyed_jobs(2)
    [held] = claim(1)
    assert held.id == first.pk
    # On MariaDB, a claim also locks the index entry after those it reads until it commits.
    JobFactory(queue="zzz", scheduled=True)
    with (
        paused(admission.LimitEnforcer, "select_startable_jobs", after=True) as pause,
        in_thread(claim) as other,
    ):
        pause.wait()
        settle(held)
        pause.resume()
        assert other.result() == []
    assert row(second)["blocked"] == 0
    assert ids(claim()) == [second.pk]


@requires_row_locks
def test_run_ends_after_claim_blocked_next_job():
    """The claim's recheck came too early, so the settle unblocks the job after committing."""
    first, second = create_keyed_jobs(2)
    [held] = claim(1)
    with (
        paused(slots, "wake_waiting_jobs") as pause,
        in_thread(lambda: settle(held)) as other,
    ):
        pause.wait()  # The settle has committed.
        assert row(first)["status"] == Status.SUCCEEDED
        # Simulate a claim that saw the first job running and committed before it finished.
        Job.objects.filter(pk=second.pk).update(blocked=1)
        pause.resume()
        other.result()
    assert ids(claim()) == [second.pk]


@requires_row_locks
def test_uncommitted_renewal_keeps_slot():
    """The lease looks expired to other sessions, but a renewal has the row locked."""
    first, second = create_keyed_jobs(2)
    claim(1)
    Job.objects.filter(pk=first.pk).update(processing_until=DatabaseNow(-1))
    with caller() as keeper:
        keeper.begin()
        renewal = Job.objects.filter(pk=first.pk)
        keeper.do(lambda: renewal.update(processing_until=DatabaseNow(300)))
        assert claim(expired=False) == []
        keeper.commit()
    assert claim(expired=False) == []
    assert not keys_over_limit()
    assert row(second)["status"] == Status.PENDING


@requires_row_locks
def test_next_job_starts_while_first_waiting_job_is_locked():
    """Locking one waiting job in a long transaction doesn't stall its concurrency key."""
    _, second, third = create_keyed_jobs(3)
    [held] = claim(1)
    claim()
    with caller() as slow:
        slow.begin()
        slow.do(lambda: list(Job.objects.filter(pk=second.pk).select_for_update()))
        settle(held)
        assert ids(claim()) == [third.pk]


@requires_row_locks
def test_slots_are_not_pruned_during_claim():
    """prune_slots() skips a Slots row that a claim is using, so the limit still holds."""
    create_keyed_jobs(2)
    [held] = claim(1)
    settle(held)
    Slots.objects.update(used_at=DatabaseNow(-7200))
    with (
        paused(admission.LimitEnforcer, "select_startable_jobs", after=True) as pause,
        in_thread(claim) as other,
    ):
        pause.wait()
        assert Job.objects.prune_slots() == 0
        pause.resume()
        assert len(other.result()) == 1
    create_keyed_jobs()
    assert claim() == []


@requires_row_locks
def test_job_being_claimed_is_not_superseded():
    concurrency = Concurrency("doc", supersedes=True)
    with temporary_task(lambda: 1, name="newest", concurrency=concurrency) as task:
        old, _ = task.dispatch()
        with (
            paused(
                admission.LimitEnforcer, "select_startable_jobs", after=True
            ) as pause,
            in_thread(claim) as other,
        ):
            pause.wait()
            new, _ = task.dispatch()
            pause.resume()
            assert ids(other.result()) == [old.pk]
        assert row(old)["status"] == Status.RUNNING
        assert row(new)["status"] == Status.PENDING


@requires_row_locks
def test_superseding_batches_do_not_deadlock():
    concurrency = Concurrency("doc:{number}", supersedes=True)
    with temporary_task(
        lambda number: 1, name="newest", concurrency=concurrency
    ) as task:

        def dispatch(seed):
            rng = random.Random(seed)
            for _ in range(5):
                numbers = rng.sample(range(6), 4)
                with transaction.atomic():
                    for number in numbers:
                        task.dispatch(number)
                Job.objects.dispatch_many([task.spec(number) for number in numbers])

        together(4, dispatch)
        for number in range(6):
            task.dispatch(number)
    waiting = Job.objects.pending().values_list("concurrency_key", flat=True)
    assert sorted(waiting) == [f"doc:{number}" for number in range(6)]


@pytest.mark.slow
def test_limits_hold_under_random_outcomes_and_lost_leases():
    """Workers randomly settle, retry, snooze, release and lose jobs; limits always hold."""
    limits = {"a": 1, "b": 2, "c": 3}
    rng = random.Random(7)
    for _ in range(60):
        key = rng.choice([*limits, None])
        JobFactory(
            concurrency_key=key,
            concurrency_limit=limits.get(key),
            queue=rng.choice(["x", "y"]),
            priority=rng.choice([0, 0, 5]),
            max_attempts=99,
        )
    seen, stop = [], threading.Event()

    def work(seed):
        rng = random.Random(seed)
        idle = 0
        while idle < 200:
            held = claim(rng.choice([1, 4]), rng.choice(["x,y", "y,x", "*"]))
            idle = 0 if held else idle + 1
            for job in held:
                roll = rng.random()
                if roll < 0.1:
                    settle_with_retry(job, Snoozed(0))
                elif roll < 0.2:
                    settle_with_retry(job, RetryLater(0, {"message": ""}))
                elif roll < 0.3:
                    eventually(partial(Job.objects.release, job.token, [job.id]))
                elif roll < 0.4:
                    queryset = Job.objects.running().filter(
                        pk=job.id, claims=job.claims
                    )
                    queryset.update(processing_until=DatabaseNow(-1))
                else:
                    settle_with_retry(job, Succeeded("1"))
            if idle % 50 == 49:
                Job.objects.call_forgotten()
            if not Job.objects.exclude(status__in=FINAL).exists():
                break

    def watch():
        while not stop.is_set():
            seen.append(keys_over_limit())

    def works():
        try:
            together(4, work)
        finally:
            stop.set()

    run_together([works, watch])
    assert not any(seen), [violation for violation in seen if violation]
    assert seen
    unfinished = Job.objects.exclude(status=Status.SUCCEEDED)
    assert not unfinished.exists(), list(unfinished.values())
