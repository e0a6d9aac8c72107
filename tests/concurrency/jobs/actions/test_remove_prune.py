"""Tests for prune() racing with dispatches, workers, other prunes and row locks."""

import threading
from collections import Counter
from datetime import timedelta

import pytest
from django.db import connection

from django_leasequeue import Dedup, db
from django_leasequeue.db import DatabaseNow
from django_leasequeue.db.queries import deletes
from django_leasequeue.jobs.actions import remove
from django_leasequeue.jobs.dispatch import duplicates
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from tests.support.callers import caller
from tests.support.factories import JobFactory
from tests.support.helpers import DEADLINE, in_thread, paused, run_together
from tests.support.job_rows import claim, locked, renew, row, settle_with_retry, table
from tests.tasks import add

requires_row_locks = pytest.mark.skipif(
    "not connection.features.has_select_for_update",
    reason="SQLite has no row locks",
)
DAY = 24 * 3600
TASK_AND_QUEUE = {"task": add.name, "queue": "default"}


def create_old_job(**fields):
    return JobFactory(succeeded=True, finished_at=DatabaseNow(-2 * DAY), **fields)


def prune():
    return Job.objects.prune()


def bound_task(name="a", **rules):
    return add.using(dedup=Dedup(name, **rules))


# --- Changes between the SELECT and the DELETE


def simulate_retry(job):
    """Make the job pending again, as a manual retry does."""
    Job.objects.filter(pk=job.pk).update(status="pending", finished_at=None)


def simulate_second_finish(job):
    Job.objects.filter(pk=job.pk).update(finished_at=DatabaseNow(), round=2)


def delete_job_row(job):
    Job.objects.filter(pk=job.pk).delete()


def request_rerun(job):
    Job.objects.filter(pk=job.pk).update(rerun=True)


@pytest.mark.parametrize(
    "event", [simulate_retry, simulate_second_finish, delete_job_row, request_rerun]
)
def test_job_changed_after_selection_is_kept(event):
    """Fails if the DELETE filters only on the primary key."""
    job, other = create_old_job(), create_old_job()
    with paused(db, "delete_jobs") as pause, in_thread(prune) as pruner:
        pause.wait()
        event(job)
        after = row(job)
        pause.resume()
        assert pruner.result() == {"succeeded": 1}
    assert row(job) == after
    assert row(other) is None


def test_extended_dedup_window_keeps_row():
    """Fails if the DELETE doesn't check the dedup window again."""
    job = create_old_job(
        **TASK_AND_QUEUE,
        dedup_id="a",
        dedup_ttl=timedelta(hours=1),
        dedup_until=DatabaseNow(60),
    )
    original = remove._read_next_batch

    def blind(*args):
        return [(at, pk, True) for at, pk, _ in original(*args)]

    # Pretend that the window had already ended when prune() read the row.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(remove, "_read_next_batch", blind)
        assert bound_task(ttl=3600, extend=True).dispatch(1, 2).outcome == "extended"
        assert prune() == {}
    assert row(job) is not None


# --- Dispatch


def test_dispatch_takes_over_dedup_id_before_prune():
    """The new job keeps the dedup id, and the old row is pruned."""
    first = create_old_job(**TASK_AND_QUEUE, dedup_id="a", dedup_hold="finished")
    with paused(db, "delete_jobs") as pause, in_thread(prune) as pruner:
        pause.wait()
        job, outcome = bound_task().dispatch(1, 2)
        assert outcome == "added"
        assert row(first)["dedup_id"] is None
        pause.resume()
        assert pruner.result() == {"succeeded": 1}
    assert set(table()) == {job.pk}
    assert row(job)["dedup_id"] == "a"


def test_holder_pruned_during_dispatch():
    """If the holder is pruned after the dispatch reads it, the dispatch adds a new job."""
    create_old_job(**TASK_AND_QUEUE, dedup_id="a", dedup_hold="finished")
    with (
        paused(duplicates, "find_jobs_by_dedup_key", after=True) as pause,
        in_thread(lambda: bound_task().dispatch(1, 2)) as dispatcher,
    ):
        pause.wait()
        assert prune() == {"succeeded": 1}
        pause.resume()
        job, outcome = dispatcher.result()
    assert outcome == "added"
    assert set(table()) == {job.pk}


@requires_row_locks
def test_prune_does_not_wait_for_uncommitted_dispatch():
    """The locked row is left for the next prune, even if the caller rolls back."""
    held, other = (
        create_old_job(**TASK_AND_QUEUE, dedup_id="a", dedup_hold="finished"),
        create_old_job(),
    )
    with caller() as session:
        session.begin()
        assert session.do(lambda: bound_task().dispatch(1, 2).outcome) == "added"
        assert prune() == {"succeeded": 1}
        assert row(other) is None
        session.rollback()
    assert row(held)["dedup_id"] == "a"
    assert prune() == {"succeeded": 1}


@requires_row_locks
def test_dispatch_waits_for_at_most_one_prune_batch():
    """A dispatch whose holder is being deleted adds a job once the deletion commits."""
    create_old_job(**TASK_AND_QUEUE, dedup_id="a", dedup_hold="finished")
    with (
        paused(deletes, "delete_related_rows", after=True) as pause,
        in_thread(prune) as pruner,
    ):
        pause.wait()
        with caller() as session:
            waiting = session.start(lambda: bound_task().dispatch(1, 2).outcome)
            session.wait_until_sent("leasequeue_job")
            pause.resume()
            assert waiting.result(DEADLINE) == "added"
        assert pruner.result() == {"succeeded": 1}
    assert [values["dedup_id"] for values in table().values()] == ["a"]


def test_dispatching_dedup_ids_being_pruned(monkeypatch):
    """Each dedup id gets exactly one new job, and no caller gets an error."""
    monkeypatch.setattr(remove, "PRUNE_BATCH_SIZE", 4)
    names = [f"id-{number}" for number in range(20)]
    for _ in range(2):
        Job.objects.all().delete()
        for name in names:
            create_old_job(**TASK_AND_QUEUE, dedup_id=name, dedup_hold="finished")
        calls = [
            lambda step=step: [
                bound_task(name).dispatch(1, 2) for name in names[::step]
            ]
            for step in (1, -1)
        ]
        first, second, *removed = run_together([*calls, prune, prune])
        outcomes = {}
        for job, outcome in [*first, *second]:
            outcomes.setdefault(job.dedup_id, []).append(outcome)
        assert all(
            sorted(id_outcomes) == ["added", "skipped"]
            for id_outcomes in outcomes.values()
        ), outcomes
        assert set(outcomes) == set(names)
        assert sum(removed, Counter()).total() + prune().total() == len(names)
        remaining = table().values()
        assert sorted(values["dedup_id"] for values in remaining) == sorted(names)
        assert {values["status"] for values in remaining} == {"pending"}


# --- Workers


@requires_row_locks
def test_prune_does_not_block_workers():
    """Claims, settles and dispatches don't wait for the locks that prune() holds."""
    for _ in range(20):
        create_old_job()
    JobFactory.create_batch(3)
    [first, *_] = claim(1)
    with (
        paused(deletes, "delete_related_rows", after=True) as pause,
        in_thread(prune) as pruner,
    ):
        pause.wait()
        with caller() as session:
            assert session.do(lambda: len(claim(1))) == 1
            [settled] = session.do(
                lambda: Job.objects.settle([(first, Succeeded("3"))])
            )
            assert settled.write_status.value == "written"
            assert session.do(lambda: renew(first.token)) == (set(),) * 3
            assert session.do(lambda: bound_task().dispatch(1, 2).outcome) == "added"
        pause.resume()
        assert pruner.result() == {"succeeded": 20}
    assert row(first)["status"] == "succeeded"


def test_jobs_finishing_during_prune(monkeypatch, settings):
    """Every outcome is stored, and no unfinished job is deleted."""
    monkeypatch.setattr(remove, "PRUNE_BATCH_SIZE", 5)
    settings.LEASEQUEUE = {"RETENTION": {"succeeded": {"count": 5}}}
    JobFactory.create_batch(30)
    done = threading.Event()

    def work():
        try:
            while jobs := claim(4):
                settled = Job.objects.settle([(job, Succeeded("3")) for job in jobs])
                assert {one.write_status.value for one in settled} <= {"written"}
        finally:
            done.set()

    def keep_pruning():
        total = Counter()
        while not done.is_set():
            total += prune()
        return total

    _, removed = run_together([work, keep_pruning])
    assert (removed + prune()).total() == 25
    assert {values["status"] for values in table().values()} == {"succeeded"}


# --- Prunes


def test_concurrent_prunes(monkeypatch):
    """Each row is removed and counted once."""
    monkeypatch.setattr(remove, "PRUNE_BATCH_SIZE", 4)
    for _ in range(40):
        create_old_job()
    counts = run_together([prune, prune, prune])
    assert sum(counts, prune()).total() == 40
    assert table() == {}


# --- Locks held by other sessions


@requires_row_locks
def test_locked_rows_are_skipped():
    """Times out without SKIP LOCKED."""
    first, busy, last = create_old_job(), create_old_job(), create_old_job()
    with locked([busy]):
        assert prune() == {"succeeded": 2}
        assert set(table()) == {busy.pk}
    assert prune() == {"succeeded": 1}
    assert not table().keys() & {first.pk, last.pk}


@pytest.mark.skipif("connection.vendor != 'mysql'", reason="Requires InnoDB")
def test_row_with_locked_dedup_index_entry_is_skipped():
    """InnoDB locks the index entry of a duplicate until commit; only that row is kept."""
    create_old_job(dedup_id="a", dedup_hold="finished")
    create_old_job(dedup_id="b", dedup_hold="finished")
    with caller() as session:
        session.begin()
        session.do(lambda: _lock_dedup_index_entry("a"))
        assert prune() == {"succeeded": 1}
        assert [values["dedup_id"] for values in table().values()] == ["a"]
    assert prune() == {"succeeded": 1}
    with connection.cursor() as cursor:
        cursor.execute("SELECT @@SESSION.innodb_lock_wait_timeout")
        assert cursor.fetchone()[0] > 1


def _lock_dedup_index_entry(dedup_id):
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT queue, dedup_id FROM leasequeue_job FORCE INDEX (leasequeue_dedup) "
            "WHERE queue = 'default' AND dedup_id = %s LOCK IN SHARE MODE",
            [dedup_id],
        )
        assert len(cursor.fetchall()) == 1


# --- Stress test


@pytest.mark.slow
def test_dedup_contention_with_zero_retention(settings):
    """With concurrent dispatches, workers and prunes, each added job runs exactly once."""
    settings.LEASEQUEUE = {"RETENTION": 0}
    dispatched, added, ran = threading.Event(), [], Counter()

    def dispatch():
        for number in range(40):
            job, outcome = bound_task(f"id-{number % 3}").dispatch(1, 2)
            if outcome == "added":
                added.append(job.pk)

    def work():
        while not dispatched.is_set() or Job.objects.exists():
            for job in claim(2):
                ran[job.id] += 1
                assert (
                    settle_with_retry(job, Succeeded("3")).write_status.value
                    == "written"
                )
            prune()

    with in_thread(lambda: run_together([work] * 3)) as workers:
        try:
            run_together([dispatch] * 4)
        finally:
            dispatched.set()
        workers.result(2 * DEADLINE)
    assert ran == Counter(dict.fromkeys(added, 1))
    assert len(ran) >= 3
    assert table() == {}
