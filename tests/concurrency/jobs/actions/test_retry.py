"""Tests for manual retry() racing with retries, dispatches, prunes and row locks."""

import contextlib

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, transaction

from django_leasequeue import db, dedup
from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.actions import retry as retry_module
from django_leasequeue.jobs.actions.retry import _retry_batch
from django_leasequeue.jobs.dispatch import dedup_takeover
from django_leasequeue.jobs.rows import batching
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.admin.action_requests import perform_action
from tests.support.callers import caller
from tests.support.factories import JobFactory
from tests.support.helpers import (
    DEADLINE,
    failing_statements,
    in_thread,
    paused,
    run_together,
    together,
)
from tests.support.job_rows import (
    deadlock_error,
    isolation,
    lock_timeout_error,
    locked,
    row,
    table,
)
from tests.tasks import add

requires_row_locks = pytest.mark.skipif(
    "not connection.features.has_select_for_update",
    reason="SQLite has no row locks",
)
DEDUP_JOB_FIELDS = {"task": add.name, "dedup_hold": "finished"}


def create_job_with_released_dedup_id(**fields):
    """Create a failed job that has released its dedup id."""
    return JobFactory(failed=True, **DEDUP_JOB_FIELDS, released_dedup_id="k", **fields)


def retry(*jobs):
    result = Job.objects.filter(pk__in=[job.pk for job in jobs]).retry(outdated=True)
    return {kind: ids for kind, ids in result._asdict().items() if ids}


def dispatch():
    return add.using(dedup="k").dispatch(1, 2)


# --- Racing with another retry


@pytest.mark.parametrize("kind", ["with its id", "without"])
def test_concurrent_retries_retry_the_job_once(kind):
    for _ in range(5):
        job = (
            create_job_with_released_dedup_id()
            if kind == "without"
            else JobFactory(failed=True, dedup_id="k")
        )
        results = together(4, lambda number, job=job: retry(job))
        assert results.count({"retried": {job.pk}}) == 1
        others = [result for result in results if "retried" not in result]
        assert all(set(result) <= {"unfinished", "busy"} for result in others)
        after = row(job)
        assert (after["status"], after["events"].count("retried")) == ("pending", 1)
        assert after["dedup_id"] == "k"
        Job.objects.all().delete()


@pytest.mark.parametrize("holder", [None, "finished"])
def test_concurrent_retries_of_jobs_sharing_dedup_id(holder):
    for _ in range(5):
        jobs = [create_job_with_released_dedup_id() for _ in range(4)]
        if holder:
            JobFactory(succeeded=True, **DEDUP_JOB_FIELDS, dedup_id="k")
        results = together(4, lambda number, jobs=jobs: retry(jobs[number]))
        retried = [result["retried"] for result in results if "retried" in result]
        assert len(retried) == 1
        (winner,) = retried[0]
        rows = table()
        pending = [pk for pk, job in rows.items() if job["status"] == "pending"]
        assert pending == [winner]
        assert rows[winner]["dedup_id"] == "k"
        Job.objects.all().delete()


@requires_row_locks
def test_locked_row_is_skipped():
    """Locked and deleted jobs are reported, and the remaining job is retried."""
    held, gone, free = (JobFactory(failed=True) for _ in range(3))
    finished = create_job_with_released_dedup_id()
    before = row(held), row(finished)
    with locked([held, finished]):
        original = _retry_batch

        def removed_meanwhile(selection, ids, *more):
            Job.objects.filter(pk=gone.pk).delete()
            return original(selection, ids, *more)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(retry_module, "_retry_batch", removed_meanwhile)
            assert retry(held, gone, free, finished) == {
                "retried": {free.pk},
                "busy": {held.pk, finished.pk},
                "gone": {gone.pk},
            }
    assert (row(held), row(finished)) == before


@requires_row_locks
def test_retry_does_not_wait_for_locked_holder():
    """The finished job no longer holds the dedup id, but another transaction has it locked."""
    job, holder = (
        create_job_with_released_dedup_id(),
        JobFactory(succeeded=True, **DEDUP_JOB_FIELDS, dedup_id="k"),
    )
    before = table()
    with locked([holder]):
        assert retry(job) == {"busy": {job.pk}}
    assert table() == before


@requires_row_locks
def test_running_holder_is_not_locked():
    """The conflict is reported without a lock, so a slow caller can't block the worker."""
    job, holder = (
        create_job_with_released_dedup_id(),
        JobFactory(leased=True, **DEDUP_JOB_FIELDS, dedup_id="k"),
    )
    with transaction.atomic():
        assert retry(job) == {"conflicts": {job.pk: holder.pk}}
        with caller() as other:
            other.begin()
            other.do(Job.objects.select_for_update(nowait=True).get, pk=holder.pk)


# --- Racing with a dispatch


def test_either_retry_or_dispatch_gets_dedup_id():
    """The faster call gets the dedup id, and the slower one reports the winning job."""
    for _ in range(10):
        job = create_job_with_released_dedup_id()
        result, (dispatched, outcome) = run_together([lambda j=job: retry(j), dispatch])
        if outcome == "skipped":
            assert result == {"retried": {job.pk}}
            assert dispatched == job
        else:
            assert result == {"conflicts": {job.pk: dispatched.pk}}
        held = Job.objects.filter(dedup_id="k").values_list("pk", flat=True)
        assert list(held) == [dispatched.pk]
        Job.objects.all().delete()


@requires_row_locks
def test_dispatch_is_skipped_if_holder_is_retried_meanwhile():
    """The dispatch was about to take over the dedup id, but the retried job holds it again."""
    job = JobFactory(failed=True, **DEDUP_JOB_FIELDS, dedup_id="k")
    with paused(db, "lock_rows_still_matching") as pause, in_thread(dispatch) as other:
        pause.wait()
        assert retry(job) == {"retried": {job.pk}}
        pause.resume()
        assert other.result() == (job, "skipped")


def test_dispatch_takes_dedup_id_before_retry_locks_job():
    """The job had its dedup id when selected but has lost it by the time it is locked."""
    job = JobFactory(failed=True, **DEDUP_JOB_FIELDS, dedup_id="k")
    with (
        paused(retry_module, "_retry_batch") as pause,
        in_thread(lambda: retry(job)) as other,
    ):
        pause.wait()
        new, outcome = dispatch()
        assert outcome == "added"
        pause.resume()
        assert other.result() == {"conflicts": {job.pk: new.pk}}
    assert row(job)["status"] == "failed"


@requires_row_locks
def test_dispatch_between_holder_lookup_and_update():
    """The unique constraint rejects the UPDATE, and the next pass finds the new holder."""
    job = create_job_with_released_dedup_id()
    with (
        paused(dedup_takeover, "acquire_dedup_id", after=True) as pause,
        in_thread(lambda: retry(job)) as retrier,
    ):
        pause.wait()
        new, outcome = dispatch()
        assert outcome == "added"
        pause.resume()
        assert retrier.result() == {"conflicts": {job.pk: new.pk}}
    assert row(job)["status"] == "failed"


@requires_row_locks
@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_retry_waits_for_uncommitted_dispatch(end):
    job = create_job_with_released_dedup_id()
    with caller() as rival, caller() as retrier:
        rival.begin()
        new = rival.do(dispatch).job
        result = retrier.start(retry, job)
        retrier.wait_until_blocked()
        getattr(rival, end)()
        expected = {
            "commit": {"conflicts": {job.pk: new.pk}},
            "rollback": {"retried": {job.pk}},
        }
        assert result.result(DEADLINE) == expected[end]


@requires_row_locks
def test_job_is_busy_if_conflicting_dispatch_never_commits(monkeypatch):
    monkeypatch.setattr(batching, "RETRY_SECONDS", 0.2)
    job, other = create_job_with_released_dedup_id(), JobFactory(failed=True)
    options = {"innodb_lock_wait_timeout": 1} if connection.vendor == "mysql" else {}
    with caller() as rival, caller(**options) as retrier:
        rival.begin()
        rival.do(dispatch)
        expected = {"retried": {other.pk}, "busy": {job.pk}}
        assert retrier.do(retry, job, other) == expected


@requires_row_locks
def test_holder_hidden_by_callers_snapshot():
    job = create_job_with_released_dedup_id()
    with isolation("repeatable read"), transaction.atomic():
        assert Job.objects.count() == 1
        with caller() as rival:
            rival.do(dispatch)
        assert retry(job) == {"conflicts": {job.pk: None}}
        # The transaction is still usable.
        JobFactory()
    assert Job.objects.pending().count() == 2


@pytest.mark.skipif(
    "connection.vendor != 'mysql'",
    reason="Other databases reject a write to a row that changed after the snapshot",
)
def test_holder_finished_after_callers_snapshot():
    """The locking read shows that the holder has finished, although the snapshot doesn't."""
    job, holder = (
        create_job_with_released_dedup_id(),
        JobFactory(leased=True, **DEDUP_JOB_FIELDS, dedup_id="k"),
    )
    ended = {"status": "succeeded", "finished_at": DatabaseNow()}
    free = {"processing_token": None, "processing_until": None}
    hidden = isolation("repeatable read", read_past_snapshot=True)
    with hidden, transaction.atomic():
        assert Job.objects.count() == 2
        with caller() as worker:
            queryset = Job.objects.filter(pk=holder.pk)
            worker.do(lambda: queryset.update(**ended, **free))
        assert retry(job) == {"retried": {job.pk}}
    assert row(holder)["released_dedup_id"] == "k"


# --- Racing with a prune


def create_old_job(**fields):
    return JobFactory(failed=True, finished_at=DatabaseNow(-90 * 86400), **fields)


def test_job_retried_during_prune_is_kept():
    """The job is retried between the prune's SELECT and its DELETE."""
    job, other = create_old_job(), create_old_job()
    with paused(db, "delete_jobs") as pause, in_thread(Job.objects.prune) as pruner:
        pause.wait()
        assert retry(job) == {"retried": {job.pk}}
        pause.resume()
        assert pruner.result() == {"failed": 1}
    assert row(job)["status"] == "pending"
    assert row(other) is None


def test_job_pruned_during_retry_is_reported_gone():
    job = create_old_job(dedup_id="k")
    with (
        paused(retry_module, "_retry_batch") as pause,
        in_thread(lambda: retry(job)) as retrier,
    ):
        pause.wait()
        assert Job.objects.prune() == {"failed": 1}
        pause.resume()
        assert retrier.result() == {"gone": {job.pk}}


@requires_row_locks
def test_holder_pruned_during_retry():
    """The holder's row is deleted while the retry is taking over its dedup id."""
    job, holder = (
        create_job_with_released_dedup_id(),
        create_old_job(**DEDUP_JOB_FIELDS, dedup_id="k"),
    )
    with (
        paused(dedup, "holds_dedup_id") as pause,
        in_thread(lambda: retry(job)) as retrier,
    ):
        pause.wait()
        assert Job.objects.prune() == {"failed": 1}
        pause.resume()
        assert retrier.result() == {"busy": {job.pk}}
    assert row(holder) is None
    assert retry(job) == {"retried": {job.pk}}


# --- Transient errors


@pytest.mark.parametrize("match", ["UPDATE", "dedup_id"])
def test_transient_error_is_retried(match):
    jobs = create_job_with_released_dedup_id(), JobFactory(failed=True, dedup_id="b")
    for nth in range(2):
        with failing_statements(deadlock_error, match=match) as refused:
            result = retry(jobs[nth])
        assert refused
        assert result == {"retried": {jobs[nth].pk}}


def test_lock_wait_timeout_is_reported_as_busy(monkeypatch):
    monkeypatch.setattr(batching, "RETRY_SECONDS", 0.0)
    if connection.vendor == "sqlite":
        pytest.skip("SQLite has no row locks")
    job = create_job_with_released_dedup_id()
    taking = f"SET {connection.ops.quote_name('dedup_id')}"
    with failing_statements(lock_timeout_error, match=taking, times=99) as refused:
        assert retry(job) == {"busy": {job.pk}}
    assert refused
    assert row(job)["status"] == "failed"


# --- Racing with a worker


@pytest.mark.parametrize(
    ("way", "newest"),
    [
        *((way, "failed") for way in ("retry", "resume", "command", "admin")),
        ("retry", "released"),
        ("retry", "pending"),
    ],
)
def test_older_duplicate_stays_failed_if_newest_finishes_meanwhile(
    way, newest, request, monkeypatch
):
    monkeypatch.setattr(batching, "BATCH_SIZE", 1)
    client = way == "admin" and request.getfixturevalue("admin_client")
    old = create_job_with_released_dedup_id()
    column = "released_dedup_id" if newest == "released" else "dedup_id"
    new = JobFactory(
        failed=newest != "pending", args=[1, 2], **DEDUP_JOB_FIELDS, **{column: "k"}
    )

    def act():
        if way == "admin":
            perform_action(client, "retry", old, new)
        elif way == "command":
            with contextlib.suppress(CommandError):
                call_command("jobs", "retry", "--status=failed", "--yes")
        else:
            options = {"outdated": True} if newest == "released" else {}
            result = getattr(Job.objects.all(), way)(**options)
            assert result.conflicts == {old.pk: new.pk}

    step = "_retry_job_without_dedup_id" if newest == "released" else "_retry_batch"
    with paused(retry_module, step, after=True) as pause, in_thread(act) as acting:
        pause.wait()
        run_jobs()
        pause.resume()
        acting.result(DEADLINE)
    assert [row(job)["status"] for job in (old, new)] == ["failed", "succeeded"]


@requires_row_locks
def test_older_duplicate_does_not_overtake_a_locked_one():
    old, new = (create_job_with_released_dedup_id() for _ in range(2))
    with locked([new]):
        assert retry(old, new) == {"busy": {old.pk, new.pk}}
