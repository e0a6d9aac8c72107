"""Tests that callbacks and job_settled receivers run only after an outcome is stored."""

import sys
import threading
from contextlib import contextmanager
from datetime import timedelta

import pytest
from django.db import transaction

from django_leasequeue import Retry, Snooze
from django_leasequeue.backoff import Fixed
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Cancelled, RetryLater, Succeeded
from django_leasequeue.signals import job_settled
from django_leasequeue.states import Status
from django_leasequeue.worker import threads
from django_leasequeue.worker.run import atomic, callbacks
from django_leasequeue.worker.stopping import StopLevel
from tests.support.executor import ExecutorHarness
from tests.support.factories import JobFactory
from tests.support.helpers import eventually
from tests.support.job_rows import claim, deadlock_error, row, temporary_task
from tests.support.workers import expire_leases

pytestmark = pytest.mark.django_db(transaction=True)

# Recorded callback calls, as (option name, EndedRun, job status at that time).
CALLBACK_CALLS = []


@pytest.fixture(autouse=True)
def clear_callback_calls():
    CALLBACK_CALLS.clear()


@pytest.fixture
def working():
    working = ExecutorHarness()
    yield working
    working.executor.close(60, 0)


@pytest.fixture
def errors(caplog):
    """Return a function listing logged worker exceptions, other than job failures."""
    return lambda: [
        record.getMessage()
        for record in caplog.records
        if record.name == "django_leasequeue.worker"
        and record.exc_info
        and not hasattr(record, "outcome")
    ]


def recording_callback(option):
    def note(ended):
        status = Job.objects.filter(pk=ended.job_id).values_list("status", flat=True)
        CALLBACK_CALLS.append((option, ended, status.first()))

    return note


def by_path(ended):
    recording_callback("by path")(ended)


async def by_coroutine(ended):
    CALLBACK_CALLS.append(("by coroutine", ended, (await Job.objects.aget()).status))


ALL_CALLBACKS = {
    option: recording_callback(option)
    for option in ("on_success", "on_failure", "on_retry")
}


@contextmanager
def connected_receivers(*receivers):
    for receiver in receivers:
        job_settled.connect(receiver)
    try:
        yield
    finally:
        for receiver in receivers:
            job_settled.disconnect(receiver)


def wait_for_callbacks(working):
    """Wait until all runs and callbacks have finished, and return the recorded calls."""
    eventually(lambda: not len(working.running))
    return CALLBACK_CALLS


def echo(value):
    return value


async def async_echo(value):
    return value


def fail(value):
    raise ValueError(value)


async def async_fail(value):
    raise ValueError(value)


for_each_task_type = pytest.mark.parametrize(
    ("good", "bad", "given"),
    [
        (echo, fail, {}),
        (async_echo, async_fail, {}),
        (echo, fail, {"atomic": True, "timeout": 60}),
    ],
    ids=["plain", "async", "atomic"],
)


@for_each_task_type
def test_on_success(working, good, bad, given):
    with temporary_task(good, name="example.good", **ALL_CALLBACKS, **given) as task:
        job = task.using(meta={"by": 3}).dispatch("x").job
        working.start_all()
        [(option, ended, status)] = wait_for_callbacks(working)
    assert (option, status) == ("on_success", Status.SUCCEEDED)
    assert (ended.job_id, ended.task, ended.queue) == (
        job.pk,
        "example.good",
        "default",
    )
    assert (ended.args, ended.kwargs, ended.meta) == (["x"], {}, {"by": 3})
    assert (ended.attempt, ended.worker) == (1, "host:1")
    assert (ended.result, ended.error, ended.retry_in) == ("x", None, None)


@for_each_task_type
def test_on_retry_then_on_failure(working, good, bad, given):
    given = {"max_attempts": 2, "backoff": Fixed(0, jitter=0), **given}
    with temporary_task(bad, name="example.bad", **ALL_CALLBACKS, **given) as task:
        job = task.dispatch("first").job
        working.start_all()
        eventually(lambda: not len(working.running))
        working.start_all()
        called = wait_for_callbacks(working)
    retry, failure = called
    assert [retry[0], failure[0]] == ["on_retry", "on_failure"]
    assert [retry[2], failure[2]] == [Status.PENDING, Status.FAILED]
    assert (retry[1].attempt, retry[1].retry_in) == (1, timedelta(0))
    assert (failure[1].attempt, failure[1].retry_in) == (2, None)
    assert [retry[1].error, failure[1].error] == row(job)["errors"]
    assert failure[1].error["message"] == "first"


@pytest.mark.parametrize("callback", [by_coroutine, f"{__name__}.by_path"])
@pytest.mark.parametrize("function", [echo, async_echo])
def test_callback_may_be_coroutine_or_dotted_path(working, function, callback):
    with temporary_task(function, on_success=callback) as task:
        task.dispatch("x")
        working.start_all()
        [(_, ended, status)] = wait_for_callbacks(working)
    assert (ended.result, status) == ("x", Status.SUCCEEDED)


def test_no_callback_for_snooze_or_cancel(working):
    def snooze(value):
        raise Snooze(60)

    def discarded(value):
        raise Retry(60)

    with temporary_task(snooze, name="example.snooze", **ALL_CALLBACKS) as task:
        task.dispatch(1)
        working.start_all()
        assert wait_for_callbacks(working) == []
    # A retry after a cancel request ends the job as cancelled.
    with temporary_task(
        discarded, name="example.retry", max_attempts=9, **ALL_CALLBACKS
    ) as task:
        job = task.dispatch(1).job
        jobs = claim()
        Job.objects.filter(pk=job.pk).update(cancel_requested_at=DatabaseNow())
        with connected_receivers(settled := SettledRecorder()):
            working.executor.start_jobs(jobs)
            assert working.wait_for_outcome(job) == "cancelled"
            assert wait_for_callbacks(working) == []
    assert settled.calls == [(Job, job.pk, Cancelled())]
    assert row(job)["status"] == Status.CANCELLED


def test_no_callback_for_run_rolled_back_by_deadlock(working, monkeypatch):
    """The job runs again without using up an attempt."""

    def undone(attempt):
        raise deadlock_error()

    monkeypatch.setattr(atomic.AtomicTaskRun, "_call_task_and_store_success", undone)
    with (
        temporary_task(
            echo, name="example.atomic", atomic=True, timeout=60, **ALL_CALLBACKS
        ) as task,
        connected_receivers(settled := SettledRecorder()),
    ):
        job = task.dispatch(1).job
        working.start_all()
        assert working.wait_for_outcome(job) == "to be retried"
        assert wait_for_callbacks(working) == []
    [(_, _, outcome)] = settled.calls
    assert (type(outcome), outcome.counted) == (RetryLater, False)
    assert (row(job)["status"], row(job)["attempts"]) == (Status.PENDING, 0)


class SettledRecorder:
    """A job_settled receiver that records its calls."""

    def __init__(self):
        self.calls = []

    def __call__(self, sender, claimed, outcome, **kwargs):
        self.calls.append((sender, claimed.id, outcome))


@pytest.mark.parametrize("given", [{}, {"atomic": True, "timeout": 60}])
@pytest.mark.parametrize("function", [echo, fail])
def test_worker_with_lost_lease_calls_no_callbacks(working, function, given):
    """Only the worker that took over the job calls callbacks and receivers."""
    with temporary_task(function, name="example.any", **ALL_CALLBACKS, **given) as task:
        job = task.dispatch("x").job
        stale = claim()
        expire_leases(Job.objects.all())
        [taken] = claim()
        with connected_receivers(settled := SettledRecorder()):
            working.executor.start_jobs(stale)
            assert working.wait_for_outcome(job) == "lost"
            assert wait_for_callbacks(working) == settled.calls == []
            working.executor.start_jobs([taken])
            [(_, ended, _)] = wait_for_callbacks(working)
    assert len(settled.calls) == 1
    assert ended.job_id == job.pk


def test_on_failure_is_called_for_poison_job(working):
    with temporary_task(echo, name="example.poison", **ALL_CALLBACKS):
        JobFactory(task="example.poison", args=["x"], recoveries=99, lost_alone=99)
        working.start_all()
        [(option, ended, status)] = wait_for_callbacks(working)
    assert (option, status) == ("on_failure", Status.FAILED)
    assert ended.error["exception_class"].endswith("WorkersLost")


def test_callbacks_for_uncallable_jobs(working):
    """An unknown task has no callbacks. Malformed arguments are passed as None."""
    with temporary_task(echo, name="example.give", **ALL_CALLBACKS):
        JobFactory(task="example.give", args={"not": "a list"})
        JobFactory(task="renamed.task")
        working.start_all()
        [(option, ended, _)] = wait_for_callbacks(working)
    assert (option, ended.args, ended.kwargs) == ("on_failure", None, {})


def test_callback_runs_for_deleted_job(working):
    with temporary_task(
        echo, name="example.gone", retention=0, **ALL_CALLBACKS
    ) as task:
        task.dispatch("x")
        working.start_all()
        [(option, ended, status)] = wait_for_callbacks(working)
    assert (option, ended.result, status) == ("on_success", "x", None)
    assert not Job.objects.exists()


# --- Errors


def raising_callback(error):
    def callback(ended):
        transaction.atomic().__enter__()
        raise error

    return callback


async def async_exit_callback(ended):
    sys.exit("enough")


async def async_failing_callback(ended):
    raise ValueError("a failure")


@pytest.mark.parametrize(
    ("callback", "kind"),
    [
        (raising_callback(ValueError("a failure")), "ValueError"),
        (raising_callback(SystemExit(3)), "SystemExit"),
        (async_failing_callback, "ValueError"),
        (async_exit_callback, "RuntimeError"),
        ("surely_not_installed.notify", "ModuleNotFoundError"),
    ],
    ids=["error", "exit", "async", "async exit", "not there"],
)
def test_callback_exception_does_not_affect_job(working, callback, kind, errors):
    options = dict.fromkeys(ALL_CALLBACKS, callback)
    with (
        temporary_task(echo, name="example.good", **options) as good,
        temporary_task(fail, **options) as bad,
    ):
        for _ in range(2):
            jobs = [good.dispatch("x").job, bad.dispatch("x").job]
            working.start_all()
            wait_for_callbacks(working)
            states = [row(job)["status"] for job in jobs]
            assert states == [Status.SUCCEEDED, Status.FAILED]
            assert row(jobs[0])["result"] == "x"
            for job, option in zip(jobs, ("on_success", "on_failure"), strict=True):
                [line] = [line for line in errors() if f"Job {job.pk} " in line]
                assert f"its callback {option} raised {kind};" in line


def test_receiver_exception_does_not_affect_job_or_other_receivers(working, errors):
    def broken(**kwargs):
        transaction.atomic().__enter__()
        raise ValueError("in a receiver")

    with (
        temporary_task(echo, name="example.give") as task,
        connected_receivers(broken, settled := SettledRecorder()),
    ):
        first, second = (task.dispatch(n).job for n in (1, 2))
        working.start_all()
        wait_for_callbacks(working)
    assert sorted(settled.calls) == [
        (Job, first.pk, Succeeded("1")),
        (Job, second.pk, Succeeded("2")),
    ]
    assert [row(job)["status"] for job in (first, second)] == [Status.SUCCEEDED] * 2
    for job in (first, second):
        [line] = [line for line in errors() if f"Job {job.pk} " in line]
        assert "in job_settled" in line and "raised ValueError" in line


def test_receiver_calling_exit_does_not_end_thread(working, errors):
    def leave(**kwargs):
        sys.exit("a receiver had enough")

    with temporary_task(echo, **ALL_CALLBACKS) as task, connected_receivers(leave):
        for n in range(3):
            task.dispatch(n)
            working.start_all()
            eventually(lambda: not len(working.running))
    assert len(CALLBACK_CALLS) == 3
    assert len(errors()) == 3


# --- Slow callbacks


class BlockingCallback:
    """A callback that blocks until the test releases it."""

    def __init__(self):
        self.entered, self.proceed = threading.Semaphore(0), threading.Event()

    def __call__(self, ended):
        self.entered.release()
        assert self.proceed.wait(60)


@pytest.fixture
def blocking_callback():
    held = BlockingCallback()
    yield held
    held.proceed.set()


def test_slow_callback_does_not_delay_outcomes(working, blocking_callback):
    """A slow callback blocks neither other outcomes nor the job's thread.

    The run counts as unfinished meanwhile, so that a shutdown waits for it.
    """
    with temporary_task(echo, on_success=blocking_callback) as task:
        first = task.dispatch(1).job
        working.start_all()
        assert blocking_callback.entered.acquire(timeout=60)
        second = task.dispatch(2).job
        working.start_all()
        assert [working.wait_for_outcome(job) for job in (first, second)] == [
            "succeeded"
        ] * 2
        assert row(second)["status"] == Status.SUCCEEDED
        assert len(working.running) == 2
        assert working.executor.get_max_jobs_to_claim() >= 1
        before = len(working.wakeups)
        blocking_callback.proceed.set()
        wait_for_callbacks(working)
        eventually(lambda: len(working.wakeups) > before)


def test_too_many_slow_callbacks_pause_claims(working, blocking_callback, monkeypatch):
    monkeypatch.setattr(callbacks, "_MAX_RUNS_WITH_PENDING_CALLBACKS", 2)
    with temporary_task(echo, on_success=blocking_callback) as task:
        for n in range(2):
            task.dispatch(n)
        working.start_all()
        eventually(lambda: working.executor.get_max_jobs_to_claim() == 0)
        before = len(working.wakeups)
        blocking_callback.proceed.set()
        wait_for_callbacks(working)
        eventually(lambda: len(working.wakeups) > before)
        assert working.executor.get_max_jobs_to_claim() >= 1


def test_each_thread_runs_one_callback_at_a_time(blocking_callback):
    working = ExecutorHarness(threads=2)
    with temporary_task(echo, on_success=blocking_callback) as task:
        jobs = [task.dispatch(n).job for n in range(3)]
        working.start_all()
        assert [working.wait_for_outcome(job) for job in jobs] == ["succeeded"] * 3
        for _ in range(2):
            assert blocking_callback.entered.acquire(timeout=60)
        assert not blocking_callback.entered.acquire(blocking=False)
        blocking_callback.proceed.set()
        assert blocking_callback.entered.acquire(timeout=60)
        wait_for_callbacks(working)
    working.executor.close(60, 0)


def test_shutdown_logs_skipped_and_unfinished_callbacks(
    blocking_callback, caplog, monkeypatch
):
    monkeypatch.setattr(
        "django_leasequeue.worker.execution.executor._SHUTDOWN_CALLBACK_WAIT_SECONDS",
        0.01,
    )
    working = ExecutorHarness()
    with temporary_task(echo, on_success=blocking_callback) as task:
        first, second = (task.dispatch(n).job for n in range(2))
        working.start_all()
        assert [working.wait_for_outcome(job) for job in (first, second)] == [
            "succeeded"
        ] * 2
        assert blocking_callback.entered.acquire(timeout=60)
        working.stop.request(StopLevel.GRACEFUL, "the test says so")
        assert working.executor.abandon_running_jobs(release=True) == 0
        assert working.executor.close(60, 0) == 1
    messages = [r.getMessage() for r in caplog.records if "callbacks" in r.getMessage()]
    assert messages == [
        f"The worker is stopping, so callbacks are not called (job {second.pk}).",
        f"The worker is stopping, and callbacks did not finish in time (job {first.pk}).",
    ]
    # The late callback still finishes once it's unblocked.
    blocking_callback.proceed.set()
    for thread in working.executor._callback_threads.threads:
        thread.join(60)
        assert not thread.is_alive()
    assert not blocking_callback.entered.acquire(blocking=False)


# --- Threads can't be started


@pytest.fixture
def limit_threads(monkeypatch):
    """Return a function that limits how many callback threads can be started."""
    ends, start = [], threading.Thread.start
    monkeypatch.setattr(threads.os, "_exit", ends.append)

    def from_now_on(max_threads):
        started = []

        def refuse(thread):
            if thread.name.startswith("leasequeue-callbacks"):
                if len(started) >= max_threads:
                    raise RuntimeError("can't start new thread")
                started.append(thread)
            start(thread)

        monkeypatch.setattr(threading.Thread, "start", refuse)

    yield from_now_on
    assert ends == []


def test_callbacks_are_skipped_and_logged_without_thread(
    working, limit_threads, caplog
):
    """Outcomes are still stored when no callback thread can be started."""
    limit_threads(0)
    with temporary_task(echo, **ALL_CALLBACKS) as task:
        for n in range(2):
            job = task.dispatch(n).job
            working.start_all()
            assert working.wait_for_outcome(job) == "succeeded"
            assert wait_for_callbacks(working) == []
            text = f"so callbacks are not called (job {job.pk})."
            assert text in caplog.text
        assert working.executor.get_max_jobs_to_claim() >= 1
        limit_threads(1)
        task.dispatch("now")
        working.start_all()
        [(_, ended, _)] = wait_for_callbacks(working)
    assert ended.args == ["now"]


def test_remaining_threads_run_all_callbacks(limit_threads, blocking_callback):
    limit_threads(1)
    working = ExecutorHarness(threads=2)
    with temporary_task(echo, on_success=blocking_callback) as task:
        for n in range(2):
            task.dispatch(n)
        working.start_all()
        assert blocking_callback.entered.acquire(timeout=60)
        blocking_callback.proceed.set()
        assert blocking_callback.entered.acquire(timeout=60)
        wait_for_callbacks(working)
    assert working.executor.close(60, 0) == 0
