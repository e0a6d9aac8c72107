"""Tests for followers (jobs that wait for other jobs) racing with other operations."""

from contextlib import contextmanager
from math import inf
from unittest import mock

import pytest
from django.db import connection
from django.db.models.sql import DeleteQuery

from django_leasequeue import Group, chain, db
from django_leasequeue.db.queries.followers import FollowerStatements
from django_leasequeue.exceptions import JobGone
from django_leasequeue.jobs.leases import settle as settle_module
from django_leasequeue.jobs.leases.settle import SettleStatus
from django_leasequeue.jobs.workflows import dependencies, followers, groups
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Failed, Succeeded
from django_leasequeue.states import Blocked
from django_leasequeue.worker.chores import dependency_checker
from django_leasequeue.worker.connections.statement_timeout import (
    remove_statement_timeout,
)
from tests.support.factories import JobFactory
from tests.support.helpers import Pause, eventually, in_thread, paused, together
from tests.support.job_rows import claim, ids, locked, row, settle_with_retry
from tests.support.workflows import finish
from tests.tasks import add

requires_row_locks = pytest.mark.skipif(
    connection.vendor == "sqlite", reason="SQLite allows one writer at a time"
)
by_id_or_group = pytest.mark.parametrize(
    "group", [None, Group("g")], ids=["id", "group"]
)


def dispatch_follower(after):
    return add.using(after=after).dispatch(1, 2).job


def settle(claimed):
    return Job.objects.settle([(claimed, Succeeded("7"))])[0].write_status


def check_followers(*ended):
    """Check the followers of the jobs with these ids and return how many were unblocked."""
    state = groups.DependencyCheckState(
        backlog=followers.DependencyCheckBacklog(finished_job_ids=set(ended))
    )
    return Job.objects.start_after_groups(state).started


@contextmanager
def run_paused_at(owner, name, work, after=False):
    """Run `work` in a thread that stays paused at `owner.name` during the block."""
    with paused(owner, name, after=after) as pause, in_thread(work) as thread:
        pause.wait()
        try:
            yield thread
        finally:
            pause.resume()


def uncommitted_follower(after):
    return run_paused_at(
        dependencies, "store_dependencies", lambda: dispatch_follower(after), after=True
    )


@by_id_or_group
def test_concurrent_last_settles_start_follower_once(group):
    jobs = JobFactory.create_batch(4, group="g")
    job, claimed = dispatch_follower(group or jobs), claim()

    def end(number):
        settle_with_retry(claimed[number], Succeeded("7"))
        if claimed[number].has_waiting_followers:
            check_followers(claimed[number].id)

    together(4, end)
    assert ids(claim()) == [job.pk]
    assert [event.kind for event in job.timeline()].count("unblocked") == 1


@contextmanager
def uncommitted_success(claimed):
    """Store a success as an atomic task does, and commit it when the block ends."""

    def work():
        with db.write_transaction(Job.objects.all()):
            Job.objects.settle([(claimed, Succeeded("7"))], with_writes=True)

    with run_paused_at(settle_module, "settle", work, after=True) as thread:
        yield
    thread.result()


@requires_row_locks
def test_follower_is_unblocked_by_the_commit_of_the_success():
    job = dispatch_follower(JobFactory())
    with uncommitted_success(*claim()):
        assert claim() == []
    assert ids(claim()) == [job.pk]


@requires_row_locks
def test_overlapping_last_successes_both_ask_for_a_check():
    """Neither transaction sees the other's success, so neither can unblock the follower."""
    job = dispatch_follower(JobFactory.create_batch(2))
    first, second = claim()
    with uncommitted_success(first):
        assert settle(second) is SettleStatus.WRITTEN
        assert check_followers(second.id) == 0
    assert first.has_waiting_followers and second.has_waiting_followers
    assert (check_followers(first.id), ids(claim())) == (1, [job.pk])


@requires_row_locks
def test_worker_finds_follower_that_was_dispatched_during_the_settle(monkeypatch):
    """The settle can't see the follower, and the dispatch can't see the success."""
    monkeypatch.setattr(dependency_checker, "_CHECK_SECONDS", 0)
    monkeypatch.setattr(dependency_checker, "_CHECK_DURATION_FACTOR", 0)
    monkeypatch.setattr(dependency_checker, "_FULL_SCAN_INTERVAL_SECONDS", inf)
    checker = dependency_checker.DependencyChecker("default")
    first, [claimed] = JobFactory(), claim()
    try:
        checker.unblock_ready_jobs()
        with uncommitted_success(claimed):
            job = dispatch_follower(first)
        assert (claimed.has_waiting_followers, claim()) == (False, [])
        checker.record_finished_jobs([first.pk], [])
        assert checker.seconds_until_due <= 0
        assert (checker.unblock_ready_jobs(), ids(claim())) == (1, [job.pk])
    finally:
        remove_statement_timeout("default")


def test_late_check_does_not_start_cancelled_follower():
    job = dispatch_follower(first := JobFactory())
    finish("succeeded", first, check=False)
    with run_paused_at(
        followers, "_find_downstream_jobs", lambda: check_followers(first.pk)
    ) as late:
        job.cancel()
    assert (late.result(), row(job)["status"]) == (0, "cancelled")


def test_late_check_does_not_cancel_retried_follower():
    job = dispatch_follower(first := JobFactory())
    last = dispatch_follower(job)
    Job.objects.settle([(*claim(), Failed({"message": "as asked"}))])
    with run_paused_at(
        followers, "_find_downstream_jobs", lambda: check_followers(first.pk)
    ):
        check_followers(first.pk)
        Job.objects.all().retry()
    assert row(job)["blocked"] == row(last)["blocked"] == Blocked.AWAITS_JOBS
    settle(*claim())
    assert ids(claim()) == [job.pk]


@by_id_or_group
def test_prune_keeps_job_that_gains_follower_after_selection(settings, group):
    settings.LEASEQUEUE = {"RETENTION": 0}
    first = JobFactory(succeeded=True, group="g")
    with run_paused_at(db, "delete_jobs", Job.objects.prune):
        dispatch_follower(group or first)
    assert row(first)


@requires_row_locks
@by_id_or_group
def test_prune_keeps_predecessor_of_uncommitted_follower(settings, group):
    settings.LEASEQUEUE = {"RETENTION": 0}
    first, _ = JobFactory(succeeded=True, group="g"), JobFactory(succeeded=True)
    with uncommitted_follower(group or first):
        assert Job.objects.prune() == {"succeeded": 1}
    assert row(first)


@requires_row_locks
def test_dispatch_raises_job_gone_if_predecessor_is_pruned(settings):
    settings.LEASEQUEUE = {"RETENTION": 0}
    first = JobFactory(succeeded=True)
    with (
        pytest.raises(JobGone),
        run_paused_at(db, "lock_rows", lambda: dispatch_follower(first)),
    ):
        Job.objects.prune()
    assert not Job.objects.exists()


@requires_row_locks
@by_id_or_group
def test_zero_retention_keeps_predecessor_of_uncommitted_follower(settings, group):
    settings.LEASEQUEUE = {"RETENTION": 0}
    first, other = JobFactory(group="g"), JobFactory(group="f")
    claimed = claim()
    with uncommitted_follower(group or first):
        assert list(map(settle, claimed)) == [SettleStatus.BUSY, SettleStatus.WRITTEN]
    assert settle(claimed[0]) is SettleStatus.WRITTEN
    assert (row(first)["result"], row(other)) == (7, None)


@requires_row_locks
@by_id_or_group
def test_slow_dispatch_does_not_block_worker_and_sees_outcome(group):
    first = JobFactory(group="g")
    with uncommitted_follower(group or first) as dispatch:
        assert settle(*claim()) is SettleStatus.WRITTEN
        assert check_followers(first.pk) == 0
    assert ids(claim()) == [dispatch.result().pk]


@requires_row_locks
def test_locked_follower_does_not_block_the_settle_and_is_started_by_next_check():
    first = JobFactory()
    job, other = dispatch_follower(first), dispatch_follower(first)
    [claimed] = claim()
    state = groups.DependencyCheckState(
        backlog=followers.DependencyCheckBacklog(finished_job_ids={first.pk})
    )
    with locked([job]), in_thread(lambda: settle(claimed)) as thread:
        assert thread.result() is SettleStatus.WRITTEN
        assert (claimed.has_waiting_followers, ids(claim())) == (True, [other.pk])
        assert Job.objects.start_after_groups(state).started == 0
    assert Job.objects.start_after_groups(state).started == 1


@requires_row_locks
def test_follower_that_is_being_deleted_does_not_block_the_settle():
    """delete() locks the GroupWait row before the job, so waiting for it would deadlock."""
    first = JobFactory()
    job, other = dispatch_follower(first), dispatch_follower(first)
    [claimed] = claim()
    with (
        run_paused_at(DeleteQuery, "delete_batch", job.delete) as deletion,
        in_thread(lambda: settle(claimed)) as thread,
    ):
        assert thread.result() is SettleStatus.WRITTEN
    deletion.result()
    assert ids(claim()) == [other.pk]


# --- Racing with a manual retry


@by_id_or_group
@pytest.mark.parametrize("status", ["succeeded", "failed"])
def test_late_check_leaves_follower_of_retried_job_waiting(group, status):
    first = JobFactory(group="g")
    job = dispatch_follower(group or first)
    last = dispatch_follower(job)
    finish(status, first, check=False)
    with run_paused_at(
        followers, "_find_downstream_jobs", lambda: check_followers(first.pk)
    ):
        result = Job.objects.finished().retry(keep_steps=status == "failed")
        assert result.retried == {first.pk}
    assert row(job)["blocked"] == row(last)["blocked"] == Blocked.AWAITS_JOBS
    settle(*claim())
    check_followers(first.pk)
    assert ids(claim()) == [job.pk]


@contextmanager
def settle_paused_before_locking_followers(claimed):
    """Store a success in a thread that has read the followers' predecessors, and is paused."""
    if connection.vendor == "mysql":

        def pause_before_lock(execute, sql, *args):
            if f"blocked = {Blocked.AWAITS_JOBS}" in sql:
                pause.hold()
            return execute(sql, *args)

        def work():
            with connection.execute_wrapper(pause_before_lock):
                return settle(claimed)

        pause = Pause("the lock on the followers")
        with in_thread(work) as thread:
            pause.wait()
            try:
                yield
            finally:
                pause.resume()
    else:
        # PostgreSQL runs a single statement, so make it wait after it has taken its snapshot.
        extend = FollowerStatements.succeed_and_unblock_sql

        def extend_with_wait(self, sql):
            wait = "(SELECT PG_ADVISORY_XACT_LOCK(32)::text) = ''"
            return extend(self, sql.replace("NOT rerun", f"NOT rerun AND {wait}"))

        def is_waiting():
            cursor.execute(
                "SELECT 1 FROM pg_locks JOIN pg_database ON oid = database"
                " WHERE datname = CURRENT_DATABASE() AND objid = 32 AND NOT granted"
            )
            return cursor.fetchone()

        with (
            connection.cursor() as cursor,
            mock.patch.object(
                FollowerStatements, "succeed_and_unblock_sql", extend_with_wait
            ),
        ):
            cursor.execute("SELECT PG_ADVISORY_LOCK(32)")
            with in_thread(lambda: settle(claimed)) as thread:
                try:
                    eventually(is_waiting)
                    yield
                finally:
                    cursor.execute("SELECT PG_ADVISORY_UNLOCK(32)")
    assert thread.result() is SettleStatus.WRITTEN


@requires_row_locks
@pytest.mark.parametrize("keep_steps", [True, False])
def test_settle_leaves_follower_waiting_that_was_just_retried_with_a_predecessor(
    keep_steps,
):
    first, last = JobFactory(succeeded=True), JobFactory()
    job = dispatch_follower([first, last])
    with settle_paused_before_locking_followers(*claim()):
        job.cancel()
        first.retry(keep_steps=False)
        job.retry(keep_steps=keep_steps)
    assert ids(claim()) == [first.pk]


@requires_row_locks
@by_id_or_group
def test_predecessor_is_busy_while_follower_is_being_cancelled(group):
    first = JobFactory(group="g")
    job = dispatch_follower(group or first)
    Job.objects.settle([(*claim(), Failed({"message": "as asked"}))])
    with run_paused_at(
        followers, "exclude_outdated_failures", lambda: check_followers(first.pk)
    ):
        assert Job.objects.all().retry().busy == {first.pk}
    assert Job.objects.all().retry().retried == {first.pk, job.pk}


@requires_row_locks
def test_uncommitted_retry_keeps_follower_waiting():
    job = dispatch_follower(first := JobFactory())
    Job.objects.settle([(*claim(), Failed({"message": "as asked"}))])
    with run_paused_at(
        dependencies, "block_retried_dependent_jobs", Job.objects.all().retry
    ):
        check_followers(first.pk)
    assert row(job)["blocked"] == Blocked.AWAITS_JOBS


@requires_row_locks
@by_id_or_group
def test_retry_skips_followers_of_locked_predecessor(group):
    first = JobFactory(succeeded=True, group="g")
    job = dispatch_follower(group or first)
    last = dispatch_follower(job)
    Job.objects.all().cancel()
    with locked([first]):
        assert Job.objects.finished().retry(keep_steps=False).busy == {
            first.pk,
            job.pk,
            last.pk,
        }


# --- A predecessor with a dedup id


@requires_row_locks
def test_batch_keeps_running_holder_for_its_follower(settings):
    settings.LEASEQUEUE = {"RETENTION": 0}
    holder, _ = add.using(dedup="k").dispatch(1, 2)
    [claimed] = claim()
    specs = chain(add.using(dedup="k").spec(1, 2), add.spec(1, 2))
    with run_paused_at(
        dependencies, "store_dependencies", lambda: Job.objects.dispatch_many(specs)
    ) as batch:
        assert settle(claimed) is SettleStatus.BUSY
    assert settle(claimed) is SettleStatus.WRITTEN
    assert (row(holder)["result"], check_followers(holder.pk)) == (7, 1)
    assert ids(claim()) == [batch.result()[1].job.pk]
