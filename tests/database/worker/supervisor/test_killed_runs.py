"""Tests for calling a killed run's callbacks in another child process."""

import json
import traceback
from datetime import timedelta

import pytest

from django_leasequeue.db import DatabaseNow
from django_leasequeue.exceptions import JobTimeout
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Cancelled, Failed, RetryLater
from django_leasequeue.worker.in_process import InProcessWorker
from django_leasequeue.worker.reporting.drain import DrainProgress
from django_leasequeue.worker.run.runs import KilledRun
from django_leasequeue.worker.stopping import StopLevel
from django_leasequeue.worker.supervisor.killed_runs import RunWithTimeout, TimedOutRun
from tests.support.executor import ExecutorHarness
from tests.support.factories import JobFactory
from tests.support.helpers import eventually
from tests.support.job_rows import temporary_task
from tests.support.workers import options

pytestmark = pytest.mark.django_db(transaction=True)

ERROR = {"attempt": 3, "worker": "host:killed", "message": "x" * 1000}


def round_trip(killed):
    """Return the KilledRun as it arrives after being sent through the pipe as JSON."""
    return KilledRun.from_message(json.loads(json.dumps(killed.to_message())))


@pytest.mark.parametrize(
    "outcome", [Failed(ERROR), RetryLater(timedelta(seconds=1.5), ERROR), Cancelled()]
)
def test_outcome_survives_message_round_trip(outcome):
    killed = round_trip(KilledRun(7, 2, outcome))
    assert (killed.job_id, killed.round, killed.outcome) == (7, 2, outcome)


@pytest.fixture
def working():
    working = ExecutorHarness()
    yield working
    working.executor.close(60, 0)


def run_callbacks_for(working, killed):
    """Make the executor call the killed run's callbacks, and wait until they finish."""
    working.running.add_killed_run(round_trip(killed))
    # Until its callbacks finish, the run counts as running, so a drain or a shutdown waits.
    assert len(working.running) == 1
    working.executor.queue_callbacks_for_killed_runs()
    eventually(lambda: not len(working.running))


def test_callback_receives_killed_run(working):
    called = []
    with temporary_task(lambda: None, name="example.slow", on_failure=called.append):
        job = JobFactory(
            task="example.slow", args=[1], meta={"by": 3}, failed=True, attempts=9
        )
        run_callbacks_for(working, KilledRun(job.pk, 1, Failed(ERROR)))
    [ended] = called
    assert (ended.job_id, ended.task, ended.error) == (job.pk, "example.slow", ERROR)
    assert (ended.args, ended.meta, ended.retry_in) == ([1], {"by": 3}, None)
    assert (ended.attempt, ended.worker) == (3, "host:killed")


@pytest.mark.parametrize("retry_delay", [None, 5.0])
def test_callback_of_killed_run_handles_a_timeout(working, retry_delay):
    seen = []

    def record(ended):
        seen.append((ended.exception, traceback.format_exc()))

    callbacks = {"on_failure": record, "on_retry": record}
    with temporary_task(lambda: None, name="example.slow", timeout=1, **callbacks):
        job = JobFactory(task="example.slow", leased=True)
        run = RunWithTimeout(job.processing_token, job.pk, 1.0, 0.0, retry_delay)
        stack = [[__file__, 1, "fetch", "shop"]]
        run = run.with_overdue_report({"stack": stack, "log": {}})
        _, killed = TimedOutRun(run, 6.0).store_timeout_outcome("default")
        run_callbacks_for(working, killed)
    [(exception, text)] = seen
    assert type(exception) is JobTimeout
    assert (exception.timeout, exception.killed_after) == (1, 6)
    assert f'File "{__file__}", line 1, in fetch' in text


@pytest.mark.parametrize("retry_delay", [None, 5.0])
def test_error_has_the_stack_and_log_that_the_child_reported(retry_delay):
    job = JobFactory(leased=True)
    report = {"stack": [[__file__, 1, "fetch", "shop"]], "log": {"log": ["record"]}}
    run = RunWithTimeout(job.processing_token, job.pk, 1.0, 0.0, retry_delay)
    TimedOutRun(run.with_overdue_report(report), 6.0).store_timeout_outcome("default")
    [error] = Job.objects.get().errors
    assert f'File "{__file__}", line 1, in fetch\n    """Tests' in error["traceback"]
    assert error["log"] == ["record"]


@pytest.mark.parametrize("delay, status", [(5.0, "pending"), (7200.0, "failed")])
def test_killed_run_is_retried_only_before_the_expiry(delay, status):
    job = JobFactory(leased=True, expires_at=DatabaseNow(3600))
    run = RunWithTimeout(job.processing_token, job.pk, 1.0, 0.0, delay)
    TimedOutRun(run, 6.0).store_timeout_outcome("default")
    assert Job.objects.get().status == status


def test_logged_failure_has_task_frame_in_traceback(caplog):
    """The supervisor logs a traceback although no exception was raised in its process."""
    with temporary_task(lambda: None, name="example.slow"):
        job = JobFactory(task="example.slow", leased=True)
        run = RunWithTimeout(job.processing_token, job.pk, 1.0, 0.0, None)
        TimedOutRun(run, 2.0).store_timeout_outcome("default")
    [record] = [one for one in caplog.records if one.exc_info]
    kind, _, start = record.exc_info
    assert (kind, record.job_id) == (JobTimeout, job.pk)
    assert start.tb_frame.f_code.co_filename == __file__


@pytest.mark.parametrize("more", [{"next_args": [2], "next_kwargs": {}}, {}])
def test_callback_gets_no_arguments_of_later_round(working, more):
    called = []
    with temporary_task(
        lambda *args: None, name="example.slow", on_retry=called.append
    ):
        job = JobFactory(
            task="example.slow", args=[1], meta={"by": 3}, leased=True, max_attempts=3
        )
        Job.objects.filter(pk=job.pk).update(rerun=True, **more)
        run = RunWithTimeout(job.processing_token, job.pk, 1.0, 0.0, 5.0)
        _, killed = TimedOutRun(run, 2.0).store_timeout_outcome("default")
        run_callbacks_for(working, killed)
    [ended] = called
    assert (ended.args, ended.kwargs, ended.meta) == (None, None, {"by": 3})
    assert (ended.attempt, ended.retry_in) == (1, timedelta(seconds=5))


def test_stopping_worker_calls_callbacks_of_known_killed_runs():
    called = []
    worker = InProcessWorker(options(), DrainProgress())
    worker._held_runs.add_killed_run(
        KilledRun(JobFactory(task="example").pk, 1, Failed(ERROR))
    )
    worker.stop.request(StopLevel.GRACEFUL, "the test says so")
    with temporary_task(lambda: None, name="example", on_failure=called.append):
        assert worker.run() == 0
    assert len(called) == 1


def test_missing_row_or_unknown_task_has_no_callbacks(working, caplog):
    run_callbacks_for(
        working, KilledRun(JobFactory(task="renamed").pk, 1, Failed(ERROR))
    )
    run_callbacks_for(working, KilledRun(987_654_321, 1, Failed(ERROR)))
    assert not [record for record in caplog.records if record.exc_info]


def test_unreadable_row_does_not_end_thread(working, monkeypatch, caplog):
    monkeypatch.setattr(
        "django_leasequeue.worker.run.stored_runs.load_claimed_job", None
    )
    for number in (1, 2):
        run_callbacks_for(working, KilledRun(number, 1, Failed(ERROR)))
    messages = [record.getMessage() for record in caplog.records if record.exc_info]
    assert [line.split(":")[0] for line in messages] == ["Job 1", "Job 2"]


def test_killed_run_reported_during_close_is_handled_or_logged(caplog):
    called, working = [], ExecutorHarness()
    late = KilledRun(987_654_321, 1, Failed(ERROR))

    def call(ended):
        called.append(ended.job_id)
        working.running.add_killed_run(late)

    with temporary_task(lambda: None, name="example", on_failure=call):
        job = JobFactory(task="example")
        working.running.add_killed_run(KilledRun(job.pk, 1, Failed(ERROR)))
        working.executor.close(60, 0)
    assert called == [job.pk]
    [text] = [r.getMessage() for r in caplog.records if "callbacks" in r.getMessage()]
    assert text == (
        "The worker is stopping, so callbacks are not called (job 987654321)."
    )
