"""Tests for change() racing with claims, dispatches and row locks."""

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, transaction

from django_leasequeue import Dedup
from django_leasequeue.jobs.actions import change as change_module
from django_leasequeue.jobs.dispatch import duplicates
from django_leasequeue.jobs.rows import batching
from django_leasequeue.management.actions import job_actions
from django_leasequeue.models import Job
from tests.support.callers import caller
from tests.support.factories import JobFactory
from tests.support.helpers import (
    DEADLINE,
    failing_statements,
    in_thread,
    paused,
    run_together,
)
from tests.support.job_rows import (
    claim,
    ids,
    lock_timeout_error,
    locked,
    pause_during_claim,
    row,
    temporary_task,
)
from tests.tasks import add

requires_row_locks = pytest.mark.skipif(
    "not connection.features.has_select_for_update",
    reason="SQLite has no row locks",
)


def change(*jobs, **changes):
    result = Job.objects.filter(pk__in=ids(jobs)).change(**changes)
    return {kind: job_ids for kind, job_ids in result._asdict().items() if job_ids}


def dispatch(queue="mail", **rules):
    return add.using(dedup=Dedup("k", **rules), queue=queue).dispatch(1, 2)


# --- Racing with a claim


@requires_row_locks
def test_locked_row_is_skipped():
    held, *others = JobFactory.create_batch(3)
    before = row(held)
    with locked([held]):
        result = change(held, *others, priority=5)
    assert result == {"busy": {held.pk}, "changed": set(ids(others))}
    assert row(held) == before


@requires_row_locks
def test_job_being_claimed_runs_unchanged():
    """change() neither waits for the claim nor modifies the job during it."""
    job = JobFactory()
    with pause_during_claim() as pause, in_thread(claim) as worker:
        pause.wait()
        assert change(job, args=[3, 4], queue="mail") == {"busy": {job.pk}}
        pause.resume()
        [claimed_job] = [one for one in worker.result() if one.id == job.pk]
    assert (claimed_job.args, claimed_job.queue) == ("[1,2]", "default")
    assert (row(job)["args"], row(job)["queue"]) == ([1, 2], "default")


def test_job_claimed_between_read_and_lock_is_unchanged():
    job = JobFactory()
    with (
        paused(change_module, "write_with_retries") as pause,
        in_thread(lambda: change(job, args=[3, 4])) as changer,
    ):
        pause.wait()
        assert ids(claim()) == [job.pk]
        before = row(job)
        pause.resume()
        assert changer.result() == {"not_waiting": {job.pk}}
    assert row(job) == before


def update_limits():
    call_command("jobs", "change", "--queue=default", "--limits=update", "--yes")


@pytest.mark.parametrize(
    "place",
    [(job_actions, "_ask_for_confirmation"), (change_module, "write_with_retries")],
)
def test_limit_update_succeeds_although_a_job_starts_meanwhile(settings, place):
    JobFactory.create_batch(4)
    queues = {"default": {"RATE": {"limit": 1, "per": 3600}}}
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "QUEUES": queues}
    with paused(*place) as pause, in_thread(update_limits) as command:
        pause.wait()
        assert len(claim(1)) == 1
        pause.resume()
        command.result()
    # The claim has applied the new rate to its own job, which has used the only start.
    limits = [{"key": "queue:default", "limit": 1, "per": 3600}]
    assert [job.limits for job in Job.objects.all()] == [limits] * 4
    assert claim() == []


def test_limit_update_uses_arguments_that_were_replaced_meanwhile():
    with temporary_task(
        lambda a: None, name="keyed", concurrency=lambda a: f"key:{a}"
    ) as task:
        replace = task.using(dedup=Dedup("k", replace=True), concurrency="own")
        job = replace.dispatch(1).job
        with (
            paused(change_module, "write_with_retries") as pause,
            in_thread(lambda: change(job, limits="reset")) as changer,
        ):
            pause.wait()
            replace.dispatch(2)
            pause.resume()
            assert changer.result() == {"changed": {job.pk}}
    assert row(job)["concurrency_key"] == "key:2"


@requires_row_locks
def test_limit_update_fails_if_a_waiting_job_is_locked():
    with locked([JobFactory()]), pytest.raises(CommandError, match="1 job was not"):
        update_limits()


def test_concurrent_claim_and_change_are_atomic():
    """A job runs with either all old or all new values, as change() reports."""
    for _ in range(10):
        jobs = JobFactory.create_batch(5)
        result, claimed = run_together(
            [lambda jobs=jobs: change(*jobs, args=[3, 4], priority=1), claim]
        )
        claimed += claim()
        changed = result.get("changed", set())
        assert {one.id: one.args for one in claimed} == {
            job.pk: "[3,4]" if job.pk in changed else "[1,2]" for job in jobs
        }
        Job.objects.all().delete()


@requires_row_locks
def test_claim_does_not_wait_for_change():
    job, other = JobFactory.create_batch(2)
    with caller() as changer:
        changer.begin()
        changer.do(change, job, queue="mail")
        assert ids(claim()) == [other.pk]
        changer.commit()
    assert ids(claim(queues="mail")) == [job.pk]


# --- Racing with a dispatch


@requires_row_locks
@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_change_waits_for_uncommitted_dispatch(end):
    """The job moves unless the dispatch commits the same dedup id in the new queue."""
    job = dispatch("default").job
    with caller() as rival, caller() as changer:
        rival.begin()
        new = rival.do(dispatch).job
        future = changer.start(change, job, queue="mail")
        changer.wait_until_blocked()
        getattr(rival, end)()
        expected = {
            "commit": {"conflicts": {job.pk: new.pk}},
            "rollback": {"changed": {job.pk}},
        }
        assert future.result(DEADLINE) == expected[end]


@requires_row_locks
def test_job_is_busy_if_conflicting_dispatch_never_commits(monkeypatch):
    """The conflicting job is reported as busy, and the other jobs are moved."""
    monkeypatch.setattr(batching, "RETRY_SECONDS", 0.2)
    job, other = dispatch("default").job, JobFactory()
    options = {"innodb_lock_wait_timeout": 1} if connection.vendor == "mysql" else {}
    with caller() as rival, caller(**options) as changer:
        rival.begin()
        rival.do(dispatch)
        result = changer.do(change, job, other, queue="mail")
    if connection.vendor == "mysql" and "changed" not in result:
        # InnoDB also locked the index gap before the dedup id.
        assert result == {"busy": {job.pk, other.pk}}
    else:
        assert result == {"changed": {other.pk}, "busy": {job.pk}}


@requires_row_locks
def test_lock_wait_timeout_is_reported_as_busy(monkeypatch):
    monkeypatch.setattr(batching, "RETRY_SECONDS", 0.0)
    job = JobFactory()
    write = f"UPDATE {connection.ops.quote_name('leasequeue_job')}"
    with failing_statements(lock_timeout_error, match=write, times=99) as refused:
        assert change(job, queue="mail") == {"busy": {job.pk}}
    assert refused and row(job)["queue"] == "default"


def test_dispatch_adds_job_if_holder_moves_before_replace():
    """A moved job no longer deduplicates in its old queue and keeps its arguments."""
    job = dispatch("default").job
    with (
        paused(duplicates, "find_jobs_by_dedup_key", after=True) as pause,
        in_thread(lambda: dispatch("default", replace=True)) as other,
    ):
        pause.wait()
        assert change(job, queue="mail", args=[3, 4]) == {"changed": {job.pk}}
        pause.resume()
        assert other.result().added
    assert row(job)["args"] == [3, 4]


@requires_row_locks
@pytest.mark.parametrize("many", [False, True], ids=["one", "many"])
def test_dispatch_adds_job_if_holder_moves_before_lock(many):
    job = dispatch("default").job

    def in_transaction():
        with transaction.atomic():
            if not many:
                return [dispatch("default")]
            specs = [
                add.using(dedup="k", queue=queue).spec(1, 2)
                for queue in ("default", "mail")
            ]
            return Job.objects.dispatch_many(specs)

    with (
        paused(duplicates, "lock_existing_jobs") as pause,
        in_thread(in_transaction) as other,
    ):
        pause.wait()
        assert change(job, queue="mail") == {"changed": {job.pk}}
        pause.resume()
        first, *rest = other.result()
    assert first.added
    assert [(one.job, one.outcome) for one in rest] == [(job, "skipped")] * many
