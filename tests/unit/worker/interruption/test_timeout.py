"""Tests for task time limits, and that JobTimeout is raised only in the timed-out task."""

import asyncio
import contextlib
import gc
import json
import sys
import threading
from datetime import timedelta

import pytest

from django_leasequeue import Cancel, Discard, Retry, Snooze, clock
from django_leasequeue.backoff import Fixed
from django_leasequeue.exceptions import JobTimeout
from django_leasequeue.outcomes import (
    Cancelled,
    Failed,
    Released,
    RetryLater,
    Succeeded,
)
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.tasks.tracebacks import FrameLocation
from django_leasequeue.worker.connections.cancel_requests import Session
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.interruption import timeout
from django_leasequeue.worker.interruption.timeout import DeadlineThread, RunTimeLimit
from django_leasequeue.worker.messages import PipeToSupervisor
from django_leasequeue.worker.reporting.drain import DrainProgress
from django_leasequeue.worker.run import runner
from django_leasequeue.worker.supervisor.child_pool import ChildSlot
from django_leasequeue.worker.supervisor.killed_runs import (
    TIMEOUT_GRACE_SECONDS,
    RunWithTimeout,
)
from django_leasequeue.worker.supervisor.supervisor import Supervisor
from tests.support.helpers import DEADLINE, BackgroundCall, eventually
from tests.support.task_runs import (
    arun,
    arun_in_current_loop,
    make_claimed_job,
    make_context,
    registered_task,
    run,
)
from tests.support.workers import options as worker_options

JOB_TIMEOUT_PATH = "django_leasequeue.exceptions.JobTimeout"
# A short timeout that is still long enough not to expire before the task starts.
SHORT_TIMEOUT = 0.05
# A longer timeout, for tests that must interrupt the task while its code is running.
MEDIUM_TIMEOUT = 0.3
LONG_TIMEOUT = 3600.0


@pytest.fixture
def deadlines():
    made = DeadlineThread()
    yield made
    made.close()


def context_with_limit(job, seconds, deadlines=None):
    """Return the JobContext for a run with a time limit."""
    limit = RunTimeLimit(seconds, deadlines)
    return JobContext(job, None, threading.Event(), limit)


def run_limited(function, seconds, deadlines=None, *, by=run, options=None, **fields):
    job = make_claimed_job(**fields)
    options = {"timeout": seconds, **(options or {})}
    context = context_with_limit(job, seconds, deadlines)
    return by(function, options=options, job=job, context=context)


def loop():
    until = clock.now() + DEADLINE
    while clock.now() < until:
        pass
    raise AssertionError("nothing came")


def get_timeout_error(outcome):
    assert outcome.error["exception_class"] == JOB_TIMEOUT_PATH
    return outcome.error


# --- The options


def options(**given):
    return TaskOptions(name="tests.made", func=print, **given)


@pytest.mark.parametrize(
    ("given", "kept"),
    [(None, None), (30, 30.0), (0.5, 0.5), (timedelta(minutes=2), 120.0)],
)
def test_a_timeout_is_seconds_or_a_timedelta(given, kept):
    made = options(timeout=given)
    assert (made.timeout, made.on_timeout) == (kept, "retry")
    assert type(made.timeout) is type(kept)


@pytest.mark.parametrize(
    ("given", "error", "message"),
    [
        ({"timeout": 0}, ValueError, "more than 0 seconds"),
        ({"timeout": -1}, ValueError, "timeout must be at least 0"),
        ({"timeout": float("nan")}, ValueError, "timeout must be a finite"),
        ({"timeout": "30"}, TypeError, "timeout must be seconds"),
        ({"timeout": True}, TypeError, "timeout must be seconds"),
        ({"on_timeout": "kill"}, ValueError, "'retry' or 'fail', not 'kill'"),
        ({"on_timeout": None}, ValueError, "'retry' or 'fail', not None"),
    ],
)
def test_invalid_timeout_options_are_rejected(given, error, message):
    with pytest.raises(error, match=message):
        options(**given)


# --- The deadline


def test_a_run_without_a_timeout_has_no_deadline():
    job = make_claimed_job()
    context = make_context(job)
    assert run(lambda: None, job=job, context=context) == Succeeded("null")
    assert context.deadline is None


@pytest.mark.parametrize("by", [run, arun])
def test_the_deadline_is_set_when_the_task_is_called(by):
    job, seen = make_claimed_job(), []
    context = context_with_limit(job, LONG_TIMEOUT)
    assert context.deadline is None

    def task(context):
        seen.append(context.deadline)

    async def atask(context):
        seen.append(context.deadline)

    before = clock.now()
    function = task if by is run else atask
    by(function, options={"takes_context": True}, job=job, context=context)
    assert before + LONG_TIMEOUT <= seen[0] <= clock.now() + LONG_TIMEOUT


def test_context_without_a_worker_uses_the_task_timeout():
    context = JobContext(make_claimed_job(), options(timeout=30), threading.Event())
    context.limit.start()
    assert context.deadline <= clock.now() + 30


# --- Timed out


def test_a_loop_is_interrupted(deadlines):
    error = get_timeout_error(run_limited(loop, MEDIUM_TIMEOUT, deadlines))
    assert error["message"] == "The run took longer than its timeout of 0.3 s."
    assert "in loop" in error["traceback"]
    assert error["attempt"] == 1


def test_a_coroutine_is_cancelled(deadlines):
    async def wait():
        await asyncio.Event().wait()

    for by in (arun, run):
        error = get_timeout_error(run_limited(wait, MEDIUM_TIMEOUT, deadlines, by=by))
        assert "in wait" in error["traceback"]


def test_timeout_does_not_affect_other_coroutines(deadlines):
    async def wait():
        await asyncio.Event().wait()

    async def work(context):
        while waiting and context.deadline is None:
            await asyncio.sleep(0)
        return "done"

    waiting = [True]

    async def both():
        first = arun_in_current_loop(
            jobs[0], context_with_limit(jobs[0], SHORT_TIMEOUT, deadlines)
        )
        second = asyncio.create_task(
            arun_in_current_loop(jobs[1], make_context(jobs[1]))
        )
        outcomes = [await first]
        waiting.clear()
        return [*outcomes, await second]

    jobs = [make_claimed_job(task="tests.wait"), make_claimed_job(task="tests.work")]
    with (
        registered_task(wait, name="tests.wait", timeout=SHORT_TIMEOUT),
        registered_task(work, name="tests.work", takes_context=True),
    ):
        first, second = asyncio.run(both())
    get_timeout_error(first)
    assert second == Succeeded('"done"')


def test_timeout_counts_as_an_attempt_and_is_retried(deadlines):
    outcome = run_limited(
        loop,
        SHORT_TIMEOUT,
        deadlines,
        options={"backoff": Fixed(7, jitter=0)},
        max_attempts=2,
    )
    assert isinstance(outcome, RetryLater)
    assert (outcome.delay, outcome.counted) == (timedelta(seconds=7), True)
    get_timeout_error(outcome)


def test_timeout_in_the_last_attempt_fails_the_job(deadlines):
    outcome = run_limited(loop, SHORT_TIMEOUT, deadlines, attempts=1, max_attempts=2)
    assert isinstance(outcome, Failed)


def test_on_timeout_fail_ignores_remaining_attempts(deadlines):
    given = {"on_timeout": "fail"}
    outcome = run_limited(loop, SHORT_TIMEOUT, deadlines, options=given, max_attempts=5)
    assert isinstance(outcome, Failed)
    assert outcome.counted


@pytest.mark.parametrize(
    "given", [{"discard_on": (JobTimeout,)}, {"retry_on": (OSError,)}]
)
def test_retry_on_and_discard_on_do_not_apply_to_timeouts(deadlines, given):
    outcome = run_limited(loop, SHORT_TIMEOUT, deadlines, options=given, max_attempts=2)
    assert isinstance(outcome, RetryLater)


def after_timeout(then):
    """Return a task that runs until it times out, catches JobTimeout and calls `then`."""

    def task():
        try:
            loop()
        except JobTimeout:
            return then()

    return task


def raising(error):
    def act():
        raise error

    return act


@pytest.mark.parametrize(
    "then",
    [
        lambda: "a late result",
        raising(ValueError("while cleaning up")),
        raising(Snooze(1)),
        raising(Retry(1)),
        raising(Discard()),
        raising(Cancel()),
        raising(SystemExit()),
    ],
)
def test_run_is_timed_out_whatever_it_does_afterwards(deadlines, then):
    outcome = run_limited(after_timeout(then), SHORT_TIMEOUT, deadlines, max_attempts=2)
    assert isinstance(outcome, RetryLater)
    get_timeout_error(outcome)


def test_error_raised_during_cleanup_is_in_the_traceback(deadlines):
    task = after_timeout(raising(ValueError("while cleaning up")))
    error = get_timeout_error(run_limited(task, MEDIUM_TIMEOUT, deadlines))
    assert "ValueError: while cleaning up" in error["traceback"]
    assert "in loop" in error["traceback"]


@pytest.mark.parametrize("by", [run, arun])
def test_late_result_is_a_timeout_even_without_an_interrupt(by):
    """A task can't be interrupted in a C call that holds the GIL, or outside a worker."""
    job = make_claimed_job()
    context = context_with_limit(job, SHORT_TIMEOUT)

    def task():
        eventually(lambda: clock.now() > context.deadline)
        return "late"

    async def atask():
        return task()

    function = task if by is run else atask
    get_timeout_error(
        by(function, options={"timeout": SHORT_TIMEOUT}, job=job, context=context)
    )


def test_lost_lease_takes_precedence_over_a_timeout(deadlines):
    job = make_claimed_job()
    context = context_with_limit(job, MEDIUM_TIMEOUT, deadlines)

    def task(context):
        try:
            loop()
        except JobTimeout:
            context.lose("another worker has claimed it")
            context.check()

    given = {"timeout": MEDIUM_TIMEOUT, "takes_context": True}
    assert run(task, options=given, job=job, context=context) == Released(lost=True)


def test_cancellation_takes_precedence_over_a_timeout(deadlines):
    job = make_claimed_job()
    context = context_with_limit(job, MEDIUM_TIMEOUT, deadlines)

    def task(context):
        try:
            loop()
        except JobTimeout:
            context.cancel()
            context.check()

    given = {"timeout": MEDIUM_TIMEOUT, "takes_context": True}
    assert run(task, options=given, job=job, context=context) == Cancelled()


@pytest.mark.parametrize("seconds", [None, LONG_TIMEOUT])
def test_job_timeout_raised_by_the_task_is_an_ordinary_error(deadlines, seconds):
    given = {"discard_on": (JobTimeout,), "timeout": seconds}
    task = raising(JobTimeout())
    outcome = run_limited(task, seconds, deadlines, options=given, max_attempts=2)
    assert isinstance(outcome, Failed)
    outcome = run_limited(task, seconds, deadlines, max_attempts=2)
    assert isinstance(outcome, RetryLater)


def test_cancelling_a_run_with_a_time_limit_propagates(deadlines):
    """A stopping worker cancels runs in this way, and they must have no outcome."""

    async def task():
        started.set()
        await asyncio.Event().wait()

    async def main():
        running = asyncio.create_task(
            arun_in_current_loop(job, context_with_limit(job, LONG_TIMEOUT, deadlines))
        )
        await started.wait()
        running.cancel()
        await running

    job, started = make_claimed_job(), asyncio.Event()
    with (
        registered_task(task, timeout=LONG_TIMEOUT),
        pytest.raises(asyncio.CancelledError),
    ):
        asyncio.run(main())


# --- Interrupts reach only the timed-out task


@pytest.fixture
def frequent_thread_switches():
    """Switch threads very often, so that an interrupt can arrive at almost any line."""
    original_interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    # An interrupt that arrives in a finalizer or a callback of the garbage collector is
    # ignored with a warning, which would fail the test.
    gc.disable()
    yield
    gc.enable()
    sys.setswitchinterval(original_interval)


def spin(until):
    while clock.now() < until:
        pass


def count(seen):
    for _ in range(300):
        seen[0] += 1


def work(seen):
    """Run some Python code, and record a JobTimeout that arrives too late in `seen`."""
    try:
        count(seen)
    except JobTimeout as error:
        seen.append(error)


def is_interrupted(deadlines, deadline, until):
    """Spin within a time limit; return whether JobTimeout was raised."""
    limit = RunTimeLimit(deadline - clock.now(), deadlines)
    limit.start()
    try:
        limit.call_with_timeout(lambda: spin(until))
    except JobTimeout:
        return True
    finally:
        limit.record_task_end()
        limit.end()
    return False


def test_interrupt_at_the_deadline_never_reaches_later_code(
    deadlines, frequent_thread_switches
):
    """The calls end at, just before and just after their deadlines."""
    interrupt_count, seen, latency = 0, [0], 0.0
    for number in range(3000):
        deadline = clock.now() + 0.0003
        until = deadline + latency + (number % 40 - 20) * 5e-6
        was_interrupted = is_interrupted(deadlines, deadline, until)
        interrupt_count += was_interrupted
        # Follow the time that the deadline's thread needs to wake up on this machine.
        latency += -5e-6 if was_interrupted else 5e-6
        work(seen)
    assert len(seen) == 1
    # Both outcomes must have occurred, or the race wasn't exercised.
    assert 0 < interrupt_count < 3000


def test_run_ending_at_its_deadline_does_not_affect_the_next(
    deadlines, frequent_thread_switches
):
    def until_the_deadline(context):
        number[0] += 1
        spin(context.deadline + (number[0] % 40 - 20) * 5e-6)
        return "in time"

    def next_one():
        for _ in range(300):
            pass
        return "untouched"

    number, outcomes = [0], []
    given = {"timeout": 0.0003, "takes_context": True, "name": "tests.timed"}
    with registered_task(until_the_deadline, **given), registered_task(next_one):
        for _ in range(1500):
            job, after = make_claimed_job(task="tests.timed"), make_claimed_job()
            outcomes.append(
                runner.run_task(job, context_with_limit(job, 0.0003, deadlines))
            )
            assert runner.run_task(after, make_context(after)) == Succeeded(
                '"untouched"'
            )
    in_time = [outcome for outcome in outcomes if outcome == Succeeded('"in time"')]
    for outcome in outcomes:
        if outcome not in in_time:
            get_timeout_error(outcome)
    assert 0 < len(in_time) < len(outcomes)


def test_repeated_interrupts_never_arrive_after_the_call(
    deadlines, frequent_thread_switches, monkeypatch
):
    """The task swallows interrupts and returns while more are being sent."""
    monkeypatch.setattr(timeout, "TIMEOUT_GRACE_SECONDS", 0.0)
    monkeypatch.setattr(timeout, "_OVERDUE_POLL_SECONDS", 0.0)
    caught, seen = [], [0]

    def swallow():
        for _ in range(3):
            try:
                spin(clock.now() + 0.0002)
            except JobTimeout:
                caught.append(True)

    def one_run():
        caught.clear()
        limit = RunTimeLimit(1e-6, deadlines)
        limit.start()
        with contextlib.suppress(JobTimeout):
            limit.call_with_timeout(swallow)
        work(seen)
        limit.record_task_end()
        limit.end()
        return len(caught)

    for _ in range(200):
        one_run()
    eventually(lambda: one_run() > 1, interval=0)
    assert len(seen) == 1


def test_several_threads_race_with_one_watcher(deadlines, frequent_thread_switches):
    def race():
        seen = [0]
        for number in range(300):
            deadline = clock.now() + 0.001
            is_interrupted(deadlines, deadline, deadline + (number % 20 - 10) * 1e-5)
            work(seen)
        return len(seen)

    racers = [BackgroundCall(race) for _ in range(4)]
    for racer in racers:
        racer.thread.start()
    assert [racer.result() for racer in racers] == [1] * 4


def test_coroutine_ending_at_its_deadline_does_not_affect_the_next(
    deadlines, frequent_thread_switches
):
    async def until_the_deadline(context):
        number[0] += 1
        until = context.deadline + (number[0] % 40 - 20) * 5e-6
        while clock.now() < until:
            await asyncio.sleep(0)

    async def next_one():
        for _ in range(3):
            await asyncio.sleep(0)
        return "untouched"

    async def both():
        for _ in range(300):
            job, after = make_claimed_job(task="tests.timed"), make_claimed_job()
            outcomes.append(
                await arun_in_current_loop(
                    job, context_with_limit(job, 0.001, deadlines)
                )
            )
            done = await arun_in_current_loop(after, make_context(after))
            assert done == Succeeded('"untouched"')

    number, outcomes = [0], []
    given = {"timeout": 0.001, "takes_context": True, "name": "tests.timed"}
    with registered_task(until_the_deadline, **given), registered_task(next_one):
        asyncio.run(both())
    kinds = {type(outcome) for outcome in outcomes}
    assert kinds == {Succeeded, Failed}


# --- The thread that watches deadlines


class DeadlineItem:
    def __init__(self, deadline):
        self.deadline, self.checked = deadline, threading.Event()

    def check(self):
        self.checked.set()


def test_item_is_checked_when_its_deadline_passes(deadlines):
    late, soon, past = (
        DeadlineItem(clock.now() + LONG_TIMEOUT),
        DeadlineItem(clock.now() + SHORT_TIMEOUT),
        DeadlineItem(clock.now() - 1),
    )
    for item in (late, soon, past):
        deadlines.add(item, item.deadline)
    assert past.checked.wait(DEADLINE)
    assert soon.checked.wait(DEADLINE)
    assert clock.now() >= soon.deadline
    assert not late.checked.is_set()


def test_discarded_item_is_never_checked(deadlines, monkeypatch):
    now = [clock.now()]
    monkeypatch.setattr(clock, "now", lambda: now[0])
    gone, after = DeadlineItem(now[0] + 1), DeadlineItem(now[0] + 2)
    deadlines.add(gone, gone.deadline)
    deadlines.add(after, after.deadline)
    deadlines.discard(gone)
    deadlines.discard(gone)
    now[0] += 3
    deadlines.add(DeadlineItem(0), now[0] - 60)  # This wakes the thread.
    assert after.checked.wait(DEADLINE)
    assert not gone.checked.is_set()


def test_an_earlier_deadline_shortens_the_sleep(deadlines, monkeypatch):
    monkeypatch.setattr(
        "django_leasequeue.worker.interruption.timeout._MAX_SLEEP_SECONDS", LONG_TIMEOUT
    )
    deadlines.add(DeadlineItem(0), clock.now() + LONG_TIMEOUT)
    for _ in range(20):
        item = DeadlineItem(clock.now() + 0.001)
        deadlines.add(item, item.deadline)
        assert item.checked.wait(DEADLINE)


# --- Reporting time limits to the supervisor


class FakeReportPipe:
    """A fake pipe that delivers a child's reports to a real Supervisor."""

    def __init__(self):
        self.lines, self.runs_with_timeout, self.unstored_timeouts = [], {}, {}
        self.reports = PipeToSupervisor(self, None, drain=False)
        self.supervisor = Supervisor(worker_options(), DrainProgress())
        self.supervisor._wakeup_pipe.close()  # The supervisor never runs.

    def send(self, message, wait=0):
        self.lines.append(json.loads(json.dumps(message)))

    def read_messages(self):
        lines, self.lines = self.lines, []
        return lines

    def read_timed_runs(self):
        self.supervisor._read_child_messages(ChildSlot(1, None), self)
        return list(self.runs_with_timeout.values())


@pytest.mark.parametrize(
    ("given", "fields", "wait"),
    [
        ({}, {}, None),
        ({"backoff": Fixed(7, jitter=0)}, {"max_attempts": 2}, 7.0),
        ({"on_timeout": "fail"}, {"max_attempts": 2}, None),
    ],
)
def test_child_reports_the_kill_time_and_retry_delay(given, fields, wait):
    pipe, job = FakeReportPipe(), make_claimed_job(**fields)
    pipe.reports.report_timed_task_started(job, options(timeout=2, **given), 100.0)
    assert pipe.read_timed_runs() == [
        RunWithTimeout(job.token, job.id, 2.0, 100.0, wait)
    ]
    assert pipe.read_timed_runs()[0].kill_process_at == 100.0 + TIMEOUT_GRACE_SECONDS


def test_an_update_postpones_the_kill():
    pipe, job = FakeReportPipe(), make_claimed_job()
    update = pipe.reports.report_timed_task_started(job, options(timeout=2), 100.0)
    update(7.0, [Session("default", 12, "db1")])
    assert [tuple(pair) for pair in pipe.lines[-1]["sessions"]] == [("default", 12)]
    assert pipe.lines[-1]["deadline"] == 107.0
    [run] = pipe.read_timed_runs()
    assert (run.deadline, run.kill_process_at) == (100.0, 107.0 + TIMEOUT_GRACE_SECONDS)
    assert run.database_sessions == (("default", 12, "db1"),)


def test_reported_stack_and_log_survive_an_update():
    pipe, job = FakeReportPipe(), make_claimed_job()
    stack, log = (FrameLocation("shop.py", 3, "fetch", "shop"),), {"log": ["record"]}
    update = pipe.reports.report_timed_task_started(job, options(timeout=2), 100.0)
    pipe.reports.report_timed_task_overdue(job, stack, log)
    update(7.0, [])
    [run] = pipe.read_timed_runs()
    assert (run.stack, run.log, run.kill_delay_seconds) == (stack, log, 7.0)
    # The report may come just after the run has ended, and must not revive it.
    pipe.reports.report_timed_task_ended(job)
    pipe.reports.report_timed_task_overdue(job, stack, log)
    assert pipe.read_timed_runs() == []


@pytest.mark.parametrize("last", ["ended", "finished"])
def test_ended_run_does_not_get_its_process_killed(last):
    """Either report is enough: "ended" before the outcome is stored, or "finished" alone."""
    pipe, jobs = FakeReportPipe(), [make_claimed_job(), make_claimed_job(id=42)]
    for job in jobs:
        pipe.reports.report_timed_task_started(job, options(timeout=2), 100.0)
    if last == "ended":
        pipe.reports.report_timed_task_ended(jobs[0])
    else:
        pipe.reports.report_jobs_finished(jobs[0].token, [jobs[0].id], "succeeded")
    assert [run.job_id for run in pipe.read_timed_runs()] == [42]
