"""Tests for when a child process retires after a timeout, and when it postpones being killed."""

import asyncio
import contextlib
import inspect
import logging
import operator
import re
import threading
from functools import partial
from queue import SimpleQueue
from types import SimpleNamespace

import pytest
from asgiref.sync import sync_to_async
from django.db import transaction

from django_leasequeue import clock
from django_leasequeue.exceptions import JobTimeout
from django_leasequeue.states import Status
from django_leasequeue.worker.execution import timeout_policy
from django_leasequeue.worker.execution.timeout_policy import MAX_KILL_DELAY_SECONDS
from django_leasequeue.worker.interruption import timeout
from django_leasequeue.worker.interruption.timeout import TIMEOUT_GRACE_SECONDS
from django_leasequeue.worker.reporting.drain import DrainProgress
from django_leasequeue.worker.supervisor.child_pool import (
    MAX_RETIRING_CHILDREN_AFTER_TIMEOUTS,
    ChildSlot,
)
from django_leasequeue.worker.supervisor.supervisor import Supervisor
from tests.models import Effect
from tests.support.executor import ExecutorHarness
from tests.support.factories import JobFactory
from tests.support.helpers import DEADLINE, eventually
from tests.support.job_rows import row, temporary_task
from tests.support.workers import options as worker_options

pytestmark = pytest.mark.django_db(transaction=True)


class FakeTimer:
    def __init__(self, check):
        self.check = check


class FakeSupervisedChild(ExecutorHarness):
    """An executor with a fake supervisor, whose jobs time out only when the test triggers it."""

    is_supervised = True

    def __init__(self, stack, **kwargs):
        super().__init__(**kwargs)
        self._stack, self.postponed, self.finish = stack, {}, threading.Event()
        self.ready, self.blocker = SimpleQueue(), SimpleQueue()
        self.overdue_reports = []

    def report_timed_task_started(self, job, task, deadline):
        def update(postponed, sessions):
            self.postponed[job.id] = postponed

        return update if self.is_supervised else None

    def report_timed_task_overdue(self, job, stack, log):
        self.overdue_reports.append((job.id, stack, log))

    def start(self, function, **options):
        """Start `function` as a job, and return its run once the task signals that it is ready."""
        name = f"example.{len(self.running)}"

        def task():
            return function()

        async def atask():
            return await function()

        made = atask if inspect.iscoroutinefunction(function) else task
        self._stack.enter_context(temporary_task(made, name=name, **options))
        job = JobFactory(task=name, args=[])
        self.start_all()
        self.ready.get(timeout=DEADLINE)
        return next(
            run for run in self.running.get_unfinished_runs() if run.job.id == job.id
        )

    def time_out(self, run, seconds_ago=0.0):
        run.context.limit.deadline = clock.now() - seconds_ago
        self.executor.timeout_policy.deadline_thread.add(run.context.limit, 0.0)

    def postponement(self, run, overdue):
        """Return the seconds by which the kill is postponed when the run is `overdue`
        seconds late.
        """
        limit = run.context.limit
        if not limit.was_interrupted:
            self.time_out(run)
            eventually(lambda: limit.was_interrupted)
        self.time_out(run, overdue)
        eventually(lambda: limit._next_kill_delay_update_seconds > overdue)
        # The deadline thread handles timers in order, so the postponement is reported
        # before this timer fires.
        done = threading.Event()
        self.executor.timeout_policy.deadline_thread.add(FakeTimer(done.set), 0.0)
        assert done.wait(DEADLINE)
        return self.postponed.get(run.job.id, 0.0)

    # The following methods are used as task functions.

    def run_python(self):
        self.ready.put(True)
        eventually(self.finish.is_set)

    def wait_in_c(self):
        # One C call reports the start and waits, so no exception can arrive in between.
        list(map(operator.call, [partial(self.ready.put, True), self.blocker.get]))

    async def wait_in_loop(self):
        self.ready.put(True)
        await asyncio.to_thread(self.finish.wait, DEADLINE)


@pytest.fixture
def child(monkeypatch):
    monkeypatch.setattr(timeout, "_OVERDUE_POLL_SECONDS", 0.005)
    # Only the test moves a run from one stage to the next, however slow the machine is.
    monkeypatch.setattr(timeout, "TIMEOUT_GRACE_SECONDS", 3600.0)
    monkeypatch.setattr(timeout_policy, "_KILL_DELAY_UPDATE_SECONDS", 0.001)
    with contextlib.ExitStack() as stack:
        executor = FakeSupervisedChild(stack, threads=2, async_tasks=2)
        yield executor
        executor.finish.set()
        for _ in range(2):
            executor.blocker.put(None)
        eventually(lambda: not len(executor.running))
        executor.executor.close(DEADLINE, 0)


# --- The stack at the deadline


def get_timeout_functions(child, run):
    """Let a run time out and end. Return the functions in its JobTimeout's own traceback."""
    child.time_out(run)
    eventually(lambda: run.context.limit.was_interrupted)
    child.blocker.put(None)
    assert child.wait_for_outcome(run.job) == "failed"
    [error] = row(run.job)["errors"]
    assert error["exception_class"].endswith(".JobTimeout")
    frames = error["traceback"].rpartition("Traceback (most recent call last)")[2]
    return re.findall(r'File ".*/test_timeout_policy.py", line \d+, in (\w+)', frames)


@pytest.mark.parametrize("afterwards", ["propagates", "returns", "raises"])
@pytest.mark.parametrize("atomic", [False, True])
def test_error_shows_where_a_thread_was(child, afterwards, atomic):
    def fetch():
        try:
            child.wait_in_c()
            eventually(child.finish.is_set)
        except JobTimeout:
            if afterwards == "propagates":
                raise
        if afterwards == "raises":
            raise ValueError("elsewhere")

    run = child.start(fetch, timeout=3600, atomic=atomic)
    assert get_timeout_functions(child, run) == ["task", "fetch", "wait_in_c"]


@pytest.mark.parametrize("swallows", [False, True])
@pytest.mark.parametrize("waits_for", ["await", "sync_to_async", "blocking call"])
def test_error_shows_where_a_coroutine_was(child, waits_for, swallows):
    async def download():
        if waits_for == "await":
            asyncio.get_running_loop().call_soon(child.ready.put, True)
            await asyncio.Event().wait()
        elif waits_for == "sync_to_async":
            await sync_to_async(child.wait_in_c)()
        else:
            child.wait_in_c()

    async def fetch():
        with contextlib.suppress(*([asyncio.CancelledError] if swallows else [])):
            await download()

    run = child.start(fetch, timeout=3600)
    if waits_for == "sync_to_async":
        # The thread may signal before the coroutine has begun to wait for it.
        asyncio.run_coroutine_threadsafe(asyncio.sleep(0), run.job.event_loop).result()
    inner = [] if waits_for == "await" else ["wait_in_c"]
    assert get_timeout_functions(child, run) == ["atask", "fetch", "download", *inner]


def test_stack_and_log_are_reported_once_and_stored(child, settings):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "LOG_RECORDS": 5}

    def fetch():
        logging.getLogger("tests.shop").warning("Fetching.")
        child.wait_in_c()

    runs = [child.start(fetch, timeout=3600) for _ in range(2)]
    for run in runs:
        child.time_out(run)
    eventually(lambda: len(child.overdue_reports) == 2)
    child.postponement(runs[0], 3.0)
    assert sorted(pk for pk, _, _ in child.overdue_reports) == [r.job.id for r in runs]
    for _, stack, log in child.overdue_reports:
        assert stack[-1].function == "wait_in_c"
        assert log["log"][0]["message"] == "Fetching."
        child.blocker.put(None)
    child.wait_for_outcome(runs[0].job)
    assert row(runs[0].job)["errors"][0]["log"][0]["message"] == "Fetching."


# --- Retiring


def test_interrupt_retires_the_process_and_releases_unstarted_jobs(child):
    timed = child.start(child.run_python, timeout=3600)
    other = child.start(child.run_python)
    waiting = JobFactory(task=other.job.task, args=[])
    child.start_all()
    child.time_out(timed)
    assert (child.wait_for_outcome(timed.job), child.wait_for_outcome(waiting)) == (
        "failed",
        "given back",
    )
    assert (
        child.stop.process_replacement_reason
        == f"job {timed.job.id} was interrupted at its timeout"
    )
    assert not child.stop.is_requested
    assert (row(waiting)["status"], row(waiting)["attempts"]) == (Status.PENDING, 0)
    child.finish.set()
    assert child.wait_for_outcome(other.job) == "succeeded"


def test_a_cancelled_coroutine_does_not_retire_the_process(child, monkeypatch):
    monkeypatch.setattr(timeout_policy, "TIMEOUT_GRACE_SECONDS", 3600.0)
    timed = child.start(child.wait_in_loop, timeout=3600)
    child.time_out(timed)
    assert child.wait_for_outcome(timed.job) == "failed"
    assert not child.stop.process_replacement_reason


def test_without_a_supervisor_the_process_warns_and_continues(child, caplog):
    child.is_supervised = False
    timed = child.start(child.run_python, timeout=3600)
    child.time_out(timed)
    assert child.wait_for_outcome(timed.job) == "failed"
    eventually(lambda: "no supervisor to replace this process" in caplog.text)
    assert not child.stop.process_replacement_reason
    child.start(child.run_python)


@pytest.mark.parametrize(
    ("after_timeout", "max_retired"),
    [(True, MAX_RETIRING_CHILDREN_AFTER_TIMEOUTS), (False, 1)],
)
def test_number_of_retired_children_per_position_is_limited(after_timeout, max_retired):
    place = ChildSlot(1, None)
    for _ in range(20):
        place.child = SimpleNamespace(
            is_retiring=True, is_replaced_due_to_timeout=after_timeout
        )
        if place.can_replace_child:
            place.replace_child()
    assert len(place.retiring_children) == max_retired


def retiring_child(after_timeout):
    return SimpleNamespace(
        slot_number=1,
        worker_name="a",
        pid=1,
        is_retiring=True,
        is_replaced_due_to_timeout=after_timeout,
    )


@pytest.fixture
def supervisor():
    instance = Supervisor(worker_options(), DrainProgress())
    yield instance
    instance._wakeup_pipe.close()
    instance._selector.close()


def test_a_child_that_cannot_be_replaced_yet_is_logged(supervisor, caplog):
    place = ChildSlot(1, None)
    for _ in range(MAX_RETIRING_CHILDREN_AFTER_TIMEOUTS + 1):
        assert "is not replaced yet" not in caplog.text
        place.child = retiring_child(after_timeout=True)
        supervisor._replace_retiring_child(place, place.child)
    eventually(lambda: "is not replaced yet" in caplog.text)


def test_timeouts_do_not_keep_max_jobs_from_replacing_a_child():
    place = ChildSlot(1, None)
    place.retiring_children = [retiring_child(after_timeout=True)]
    place.child = retiring_child(after_timeout=False)
    assert place.can_replace_child


def test_the_next_solo_child_starts_only_after_the_retiring_one(supervisor):
    place = ChildSlot(2, None, is_for_isolated_jobs=True)
    place.child = retiring_child(after_timeout=True)
    supervisor._replace_retiring_child(place, place.child)
    assert place.next_child_start_at is None
    place.child = None
    place.on_jobs_released(is_stopping=False)
    assert place.next_child_start_at is not None


# --- Postponing the kill


def test_only_run_stuck_in_a_c_call_is_killed_on_time(child):
    timed = child.start(child.wait_in_c, timeout=3600)
    assert child.postponement(timed, 3) == 0


def test_a_run_that_caught_its_timeout_gets_a_second_grace_period(child):
    caught = threading.Event()

    def catch():
        with contextlib.suppress(JobTimeout):
            child.run_python()
        caught.set()
        child.finish.wait(DEADLINE)

    timed = child.start(catch, timeout=3600)
    child.time_out(timed)
    assert caught.wait(DEADLINE)
    assert child.postponement(timed, 20) == TIMEOUT_GRACE_SECONDS


def test_other_jobs_postpone_the_kill_until_they_have_finished(child):
    timed = child.start(child.wait_in_c, timeout=3600)
    other = child.start(child.run_python)
    assert child.postponement(timed, 20) >= 20
    child.finish.set()
    assert child.wait_for_outcome(other.job) == "succeeded"
    assert child.postponement(timed, 200) < 200


def test_postponement_by_other_jobs_is_limited(child):
    timed = child.start(child.wait_in_c, timeout=3600)
    child.start(child.run_python)
    assert (
        child.postponement(timed, MAX_KILL_DELAY_SECONDS + 1) < MAX_KILL_DELAY_SECONDS
    )


def test_no_postponement_is_sent_for_a_run_that_has_ended(child):
    """A stuck run may end while the deadline thread calculates its postponement."""
    run = child.start(child.run_python, timeout=3600)
    limit = run.context.limit
    child.finish.set()
    assert child.wait_for_outcome(run.job) == "succeeded"
    limit._update_supervisor(TIMEOUT_GRACE_SECONDS)
    assert not child.postponed.get(run.job.id)


def test_stuck_runs_do_not_wait_for_each_other(child):
    runs = [child.start(child.wait_in_c, timeout=3600) for _ in range(2)]
    child.postponement(runs[0], 3)
    assert child.postponement(runs[1], 200) < 200


def test_a_run_with_an_open_transaction_is_killed_on_time(child):
    def hold_locks():
        with transaction.atomic():
            Effect.objects.count()
            child.wait_in_c()

    child.start(child.run_python)
    timed = child.start(hold_locks, timeout=3600)
    assert child.postponement(timed, 20) == 0


def test_coroutines_of_a_blocked_event_loop_do_not_postpone_the_kill(child):
    async def block():
        child.wait_in_c()

    child.start(child.wait_in_loop)
    timed = child.start(block, timeout=3600)
    assert child.postponement(timed, 20) == 0
    assert (
        child.stop.process_replacement_reason
        == f"job {timed.job.id} did not stop at its timeout"
    )


def test_sync_call_that_outlives_its_coroutine_is_still_killed(child):
    ended = []
    child.ended = ended.append

    async def call_sync():
        await sync_to_async(child.wait_in_c)()

    timed = child.start(call_sync, timeout=3600)
    child.time_out(timed)
    eventually(lambda: timed.context.limit.is_exceeded)
    assert child.postponement(timed, 20) == TIMEOUT_GRACE_SECONDS
    assert not ended
