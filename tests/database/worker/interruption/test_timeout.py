"""Tests for the effect of task timeouts on transactions, connections and concurrent jobs."""

import threading
from datetime import timedelta

import pytest
from django.db import connection, transaction

from django_leasequeue import clock
from django_leasequeue.jobs.errors.error_list import build_worker_lost_entry
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Cancelled, Failed, RetryLater, Succeeded
from django_leasequeue.states import Status
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.in_process import InProcessWorker
from django_leasequeue.worker.interruption.timeout import DeadlineThread, RunTimeLimit
from django_leasequeue.worker.reporting.drain import DrainProgress
from django_leasequeue.worker.run import runner
from django_leasequeue.worker.stopping import StopLevel
from django_leasequeue.worker.supervisor import killed_runs
from django_leasequeue.worker.supervisor.killed_runs import RunWithTimeout, TimedOutRun
from django_leasequeue.worker.supervisor.lease_table import HeldClaim, JobLease
from django_leasequeue.worker.supervisor.orphaned_jobs import OrphanedJobs
from tests.models import Effect
from tests.support.factories import JobFactory
from tests.support.helpers import DEADLINE, eventually, in_thread
from tests.support.job_rows import locked, row
from tests.support.task_runs import (
    TASK_NAME,
    claim,
    make_claimed_job,
    make_context,
    registered_task,
    run_atomic_task,
)
from tests.support.tasks import timeout_tasks
from tests.support.workers import options

pytestmark = pytest.mark.django_db(transaction=True)

TIMED_OUT = "django_leasequeue.exceptions.JobTimeout"
SHORT_TIMEOUT = 0.05


@pytest.fixture
def deadlines():
    instance = DeadlineThread()
    yield instance
    instance.close()


def context_with_timeout(job, deadlines):
    return JobContext(
        job, None, threading.Event(), RunTimeLimit(SHORT_TIMEOUT, deadlines)
    )


def busy_loop():
    until = clock.now() + DEADLINE
    while clock.now() < until:
        pass


# --- The task's own writes and connections


def test_atomic_task_that_times_out_is_rolled_back(deadlines):
    def write_then_loop():
        Effect.objects.create(name="written")
        busy_loop()

    JobFactory(task=TASK_NAME, args=[])
    job = claim()
    with registered_task(write_then_loop, atomic=True, timeout=SHORT_TIMEOUT):
        ended = run_atomic_task(job, context_with_timeout(job, deadlines), settle=None)
    assert ended.store_result is None
    assert ended.outcome.error["exception_class"] == TIMED_OUT
    assert not Effect.objects.exists()
    assert row(job)["status"] == Status.RUNNING


def test_atomic_task_that_returns_too_late_is_rolled_back():
    """No deadline thread interrupts the task in this test."""

    def write_too_late(context):
        Effect.objects.create(name="written")
        eventually(lambda: clock.now() > context.deadline)

    JobFactory(task=TASK_NAME, args=[])
    job = claim()
    with registered_task(
        write_too_late, atomic=True, timeout=SHORT_TIMEOUT, takes_context=True
    ):
        ended = run_atomic_task(job, context_with_timeout(job, None), settle=None)
    assert isinstance(ended.outcome, Failed)
    assert not Effect.objects.exists()


def test_next_job_gets_working_connections_after_a_timeout(
    deadlines, caplog, monkeypatch
):
    """The previous job was interrupted inside a transaction, possibly during a statement."""
    # Connect before the run. If the machine stalled and the interrupt arrived while
    # connecting, no thread could close that connection.
    monkeypatch.setitem(connection.settings_dict, "CONN_MAX_AGE", None)

    def count_for_ever():
        with transaction.atomic():
            Effect.objects.create(name="never committed")
            count()

    def count():
        until = clock.now() + DEADLINE
        with connection.cursor() as cursor:
            while clock.now() < until:
                cursor.execute("SELECT COUNT(*) FROM tests_effect")
                cursor.fetchall()

    def write():
        Effect.objects.create(name="good")

    with registered_task(count_for_ever, name="tests.counts", timeout=SHORT_TIMEOUT):
        for _ in range(20):
            job = make_claimed_job(task="tests.counts")
            connection.ensure_connection()
            outcome = runner.run_task(job, context_with_timeout(job, deadlines))
            assert outcome.error["exception_class"] == TIMED_OUT
            assert connection.connection is None
            assert not connection.in_atomic_block
    job = make_claimed_job()
    with registered_task(write):
        assert runner.run_task(job, make_context(job)) == Succeeded("null")
    assert [effect.name for effect in Effect.objects.all()] == ["good"]
    assert "also left a transaction open" not in caplog.text


def test_timeout_leaves_enclosing_transaction_intact(deadlines):
    """A job runs inside an enclosing transaction when a test runs it, for example."""

    def nest():
        with transaction.atomic():
            Effect.objects.create(name="inside")
            busy_loop()

    job = make_claimed_job()
    with transaction.atomic():
        Effect.objects.create(name="outside")
        with registered_task(nest, timeout=SHORT_TIMEOUT):
            runner.run_task(job, context_with_timeout(job, deadlines))
        assert [effect.name for effect in Effect.objects.all()] == ["outside"]


def test_in_process_worker_discards_late_result(announcement, settings):
    """The C call can't be interrupted, so it completes and the run then fails with a timeout."""
    settings.LEASEQUEUE = timeout_tasks.SETTINGS
    job = timeout_tasks.read_in_c.dispatch(announcement.path).job
    progress = DrainProgress()
    worker = InProcessWorker(options(threads=1), progress)
    with in_thread(worker.run) as running:
        announcement.wait()
        until = clock.now() + timeout_tasks.TIMEOUT_SECONDS
        eventually(lambda: clock.now() > until)
        assert row(job)["status"] == Status.RUNNING
        announcement.release()
        eventually(lambda: progress.counts)
        worker.stop.request(StopLevel.GRACEFUL, "the test is done")
        assert running.result() == 0
    values = row(job)
    assert progress.counts == {"failed": 1}
    assert (values["status"], values["attempts"]) == (Status.FAILED, 1)
    assert (values["result"], values["recoveries"]) == (None, 0)
    assert values["errors"][0]["exception_class"] == TIMED_OUT


# --- Settling on behalf of a killed process


def timed_out_run(job, wait=None):
    """Return a timed-out run of the job whose process was killed."""
    run = RunWithTimeout(job.processing_token, job.id, 30.0, clock.now() - 5.2, wait)
    return TimedOutRun(run, 35.2)


def settle_timed_out(job, wait=None):
    return timed_out_run(job, wait).store_timeout_outcome("default")[0].value


def test_killed_run_fails_the_job_and_counts_an_attempt():
    job = JobFactory(leased=True, claims=3, worker="host:1")
    verdict, killed = timed_out_run(job).store_timeout_outcome("default")
    assert verdict.value == "written"
    assert isinstance(killed.outcome, Failed)
    values = row(job)
    assert (values["status"], values["attempts"]) == (Status.FAILED, 1)
    assert (values["recoveries"], values["claims"]) == (0, 3)
    assert values["processing_token"] is None
    [error] = values["errors"]
    assert error["exception_class"] == TIMED_OUT
    assert error["message"] == (
        "The run took longer than its timeout of 30 s. It did not stop, so its process was "
        "killed after 35.2 s."
    )
    assert (error["attempt"], error["worker"]) == (1, "host:1")


def test_killed_run_is_retried_after_its_delay():
    before = [
        build_worker_lost_entry("before", attempt=1, worker="w", at=JobFactory().run_at)
    ]
    job = JobFactory(leased=True, attempts=1, max_attempts=3, errors=before)
    _, killed = timed_out_run(job, wait=60.0).store_timeout_outcome("default")
    assert isinstance(killed.outcome, RetryLater)
    job.refresh_from_db()
    assert (job.status, job.attempts) == (Status.PENDING, 2)
    assert [error["attempt"] for error in job.errors] == [1, 2]
    assert job.run_at - job.last_attempted_at > timedelta(seconds=60)


def test_error_has_the_current_database_time():
    """The error must not carry the time of the claim, which is long before the run ended."""
    job = JobFactory(leased=True)
    settle_timed_out(job)
    job.refresh_from_db()
    assert job.errors[0]["at"] > job.last_attempted_at.isoformat()


@pytest.mark.parametrize(
    "fields",
    [
        {"succeeded": True, "last_token": "own"},
        {"leased": True},
        {"scheduled": True},
    ],
    ids=["it ended at the last moment", "another worker has it", "it was released"],
)
def test_job_no_longer_held_by_the_killed_run_is_unchanged(fields):
    stale_job = JobFactory.build(leased=True)
    if fields.pop("last_token", None):
        fields["last_token"] = stale_job.processing_token
    job = JobFactory(**fields)
    before = row(job)
    stale_job.id = job.id
    assert settle_timed_out(stale_job) == "lost"
    assert row(job) == before


@pytest.mark.parametrize("outcome", [Succeeded("1"), Cancelled()])
def test_outcome_committed_late_by_the_killed_process_is_kept(monkeypatch, outcome):
    """The commit lands after the supervisor has read the row as running under the same token."""
    JobFactory()
    job, read = claim(), killed_runs.load_claimed_job

    def commit_late(*args, **kwargs):
        found = read(*args, **kwargs)
        Job.objects.settle([(job, outcome)])
        return found

    monkeypatch.setattr(killed_runs, "load_claimed_job", commit_late)
    run = RunWithTimeout(job.token, job.id, 30.0, clock.now() - 5.2, 60.0)
    verdict, _ = TimedOutRun(run, 35.2).store_timeout_outcome("default")
    assert verdict.value == "lost"
    assert row(job)["errors"] == []


def test_expired_lease_is_left_to_the_next_claim():
    job = JobFactory(expired=True)
    before = row(job)
    assert settle_timed_out(job) == "lost"
    assert row(job) == before


def test_cancel_request_takes_precedence_over_retry():
    job = JobFactory(leased=True, cancel_requested_at=JobFactory().run_at)
    verdict, killed = timed_out_run(job, wait=1.0).store_timeout_outcome("default")
    assert (verdict.value, killed.outcome) == ("written", Cancelled())
    assert row(job)["status"] == Status.CANCELLED


def orphaned_jobs(*jobs, late):
    """Return the orphaned jobs of a child that was killed because the `late` jobs timed out."""
    token = jobs[0].processing_token
    for job in jobs:
        job.processing_token = token
        job.save(update_fields=["processing_token"])
    terms = {job.id: JobLease(300.0, 30.0, clock.now()) for job in jobs}
    holding = HeldClaim(token, "child", 0.0, terms)
    return OrphanedJobs("child", [holding], None, [timed_out_run(job) for job in late])


def test_other_jobs_of_killed_child_are_released_uncounted():
    late, other_job = JobFactory(leased=True), JobFactory(leased=True, recoveries=1)
    release = orphaned_jobs(late, other_job, late=[late])
    release.release_jobs("default")
    assert release.are_all_released
    assert release.released_job_ids == {other_job.id}
    [killed] = release.pop_new_killed_runs()
    assert (killed.job_id, type(killed.outcome)) == (late.id, Failed)
    assert "in the same process" in release.release_reason
    values = row(other_job)
    assert (values["status"], values["attempts"]) == (Status.PENDING, 0)
    assert (values["recoveries"], values["errors"]) == (1, [])


def test_several_runs_may_time_out_together():
    jobs = [JobFactory(leased=True) for _ in range(2)]
    release = orphaned_jobs(*jobs, late=jobs)
    release.release_jobs("default")
    assert release.released_job_ids == set()
    killed = release.pop_new_killed_runs()
    assert {run.job_id for run in killed} == {job.id for job in jobs}
    assert release.pop_new_killed_runs() == []
    assert release.are_all_released


@pytest.mark.server
def test_locked_timed_out_job_is_not_released_with_the_others():
    if not connection.features.has_select_for_update:
        pytest.skip("SQLite has no row locks")
    late, other_job = JobFactory(leased=True), JobFactory(leased=True)
    release = orphaned_jobs(late, other_job, late=[late])
    with locked([late]) as unlock:
        release.release_jobs("default")
        assert not release.are_all_released
        assert row(late)["status"] == Status.RUNNING
        unlock()
        release.release_jobs("default")
    assert release.are_all_released
    assert row(late)["status"] == Status.FAILED
    assert row(other_job)["status"] == Status.PENDING
