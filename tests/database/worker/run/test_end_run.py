"""Tests that the exceptions that end a run reach the worker from wherever a task raises them."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core.management import call_command
from django.db import transaction

from django_leasequeue import Cancel, Discard, Retry, Snooze, chain
from django_leasequeue.exceptions import EndRun
from django_leasequeue.models import Job, Queue, Step
from django_leasequeue.testing import run_jobs
from django_leasequeue.worker.run import lifecycle
from tests.support.executor import ExecutorHarness
from tests.support.helpers import DEADLINE
from tests.support.job_rows import temporary_task

pytestmark = pytest.mark.django_db(transaction=True)


def raiser(error_class, *args):
    def end(context):
        raise error_class(*args)

    return end


def meet_cancel(context):
    context.cancel()
    context.check()


def meet_lost_lease(context):
    context.lose("it could not be renewed in time")
    context.check()


# Each function that ends a run, with the job's status, attempts and recoveries afterwards.
ENDINGS = {
    "Retry": (raiser(Retry, 600), ("pending", 1, 0)),
    "Snooze": (raiser(Snooze, 600), ("pending", 0, 0)),
    "Discard": (raiser(Discard), ("failed", 1, 0)),
    "Cancel": (raiser(Cancel), ("cancelled", 0, 0)),
    "cancellation": (meet_cancel, ("cancelled", 0, 0)),
    "lost lease": (meet_lost_lease, ("pending", 0, 1)),
    "sleep": (lambda context: context.sleep("pause", 600), ("pending", 0, 0)),
    "wait": (lambda context: context.wait_for("ok", timeout=600), ("pending", 0, 0)),
}


def directly(context, end):
    end(context)


def in_step(context, end):
    context.step("outer", end, context)


def in_loop(context, end):
    context.each("outer", [1], lambda item: end(context))


def in_thread_pool(context, end):
    with ThreadPoolExecutor() as pool:
        list(pool.map(end, [context]))


def in_step_in_thread_pool(context, end):
    in_thread_pool(context, lambda context: in_step(context, end))


def in_async_to_sync(context, end):
    async_to_sync(in_sync_to_async)(context, end)


async def in_sync_to_async(context, end):
    await sync_to_async(end)(context)


async def in_gather(context, end):
    await asyncio.gather(asyncio.sleep(0), in_sync_to_async(context, end))


async def in_task_group(context, end):
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.Event().wait())
        group.create_task(in_sync_to_async(context, end))


async def in_step_in_task_group(context, end):
    async with asyncio.TaskGroup() as group:
        group.create_task(context.astep("other", asyncio.Event().wait))
        group.create_task(asyncio.to_thread(end, context))


async def in_task_group_in_step(context, end):
    await context.astep("outer", in_task_group, context, end)


async def beside_an_error_in_task_group(context, end):
    async def fail_when_cancelled():
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        raise OSError

    async with asyncio.TaskGroup() as group:
        group.create_task(fail_when_cancelled())
        group.create_task(in_sync_to_async(context, end))


SYNC_PLACES = [directly, in_step, in_loop, in_thread_pool, in_step_in_thread_pool]
SYNC_PLACES += [in_async_to_sync]
ASYNC_PLACES = [in_sync_to_async, in_gather, in_task_group, in_step_in_task_group]
ASYNC_PLACES += [in_task_group_in_step, beside_an_error_in_task_group]


def run_in_worker(function, **options):
    """Run a new job once in an executor, and return its status, attempts and recoveries."""
    options |= {"name": "tests.work", "takes_context": True, "max_attempts": 3}
    with temporary_task(function, **options) as task:
        job = task.dispatch().job
        harness = ExecutorHarness()
        try:
            harness.wait_for_outcome(*harness.start_all())
        finally:
            harness.executor.close(DEADLINE, 0)
    job.refresh_from_db()
    return job.status, job.attempts, job.recoveries


@pytest.mark.parametrize("name", ENDINGS)
@pytest.mark.parametrize("place", SYNC_PLACES + ASYNC_PLACES)
def test_passes_except_exception(place, name):
    end, expected = ENDINGS[name]

    def work(context):
        with suppress(Exception):
            place(context, end)
        went_on.append(True)

    async def awork(context):
        with suppress(Exception):
            await place(context, end)
        went_on.append(True)

    went_on = []
    assert run_in_worker(work if place in SYNC_PLACES else awork) == expected
    # In a helper thread, check() raises an ordinary exception.
    is_in_pool = place in (in_thread_pool, in_step_in_thread_pool)
    assert bool(went_on) == (is_in_pool and end in (meet_cancel, meet_lost_lease))


@pytest.mark.parametrize("method", ["asleep", "await_for"])
@pytest.mark.parametrize("runner", ["gather", "TaskGroup"])
def test_async_suspension_passes_except_exception(runner, method):
    async def pause(context):
        with suppress(Exception):
            if method == "asleep":
                await context.asleep("pause", 600)
            else:
                await context.await_for("ok", timeout=600)
        went_on.append("coroutine")

    async def work(context):
        with suppress(Exception):
            if runner == "gather":
                await asyncio.gather(pause(context), asyncio.sleep(0))
            else:
                async with asyncio.TaskGroup() as group:
                    group.create_task(pause(context))
                    group.create_task(asyncio.Event().wait())
        went_on.append("task")

    went_on = []
    assert run_in_worker(work) == ("pending", 0, 0)
    assert went_on == []


@pytest.mark.parametrize("name", ENDINGS)
@pytest.mark.parametrize("kind", ["block", "task", "step"])
def test_rolls_back_a_transaction(kind, name):
    end, expected = ENDINGS[name]
    if name in ("sleep", "wait"):
        expected = ("failed", 1, 0)  # They are refused in a transaction.

    def write_and_end(context):
        Queue.objects.create(name="written")
        end(context)

    def work(context):
        with suppress(Exception):
            if kind == "step":
                context.atomic_step("write", write_and_end, context)
            else:
                with transaction.atomic():
                    write_and_end(context)

    assert run_in_worker(work, atomic=kind == "task") == expected
    assert not Queue.objects.filter(name="written").exists()


@pytest.mark.parametrize("error", [Retry(0), Snooze(0), Discard(), Cancel()], ids=type)
def test_step_replays_a_request_that_the_task_has_caught_by_name(error):
    calls, caught = [], []

    def end():
        calls.append(1)
        raise error

    def work(context):
        try:
            context.step("try", end)
        except EndRun as request:
            caught.append((type(request), str(request)))
        context.step("fallback", int)
        context.sleep("pause", 10)

    with temporary_task(work, name="tests.work", takes_context=True) as task:
        task.dispatch()
        run_jobs(through=60)
    assert (calls, caught) == ([1], [(type(error), str(error))] * 2)


@pytest.mark.parametrize("is_async", [False, True])
def test_lease_is_lost_while_the_errors_of_a_success_are_stored(is_async):
    """The test helpers' store must pass on JobRunAborted, or the run would wait forever."""

    def fail_and_lose_job(context):
        Job.objects.all().force_release()
        raise OSError

    def work(context):
        if not context.redelivered:
            with suppress(OSError):
                context.step("fail", fail_and_lose_job, context)

    async def awork(context):
        if not context.redelivered:
            with suppress(OSError):
                await context.astep("fail", fail_and_lose_job, context)

    function = awork if is_async else work
    with temporary_task(function, name="tests.work", takes_context=True) as task:
        task.dispatch()
        assert [run.word for run in run_jobs()] == ["lost", "succeeded"]
    assert not Step.objects.exists()


def test_cancelled_loop_that_skips_errors_cancels_its_follower():
    sent = []

    def send_all(context):
        for number in range(3):
            with suppress(Exception):
                context.check()
                sent.append(number)
                Job.objects.filter(pk=context.job_id).cancel()
                context.cancel()

    with (
        temporary_task(send_all, name="tests.send", takes_context=True) as send,
        temporary_task(lambda: sent.append("all"), name="tests.report") as report,
    ):
        Job.objects.dispatch_many(chain(send.spec(), report.spec()))
        run_jobs()
    assert list(Job.objects.values_list("status", flat=True)) == ["cancelled"] * 2
    assert sent == [0]


async def answer_later(value):
    return value


# Each way to hand the context a function, which returns what `get()` does.
RETURNING = {
    "step": lambda context, get: context.step("call", get),
    "atomic_step": lambda context, get: context.atomic_step("call", get),
    "each": lambda context, get: context.each("calls", [1], lambda item: get()),
    "astep": lambda context, get: async_to_sync(context.astep)("call", get),
    "astep, coroutine": lambda context, get: async_to_sync(context.astep)(
        "call", answer_later, get()
    ),
    "aeach, awaitable": lambda context, get: async_to_sync(aeach)(context, get),
}


async def aeach(context, get):
    await context.aeach("calls", [1], lambda item: answer_later(get()))


@pytest.mark.parametrize(
    ("get", "expected"),
    [
        (lambda: Snooze(600), ("pending", 0, 0)),
        (lambda: Retry, ("pending", 1, 0)),
        (Discard, ("failed", 1, 0)),
        (Cancel, ("cancelled", 0, 0)),
    ],
)
@pytest.mark.parametrize("method", RETURNING)
def test_returned_request_is_raised(method, get, expected):
    assert run_in_worker(lambda context: RETURNING[method](context, get)) == expected
    assert not Step.objects.filter(kind=None).exists()
    assert not any(
        "TypeError" in e["exception_class"] for e in Job.objects.get().errors
    )


def test_request_that_a_reminder_returns_is_raised():
    def work(context):
        context.wait_for("ok", timeout=600, remind=Cancel, remind_every=60)

    with temporary_task(work, name="tests.work", takes_context=True) as task:
        task.dispatch()
        assert [run.word for run in run_jobs(through=90)] == ["snoozed", "cancelled"]


def test_request_of_a_backoff_gives_the_default_delay(caplog):
    def backoff(attempt):
        raise Discard

    assert run_in_worker(raiser(OSError), backoff=backoff) == ("pending", 1, 0)
    assert "uses the default backoff" in caplog.text
    assert Job.objects.get().errors[0]["exception_class"] == "builtins.OSError"


def test_request_before_the_task_is_called_is_a_failed_attempt(monkeypatch):
    def bind_task(*args):
        raise Snooze(600)  # As the _missing_() of an enum might.

    monkeypatch.setattr(lifecycle, "may_have_annotated_values", lambda *_: True)
    monkeypatch.setattr(lifecycle, "bind_task", bind_task)
    with temporary_task(lambda value: None, name="tests.work") as task:
        task.dispatch(1)
        assert [run.word for run in run_jobs(raises=False)] == ["failed"]
    assert Job.objects.get().errors[0]["exception_class"].endswith("Snooze")


def test_eager_job_that_is_discarded_raises_at_dispatch_but_not_in_a_command(settings):
    settings.LEASEQUEUE = {"IMMEDIATE": "eager"}
    with temporary_task(raiser(Discard), name="tests.work", takes_context=True) as task:
        with pytest.raises(Discard) as caught:
            task.dispatch()
        assert isinstance(caught.value, Exception)  # A view would answer with a 500.
        call_command("jobs", "dispatch", "tests.work")
    assert list(Job.objects.values_list("status", flat=True)) == ["failed"] * 2


def test_direct_call_passes_the_request_to_the_calling_job():
    with temporary_task(raiser(Snooze, 600), name="tests.inner") as inner:

        def work(context):
            with suppress(Exception):
                inner(None)

        assert run_in_worker(work) == ("pending", 0, 0)
