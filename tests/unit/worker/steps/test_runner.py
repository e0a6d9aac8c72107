"""Tests for context.step() and context.astep(), using an in-memory store."""

import asyncio
import os
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from inspect import iscoroutinefunction

import pytest
from django.core.exceptions import SynchronousOnlyOperation
from django.db import DataError, InterfaceError

from django_leasequeue import Cancel, Discard, clock
from django_leasequeue.exceptions import JobCancelled, JobRunAborted, StepRefused
from django_leasequeue.fields import BrokenJSON
from django_leasequeue.jobs.steps.records import Record
from django_leasequeue.outcomes import Cancelled, Failed, RetryLater, Succeeded
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.interruption.timeout import RunTimeLimit
from django_leasequeue.worker.steps import runner
from django_leasequeue.worker.steps.queries import StepStoreUnavailable
from tests.support.helpers import DEADLINE, eventually, in_thread, together
from tests.support.task_runs import arun, make_claimed_job, make_context, run

# A sentinel for a store response that never arrives.
NEVER = object()


class InMemoryStepStore:
    """An in-memory step store.

    `overrides` lists results or exceptions that replace its next responses.
    """

    def __init__(self, overrides=(), **recorded):
        self.recorded, self.overrides = recorded, list(overrides)
        self.asked, self.firsts = [], []

    def submit(self, query, job, *args):
        return getattr(self, query.__name__)(job, *args)

    def read_records(self, job, after):
        records = [Record(pk, name, size=1) for pk, name in enumerate(self.recorded)]
        return self._answer("names", records)

    def read_results(self, job, names):
        return self._answer("results", {name: self.recorded[name] for name in names})

    def replace_errors(self, job, columns_by_name):
        return self._answer("errors", True)

    def record_step(self, job, name, result, seconds, first, details):
        answer = self._answer("record", True)
        if answer.done() and answer.exception() is None and answer.result():
            self.recorded[name] = result
            self.firsts.append(first)
        return answer

    def _answer(self, asked, value):
        self.asked.append(asked)
        future = Future()
        if self.overrides:
            value = self.overrides.pop(0)
        if value is NEVER:
            return future
        if isinstance(value, BaseException):
            future.set_exception(value)
        else:
            future.set_result(value)
        return future


def outage_error(pause=0.0, is_away=True):
    error = StepStoreUnavailable(pause, is_away)
    error.__cause__ = InterfaceError("the line is dead")
    return error


def context(store, **fields):
    job_context = make_context(make_claimed_job(**fields))
    job_context.step_store = store
    return job_context


def test_a_step_is_called_and_recorded():
    store = InMemoryStepStore()
    job_context = context(store)
    assert job_context.step(
        "a", lambda *args, **kwargs: [*args, kwargs], 1, name=2
    ) == [
        1,
        {"name": 2},
    ]
    assert store.recorded == {"a": '[1,{"name":2}]'}
    assert job_context._job.has_steps
    # On a job's first claim no steps can be stored yet, so nothing is read.
    assert store.asked == ["record"]


def test_recorded_step_is_returned_without_calling_it():
    store = InMemoryStepStore(a={"paid": True}, b=None)
    job_context = context(store, claims=2)
    assert job_context.step("a", pytest.fail) == {"paid": True}
    assert job_context.step("b", pytest.fail) is None
    assert store.asked == ["names", "results"]


def test_only_the_first_step_recorded_in_a_run_is_flagged_first():
    store = InMemoryStepStore(a=1)
    job_context = context(store, claims=2)
    for name in "abc":
        job_context.step(name, int)
    assert store.firsts == [True, False]


def test_step_name_cannot_be_reused_in_a_run():
    job_context = context(InMemoryStepStore())
    job_context.step("a", int)
    with pytest.raises(StepRefused, match=r"'a' of job 41 .* already used") as caught:
        job_context.step("a", pytest.fail)
    assert (caught.value.job_id, caught.value.name) == (41, "a")
    retry_context = context(InMemoryStepStore(a=1), claims=2)
    retry_context.step("a", int)
    with pytest.raises(StepRefused):
        retry_context.step("a", int)


def test_a_step_that_failed_may_be_tried_again():
    store = InMemoryStepStore()
    job_context = context(store)
    with pytest.raises(ZeroDivisionError):
        job_context.step("a", lambda: 1 / 0)
    assert store.recorded == {}
    assert job_context.step("a", lambda: 1) == 1


@pytest.mark.parametrize(
    ("name", "error"),
    [("", ValueError), ("x" * 256, ValueError), ("a\0", ValueError), (7, TypeError)],
)
def test_invalid_step_names(name, error):
    with pytest.raises(error, match="name of a step"):
        context(InMemoryStepStore()).step(name, pytest.fail)


@pytest.mark.parametrize(
    ("value", "why"),
    [
        ({"at": object()}, r"step 'a'\.at is of type object"),
        (float("nan"), "not valid in JSON"),
        ("x" * 2**20, "longer than the 1,048,576 bytes"),
    ],
)
def test_unstorable_step_result_raises_after_the_call(value, why):
    store = InMemoryStepStore()
    job_context = context(store)
    with pytest.raises((TypeError, ValueError), match=why) as caught:
        job_context.step("a", lambda: value)
    assert "such as an id" in caught.value.__notes__[0]
    assert store.recorded == {"a": "<not stored>"}


def test_corrupt_recorded_result_raises():
    job_context = context(InMemoryStepStore(a=BrokenJSON("{")), claims=2)
    with pytest.raises(ValueError, match="step 'a' is not JSON"):
        job_context.step("a", pytest.fail)


def test_nested_steps():
    store = InMemoryStepStore()
    job_context = context(store)
    outer = job_context.step("outer", lambda: job_context.step("inner", lambda: 1) + 1)
    assert outer == 2
    assert store.recorded == {"inner": "1", "outer": "2"}
    retry_context = context(InMemoryStepStore(inner=1), claims=2)
    assert (
        retry_context.step(
            "outer", lambda: retry_context.step("inner", pytest.fail) + 1
        )
        == 2
    )


def test_steps_in_threads():
    """Threads can share a context, and only one of them can run a step of a given name."""
    store = InMemoryStepStore()
    job_context, calls = context(store), []

    def step(number):
        return job_context.step(f"s{number}", lambda: calls.append(number) or number)

    assert sorted(together(8, step)) == list(range(8))
    assert len(store.recorded) == 8

    def call_again():
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(job_context.step, "same", pytest.fail).result()

    with pytest.raises(StepRefused):
        job_context.step("same", call_again)


def test_step_checks_for_cancellation_and_a_lost_lease():
    job_context = context(InMemoryStepStore())
    job_context.cancel()
    with pytest.raises(JobCancelled):
        job_context.step("a", pytest.fail)
    job_context.lose("taken")
    with pytest.raises(JobRunAborted, match="taken"):
        job_context.step("b", pytest.fail)


def test_a_refused_record_ends_the_run():
    store = InMemoryStepStore([JobRunAborted(41, "another has it")])
    job_context = context(store)
    with pytest.raises(JobRunAborted, match="another has it"):
        job_context.step("a", int)
    assert job_context.lost_why == "another has it"


def test_recording_is_retried_while_the_row_is_locked():
    store = InMemoryStepStore([False, False])
    context(store).step("a", int)
    assert store.asked == ["record"] * 3


def test_store_calls_are_retried_during_an_outage():
    store = InMemoryStepStore([outage_error()] * 5, a=1)
    job_context = context(store, claims=2)
    assert job_context.step("a", pytest.fail) == 1
    store.overrides = [outage_error()] * 5
    job_context.step("b", int)
    assert store.recorded["b"] == "0"


def test_retries_during_an_outage_stop_when_the_lease_ends():
    store = InMemoryStepStore([outage_error(60)])
    job_context = context(store)

    def last_words():
        job_context._job.renewed_at = clock.now() - 1000

    with pytest.raises(JobRunAborted, match="not be renewed in time"):
        job_context.step("a", last_words)
    assert store.recorded == {}


def test_hung_store_call_is_awaited_until_the_lease_is_lost():
    job_context = context(InMemoryStepStore([NEVER]))
    started = threading.Event()

    def ask():
        with pytest.raises(JobRunAborted):
            job_context.step("a", started.set)

    with in_thread(ask):
        assert started.wait(60)
        job_context.lose("as the test wants it")


def test_error_from_a_reachable_database_is_raised():
    """Otherwise the run would retry forever, since its lease keeps being renewed."""
    store = InMemoryStepStore([outage_error(is_away=False)] * 3)
    with pytest.raises(InterfaceError, match="the line is dead"):
        context(store).step("a", int)
    with pytest.raises(DataError):
        context(InMemoryStepStore([DataError("too long")])).step("a", int)


def test_an_atomic_task_has_no_steps():
    job_context = context(InMemoryStepStore())
    job_context.task = TaskOptions(name="x", func=int, atomic=True)
    with pytest.raises(StepRefused, match="the task is atomic"):
        job_context.step("a", pytest.fail)


def test_a_process_that_the_task_forks_has_no_steps(monkeypatch):
    job_context = context(InMemoryStepStore())
    job_context.step("a", int)
    monkeypatch.setattr(os, "getpid", lambda: -1)
    with pytest.raises(StepRefused, match="forked"):
        job_context.step("b", pytest.fail)


# --- In an event loop


async def async_return_one():
    await asyncio.sleep(0)
    return 1


def test_astep_accepts_sync_and_async_functions():
    store = InMemoryStepStore()
    job_context = context(store)

    async def task():
        here = threading.get_ident()
        assert await job_context.astep("a", async_return_one) == 1
        assert await job_context.astep("b", threading.get_ident) != here
        assert await job_context.astep("c", lambda: async_return_one()) == 1

    asyncio.run(task())
    assert set(store.recorded) == set("abc")


def test_astep_returns_the_recorded_result():
    job_context = context(InMemoryStepStore(a=7), claims=2)
    assert asyncio.run(job_context.astep("a", pytest.fail)) == 7


def test_concurrent_asteps():
    store = InMemoryStepStore([outage_error(), False, outage_error()])
    job_context = context(store)

    async def task():
        names = [f"s{number}" for number in range(8)]
        return await asyncio.gather(
            *(job_context.astep(name, async_return_one) for name in names)
        )

    assert asyncio.run(task()) == [1] * 8
    assert len(store.recorded) == 8


def test_astep_does_not_block_the_event_loop():
    """Other coroutines keep running while astep() waits for the database."""
    future, asked, store = Future(), asyncio.Event(), InMemoryStepStore()
    job_context = context(store)

    def record(*_):
        asked.set()
        return future

    store.record_step = record

    async def task():
        waiting = asyncio.create_task(job_context.astep("a", async_return_one))
        await asked.wait()
        assert not waiting.done()
        with ThreadPoolExecutor(1) as pool:
            pool.submit(future.set_result, True)
        return await waiting

    assert asyncio.run(task()) == 1


def test_astep_is_cancelled_like_any_await(monkeypatch, caplog):
    """The cancellation is briefly delayed, to record the finished step if possible."""
    monkeypatch.setattr(runner, "_CANCELLED_STEP_GRACE_SECONDS", 0.01)
    job_context = context(InMemoryStepStore([NEVER]))

    async def task():
        waiting = asyncio.create_task(job_context.astep("a", async_return_one))
        while not job_context.step_store.asked:
            await asyncio.sleep(0)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting

    asyncio.run(task())
    assert "its step 'a' has finished, but was interrupted" in caplog.text


def test_step_in_async_code_or_with_a_coroutine_raises():
    job_context = context(InMemoryStepStore())

    async def task():
        job_context.step("a", pytest.fail)

    with pytest.raises(SynchronousOnlyOperation, match=r"await context\.astep"):
        asyncio.run(task())
    with pytest.raises(TypeError, match="coroutine function"):
        job_context.step("a", async_return_one)
    with pytest.raises(TypeError, match="of type coroutine"):
        job_context.step("a", lambda: async_return_one())


# --- Steps that are still running when the task fails or returns


def run_with(store, task, by=run, seconds=None):
    """Run a task with this step store. Return the outcome and the events that it noted."""
    job, events = make_claimed_job(max_attempts=5), []
    job_context = JobContext(job, None, threading.Event(), RunTimeLimit(seconds))
    job_context.step_store = store

    def call(context):
        return task(context, events.append)

    async def acall(context):
        return await task(context, events.append)

    function = acall if iscoroutinefunction(task) else call
    outcome = by(
        function, job=job, context=job_context, options={"takes_context": True}
    )
    events.append("over")
    return outcome, events


def test_a_step_in_another_thread_is_awaited_and_recorded():
    """This keeps a retry from overlapping with the step or running it again."""
    store, begun = InMemoryStepStore(), threading.Event()

    def task(context, note):
        def slow():
            begun.set()
            eventually(lambda: context.has_ended)
            note("slow")
            return 1

        def several():
            context.step("slow", slow)
            with pytest.raises(JobRunAborted, match="its task has ended"):
                context.step("next", pytest.fail)
            note("refused")

        threading.Thread(target=several).start()
        assert begun.wait(DEADLINE)
        raise ValueError

    outcome, events = run_with(store, task)
    assert isinstance(outcome, RetryLater)
    assert events.index("slow") < events.index("over")
    assert store.recorded == {"slow": "1"}


@pytest.mark.parametrize("by", [run, arun])
def test_sibling_coroutines_are_cancelled_when_a_step_fails(by):
    """They get time to clean up. This includes a coroutine that is between two steps."""
    store = InMemoryStepStore()

    async def task(context, note):
        ready = asyncio.Barrier(3)

        async def wait(name):
            try:
                await ready.wait()
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0)
                note(name)

        async def in_between():
            await context.astep("first", async_return_one)
            await wait("between")

        async def fail():
            await ready.wait()
            raise ValueError

        await asyncio.gather(
            context.astep("within", wait, "within"),
            in_between(),
            context.astep("fails", fail),
        )

    outcome, events = run_with(store, task, by)
    assert isinstance(outcome, RetryLater)
    assert sorted(events[:2]) == ["between", "within"] and events[2:] == ["over"]
    assert store.recorded == {"first": "1"}


@pytest.mark.parametrize("by", [run, arun])
@pytest.mark.parametrize("in_group", [False, True], ids=["gather", "TaskGroup"])
def test_running_sync_step_is_awaited_when_a_sibling_fails(by, in_group):
    """The running step is recorded. A step queued behind it in the same thread never starts."""
    store = InMemoryStepStore()

    async def task(context, note):
        begun, loop = asyncio.Event(), asyncio.get_running_loop()
        failed = threading.Event()

        def slow():
            loop.call_soon_threadsafe(begun.set)
            assert failed.wait(DEADLINE)
            note("slow")

        async def fail():
            await begun.wait()
            # Let the slow step finish only after the other steps have been cancelled.
            loop.call_later(0.01, failed.set)
            raise ValueError

        steps = [
            context.astep("slow", slow),
            context.astep("queued", pytest.fail),
            context.astep("fails", fail),
        ]
        if not in_group:
            return await asyncio.gather(*steps)
        async with asyncio.TaskGroup() as group:
            for step in steps:
                group.create_task(step)

    outcome, events = run_with(store, task, by)
    assert isinstance(outcome, RetryLater)
    assert events == ["slow", "over"]
    assert store.recorded == {"slow": "null"}


def test_step_cancelled_while_recording_waits_for_the_database():
    """The step's function has already returned, so its result is worth recording."""
    store, answer = InMemoryStepStore(), Future()
    job_context = context(store)

    async def task():
        asked = asyncio.Event()

        def record(*_):
            asked.set()
            return answer

        store.record_step = record
        step = asyncio.create_task(job_context.astep("a", async_return_one))
        await asked.wait()
        step.cancel()
        await asyncio.sleep(0)
        assert not step.done()
        answer.set_result(True)
        with pytest.raises(asyncio.CancelledError):
            await step

    asyncio.run(task())


def test_sync_step_inside_asyncio_timeout():
    """asyncio.timeout() still recognizes its own cancellation, and the step is recorded."""
    store, over = InMemoryStepStore(), threading.Event()
    job_context = context(store)

    async def task():
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0) as limit:
                asyncio.get_running_loop().call_later(0.01, over.set)
                await job_context.astep("a", over.wait, DEADLINE)
        assert limit.expired()

    asyncio.run(task())


@pytest.mark.parametrize("by", [run, arun])
@pytest.mark.parametrize("error", [Cancel("enough"), Discard()])
def test_cancel_and_discard_wait_for_steps_only_until_the_timeout(by, error):
    """If it waited longer, the process would be killed and the job would run again."""
    begun, over = threading.Event(), threading.Event()

    def slow():
        begun.set()
        over.wait(DEADLINE)

    def task(context, note):
        threading.Thread(target=context.step, args=("slow", slow)).start()
        assert begun.wait(DEADLINE)
        raise error

    async def atask(context, note):
        task(context, note)

    try:
        function = task if by is run else atask
        outcome, _ = run_with(InMemoryStepStore(), function, by, seconds=0.5)
    finally:
        over.set()
    assert isinstance(outcome, Cancelled | Failed)


def test_successful_task_does_not_wait_for_running_steps():
    begun, over = threading.Event(), threading.Event()

    def task(context, note):
        def slow():
            begun.set()
            over.wait(DEADLINE)

        threading.Thread(target=context.step, args=("slow", slow)).start()
        assert begun.wait(DEADLINE)

    outcome, _ = run_with(InMemoryStepStore(), task)
    assert not over.is_set()
    over.set()
    assert isinstance(outcome, Succeeded)
