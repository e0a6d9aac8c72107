"""Tests that the outcome a worker reports matches what happened to the job."""

import logging
import threading
from math import inf

import pytest
from django.db import IntegrityError, connection, transaction

from django_leasequeue import Discard, Snooze
from django_leasequeue.db import DatabaseNow
from django_leasequeue.exceptions import JobTimeout
from django_leasequeue.jobs.leases.claimed_job import group_by_lease_terms
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Cancelled
from django_leasequeue.signals import job_settled
from django_leasequeue.testing import run_jobs
from django_leasequeue.worker.in_process import InProcessWorker
from django_leasequeue.worker.reporting.drain import DrainProgress
from django_leasequeue.worker.run import atomic
from django_leasequeue.worker.run.runs import HeldRuns, Run
from django_leasequeue.worker.supervisor.killed_runs import RunWithTimeout, TimedOutRun
from tests.support.executor import ExecutorHarness
from tests.support.factories import JobFactory
from tests.support.helpers import DEADLINE, eventually, paused
from tests.support.job_rows import claim, row, temporary_task
from tests.support.task_runs import make_context, run_atomic_task
from tests.support.workers import options

pytestmark = pytest.mark.django_db(transaction=True)


def logged_warnings(caplog):
    return [
        record.getMessage()
        for record in caplog.records
        if record.levelno >= logging.WARNING
    ]


def test_expired_lease_does_not_end_the_wait_for_a_task_or_its_callbacks():
    JobFactory()
    [job] = claim()
    job.renewed_at = -inf
    run, held_runs = Run(job, None, make_context(job)), HeldRuns()
    held_runs.add([run])
    assert held_runs.has_work_to_finish()
    held_runs.mark_outcome_decided(run)
    assert not held_runs.has_work_to_finish()
    run.stored_outcome = Cancelled()
    assert held_runs.has_work_to_finish()


# --- An atomic task that has committed can't lose its lease


@pytest.fixture
def working():
    working = ExecutorHarness()
    yield working
    working.executor.close(60, 0)


@pytest.mark.parametrize("retention", [3600, 0])
@pytest.mark.parametrize("held_in", ["_on_commit", "callback"])
def test_no_lost_lease_is_reported_after_commit(
    working, retention, held_in, settings, caplog
):
    settings.LEASEQUEUE = {"RETENTION": retention}
    checked = []

    class Project:
        def callback(self, context):
            checked.append(context.check())

    def book(context):
        transaction.on_commit(lambda: Project().callback(context))

    with (
        temporary_task(
            book, name="tests.book", atomic=True, takes_context=True
        ) as task,
        paused(
            Project if held_in == "callback" else atomic.AtomicTaskRun, held_in
        ) as pause,
    ):
        task.dispatch()
        [job] = working.start_all()
        pause.wait()
        # Report the loss both ways: from the supervisor, and by the clock once renewals stop.
        working.running.notify_lease_lost(job.token, [job.id], "it is succeeded")
        working.running.notify_cancel_requested(job.token, [job.id])
        job.renewed_at -= 10 * job.lease
        working.running.log_expired_leases()
        pause.resume()
        assert working.wait_for_outcome(job) == "succeeded"
    assert (checked, logged_warnings(caplog)) == ([None], [])


def test_stop_during_on_commit_reports_success():
    working, called = ExecutorHarness(), []
    reached, go = threading.Event(), threading.Event()

    def book():
        transaction.on_commit(lambda: (reached.set(), go.wait(DEADLINE)))

    with temporary_task(
        book, name="tests.book", atomic=True, on_success=called.append
    ) as task:
        task.dispatch()
        [job] = working.start_all()
        assert reached.wait(DEADLINE)
        assert working.executor.abandon_running_jobs(release=True) == 0
        assert working.wait_for_outcome(job) == "succeeded"
        eventually(lambda: called and not working.running)
        assert working.executor.close(60, 0) == 1
        go.set()
        for thread in working.executor._thread_pool.threads:
            thread.join(DEADLINE)


def run_atomic(function):
    def settle(job, outcome):
        return Job.objects.settle([(job, outcome)], with_writes=True)[0]

    with temporary_task(function, name="tests.book", atomic=True) as task:
        task.dispatch()
        [job] = claim()
        context = make_context(job)
        return run_atomic_task(job, context, settle=settle), context


@pytest.mark.parametrize("retention", [3600, 0])
def test_error_in_earlier_on_commit_callback_is_not_failed_commit(retention, settings):
    settings.LEASEQUEUE = {"RETENTION": retention}

    def interrupted():
        raise JobTimeout

    def book():
        connection.run_on_commit.insert(0, (set(), interrupted, False))

    ended, context = run_atomic(book)
    assert ended.store_result is not None
    assert ended.outcome is context.committed


def test_lease_can_be_lost_again_after_failed_commit():
    def refuse():
        raise IntegrityError("a deferred constraint")

    # The worker restores the connection's attributes after the job.
    ended, context = run_atomic(lambda: setattr(connection, "_commit", refuse))
    assert connection._commit is not refuse
    context.lose("as the test asked")
    assert (ended.store_result, context.lease_lost) == (None, True)


# --- A cancel that overrides the run's outcome

CANCEL_REQUESTS = {
    "cancel": {"cancel_requested_at": DatabaseNow()},
    "supersede": {"superseded_by": 7},
}


@pytest.fixture
def settled_outcomes():
    seen = []

    def receive(sender, outcome, **kwargs):
        seen.append(outcome)

    job_settled.connect(receive)
    yield seen
    job_settled.disconnect(receive)


@pytest.mark.parametrize("is_atomic", [False, True])
@pytest.mark.parametrize(
    "asked, attempts, error",
    [
        ("cancel", 1, OSError("gone")),
        ("cancel", 2, OSError("gone")),
        ("cancel", 2, Discard("gone")),
        ("supersede", 2, OSError("gone")),
        ("supersede", 1, Snooze(60)),
    ],
)
def test_cancel_is_reported_consistently(
    working, settled_outcomes, asked, attempts, error, is_atomic, caplog
):
    called = []

    def work():
        raise error

    hooks = dict.fromkeys(("on_failure", "on_retry", "on_success"), called.append)
    with (
        temporary_task(work, name="tests.work", atomic=is_atomic, **hooks) as task,
        caplog.at_level("INFO", "django_leasequeue.worker"),
    ):
        task.using(max_attempts=attempts).dispatch()
        [job] = claim()
        Job.objects.update(**CANCEL_REQUESTS[asked])
        working.executor.start_jobs([job])
        # A drain's exit code depends on this outcome.
        assert working.wait_for_outcome(job) == "cancelled"
        eventually(lambda: not working.running)
    assert (row(job)["status"], called, settled_outcomes) == (
        "cancelled",
        [],
        [Cancelled()],
    )
    [counted] = working.executor.run_counter._stats_by_queue_and_task.values()
    assert counted.outcome_counts == {"cancelled": 1}
    assert logged_warnings(caplog) == []
    assert ("its run had failed" in caplog.text) is not isinstance(error, Snooze)


@pytest.mark.parametrize("asked", CANCEL_REQUESTS)
def test_run_jobs_does_not_raise_for_cancelled_timed_out_run(asked):
    def work(context):
        Job.objects.update(**CANCEL_REQUESTS[asked])
        context.limit.deadline = 0

    with temporary_task(
        work, name="tests.work", takes_context=True, timeout=600
    ) as task:
        task.using(max_attempts=1 if asked == "cancel" else 2).dispatch()
        [ran] = run_jobs()
    assert ran.word == ran.job.status == "cancelled"
    assert ran.job.errors[0]["exception_class"].endswith("JobTimeout")


@pytest.mark.parametrize("asked, wait", [("cancel", None), ("supersede", 1.0)])
def test_killed_run_is_reported_as_cancelled(asked, wait, caplog):
    job = JobFactory(leased=True, **CANCEL_REQUESTS[asked])
    run = RunWithTimeout(job.processing_token, job.pk, 1.0, 0.0, wait)
    _, killed = TimedOutRun(run, 2.0).store_timeout_outcome("default")
    assert (killed.outcome, row(job)["status"]) == (Cancelled(), "cancelled")
    assert logged_warnings(caplog) == []


@pytest.mark.parametrize("asked", CANCEL_REQUESTS)
def test_release_that_cancels_is_not_logged_as_rerun(asked, caplog):
    JobFactory.create_batch(2)
    kept, ended = jobs = claim()
    Job.objects.filter(pk=ended.id).update(**CANCEL_REQUESTS[asked])
    keeper = InProcessWorker(options(), DrainProgress(), register=False)._lease_keeper
    keeper.register_claim_token(kept.token, None)
    keeper.add_claimed_jobs(kept.token, group_by_lease_terms(jobs))
    keeper.release_jobs(None, None)
    keeper.start()
    assert keeper.close(DEADLINE)
    assert logged_warnings(caplog) == [
        f"Released: job {kept.id} (the worker is stopping).",
        f"Cancelled instead of being released: job {ended.id} (the worker is stopping).",
    ]


@pytest.mark.parametrize("asked", CANCEL_REQUESTS)
def test_recovery_that_cancels_is_logged_as_cancel(asked, caplog):
    job = JobFactory(expired=True, **CANCEL_REQUESTS[asked])
    with caplog.at_level("INFO", "django_leasequeue.jobs"):
        assert claim() == []
    assert [(record.job_id, record.change) for record in caplog.records] == [
        (job.pk, "cancelled")
    ]
