"""Tests that actions try locked jobs again for a while, and wait for nothing else."""

from types import SimpleNamespace

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, transaction

from django_leasequeue import db
from django_leasequeue.jobs.actions import selection
from django_leasequeue.jobs.actions.selection import JobSelection
from django_leasequeue.jobs.rows import batching
from django_leasequeue.limits import slots
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from tests.admin.action_requests import perform_action
from tests.support.callers import caller
from tests.support.factories import JobFactory
from tests.support.helpers import in_thread, paused
from tests.support.job_rows import claim, expire, ids, locked, row
from tests.tasks import add

needs_row_locks = pytest.mark.skipif(
    connection.vendor == "sqlite", reason="SQLite has no row locks"
)
MAX_PAUSES = 3
ACTIONS = {
    "cancel": lambda jobs: jobs.cancel(),
    "change": lambda jobs: jobs.change(priority=5),
    "remove": lambda jobs: jobs.remove(),
    "retry": lambda jobs: jobs.retry(),
    "run_now": lambda jobs: jobs.run_now(),
}


@pytest.fixture(autouse=True)
def pauses(monkeypatch):
    """Replace each pause between two attempts with a call of `pauses.action`, and count them."""
    pauses = SimpleNamespace(count=0, action=lambda: None)

    def sleep(seconds):
        pauses.count += 1
        pauses.action()

    monkeypatch.setattr(selection, "MAX_LOCK_WAIT_SECONDS", MAX_PAUSES)
    monkeypatch.setattr(selection, "clock", SimpleNamespace(now=lambda: pauses.count))
    monkeypatch.setattr(selection, "time", SimpleNamespace(sleep=sleep))
    return pauses


def create_jobs(action, count):
    options = {"failed": True} if action == "retry" else {"run_at": db.DatabaseNow(600)}
    return JobFactory.create_batch(count, **options)


@needs_row_locks
@pytest.mark.parametrize("action", ACTIONS)
@pytest.mark.parametrize("is_atomic", [False, True])
def test_action_waits_for_locked_job(pauses, action, is_atomic):
    jobs = create_jobs(action, 2)
    apply = transaction.atomic(ACTIONS[action]) if is_atomic else ACTIONS[action]
    with locked(jobs[:1]) as pauses.action:
        done, *skipped = apply(Job.objects.all())
    assert (done, any(skipped), pauses.count) == (set(ids(jobs)), False, 1)


@needs_row_locks
@pytest.mark.parametrize("action", ACTIONS)
def test_batches_share_one_deadline(monkeypatch, pauses, action):
    monkeypatch.setattr(batching, "BATCH_SIZE", 1)
    *held, free = create_jobs(action, 3)
    with locked(held):
        result = ACTIONS[action](Job.objects.all())
    assert (result[0], result.busy) == ({free.pk}, set(ids(held)))
    assert pauses.count == MAX_PAUSES


@needs_row_locks
def test_command_and_admin_give_up_only_once(monkeypatch, pauses, admin_client):
    monkeypatch.setattr(batching, "BATCH_SIZE", 1)
    jobs = JobFactory.create_batch(2)
    with locked(jobs):
        with pytest.raises(CommandError, match="2 jobs were not changed"):
            call_command("jobs", "cancel", "--status", "pending", "--yes")
        assert pauses.count == MAX_PAUSES
        perform_action(admin_client, "cancel", *jobs)
        assert pauses.count == 2 * MAX_PAUSES


@needs_row_locks
@pytest.mark.parametrize("via", ["command", "admin"])
def test_long_lock_does_not_use_up_the_wait_of_other_batches(
    monkeypatch, pauses, admin_client, via
):
    """The free job is handled before the wait, and each locked one is waited for."""
    monkeypatch.setattr(batching, "BATCH_SIZE", 1)
    jobs = stuck, *brief, free = JobFactory.create_batch(4)
    with locked([stuck]), locked(brief) as unlock:

        def check_and_unlock():
            assert row(free)["status"] == "cancelled"
            if pauses.count == MAX_PAUSES:
                unlock()

        pauses.action = check_and_unlock
        if via == "admin":
            html = perform_action(admin_client, "cancel", *jobs)
            assert "3 jobs were cancelled" in html
            assert f"has locked it; try again: {stuck.pk}." in html
        else:
            with pytest.raises(CommandError, match="1 job was not changed"):
                call_command("jobs", "cancel", "--status", "pending", "--yes")
    assert list(Job.objects.pending()) == [stuck]


@needs_row_locks
def test_running_job_is_asked_to_stop_before_the_wait(pauses):
    held, running = JobFactory(), JobFactory(leased=True)
    requests = []
    pauses.action = lambda: requests.append(row(running)["cancel_requested_at"])
    with locked([held]):
        assert Job.objects.all().cancel().requested == {running.pk}
    assert requests[0] is not None


@needs_row_locks
def test_locked_running_job_does_not_shield_the_others(monkeypatch):
    monkeypatch.setattr(batching, "RETRY_SECONDS", 0.01)
    if connection.vendor == "mysql":
        # Only the session's lock timeout ends the wait, by default after 50 seconds.
        with connection.cursor() as cursor:
            cursor.execute("SET SESSION innodb_lock_wait_timeout = 1")
    held, free = JobFactory.create_batch(2, leased=True)
    with locked([held]):
        result = Job.objects.all().cancel(terminate=True)
    assert (result.requested, result.busy) == ({free.pk}, {held.pk})
    assert row(free)["cancel_requested_at"] and not row(held)["cancel_requested_at"]


@needs_row_locks
def test_other_jobs_are_committed_before_the_wait(monkeypatch, pauses):
    monkeypatch.setattr(batching, "BATCH_SIZE", 2)
    held, *others = JobFactory.create_batch(3)
    with caller() as observer, locked([held]) as unlock:

        def check_and_unlock():
            assert observer.do(Job.objects.filter(status="cancelled").count) == 2
            unlock()

        pauses.action = check_and_unlock
        assert Job.objects.all().cancel().cancelled == {held.pk, *ids(others)}


@needs_row_locks
def test_job_claimed_during_the_wait_is_asked_to_stop(pauses):
    job = JobFactory()
    with locked([job]) as unlock:
        pauses.action = lambda: (unlock(), claim())
        assert Job.objects.all().cancel().requested == {job.pk}
    assert row(job)["cancel_requested_at"]


def test_job_claimed_and_released_during_the_call_is_cancelled():
    job = JobFactory()
    with (
        paused(JobSelection, "__init__", after=True) as selected,
        in_thread(Job.objects.pending().cancel) as call,
    ):
        selected.wait()
        [claimed] = claim()
        # This is called between the attempt's commit and its look at the skipped jobs.
        with paused(slots, "wake_waiting_jobs_on_commit") as attempted:
            selected.resume()
            attempted.wait()
            Job.objects.release(claimed.token)
        assert call.result().cancelled == {job.pk}


@needs_row_locks
def test_no_wait_for_job_that_stopped_matching(pauses):
    job = JobFactory()
    with (
        paused(JobSelection, "__init__", after=True) as pause,
        in_thread(Job.objects.filter(queue="default").cancel) as call,
    ):
        pause.wait()
        Job.objects.all().change(queue="mail")
        with locked([job]):
            pause.resume()
            assert (call.result().busy, pauses.count) == ({job.pk}, 0)


def test_no_wait_for_job_that_a_follower_needs(pauses):
    job = add.dispatch(1, 2).job
    add.using(after=job).dispatch(1, 2)
    Job.objects.settle([(*claim(), Succeeded())])
    assert Job.objects.filter(pk=job.pk).remove().busy == {job.pk}
    assert pauses.count == 0


@needs_row_locks
def test_pruning_does_not_wait(pauses, settings):
    settings.LEASEQUEUE = {"RETENTION": {"succeeded": 0}}
    held, _ = JobFactory.create_batch(2, succeeded=True)
    with locked([held]):
        assert (Job.objects.prune().total(), pauses.count) == (1, 0)


@needs_row_locks
def test_job_is_removed_with_its_locked_follower(pauses):
    job = add.dispatch(1, 2).job
    follower = add.using(after=job).dispatch(1, 2).job
    Job.objects.settle([(*claim(), Succeeded())])
    with locked([follower]) as pauses.action:
        assert Job.objects.all().remove().removed == {job.pk, follower.pk}


@needs_row_locks
@pytest.mark.parametrize("has_conflict", [False, True])
def test_follower_is_retried_only_with_all_its_predecessors(pauses, has_conflict):
    held, other = add.dispatch(1, 2).job, add.using(dedup="id").dispatch(1, 2).job
    follower = add.using(after=[held, other]).dispatch(1, 2).job
    jobs = Job.objects.filter(pk__in=ids([held, other, follower]))
    jobs.cancel()
    if has_conflict:
        add.using(dedup="id").dispatch(1, 2)
    with locked([held]) as pauses.action:
        result = jobs.retry()
    skipped = {other.pk, follower.pk} if has_conflict else set()
    assert (result.retried, result.conflicts.keys()) == (
        set(ids(jobs)) - skipped,
        skipped,
    )


@needs_row_locks
def test_locked_expired_job_is_not_treated_as_pending(pauses):
    job = JobFactory()
    expire(job)
    with locked([job]) as pauses.action:
        assert Job.objects.all().change(priority=5).not_waiting == {job.pk}


@needs_row_locks
def test_transaction_does_not_deadlock_with_one_that_waits_for_its_rows(pauses):
    ours, theirs = JobFactory.create_batch(2)
    with caller() as view, caller() as rival:
        rival.begin()
        rival.do(db.lock_rows, db.filter_by_ids(Job.objects.all(), [theirs.pk]))
        requests = []

        def block_rival():
            if not requests:
                jobs = db.filter_by_ids(Job.objects.all(), [ours.pk])
                requests.append(rival.start(db.lock_rows, jobs))
                rival.wait_until_blocked()

        pauses.action = block_rival
        view.begin()
        result = view.do(Job.objects.all().cancel)
        view.commit()
        assert (result.cancelled, result.busy) == ({ours.pk}, {theirs.pk})
        assert [job.status for job in requests[0].result()] == ["cancelled"]


@needs_row_locks
def test_snapshot_does_not_wait_for_a_serialization_error(pauses):
    is_mariadb = connection.vendor == "mysql" and connection.mysql_is_mariadb
    if connection.vendor == "mysql" and not is_mariadb:
        pytest.skip("MySQL's locking reads bypass the snapshot")
    job = JobFactory()
    session = {"innodb_snapshot_isolation": "ON"} if is_mariadb else {}
    with caller(isolation="REPEATABLE READ", **session) as view, locked([job]):
        view.begin()
        assert (view.do(Job.objects.all().cancel).busy, pauses.count) == ({job.pk}, 0)


@pytest.mark.skipif(connection.vendor != "mysql", reason="Requires InnoDB")
def test_snapshot_waits_for_locked_job_but_not_for_finished_one(pauses):
    held = JobFactory()
    finished = JobFactory(priority=1)
    session = (
        {"innodb_snapshot_isolation": "OFF"} if connection.mysql_is_mariadb else {}
    )
    with caller(isolation="REPEATABLE READ", **session) as view, caller() as worker:
        view.begin()
        view.do(Job.objects.count)
        Job.objects.settle([(*claim(1), Succeeded())])
        worker.begin()
        worker.do(db.lock_rows, db.filter_by_ids(Job.objects.all(), [held.pk]))
        pauses.action = worker.commit
        result = view.do(Job.objects.all().cancel)
    assert (result.cancelled, result.busy) == ({held.pk}, {finished.pk})
    assert pauses.count == 1
