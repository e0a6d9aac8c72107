"""Tests of the stack that is reported for a running job."""

import asyncio
import re
import sys
import threading
from contextlib import ExitStack, aclosing, asynccontextmanager
from unittest.mock import Mock

import pytest
from asgiref.sync import async_to_sync, sync_to_async

from django_leasequeue.tasks.tracebacks import TRACEBACK_SIZE_LIMITS
from django_leasequeue.worker.tracking import stacks
from tests.support.executor import ExecutorHarness
from tests.support.helpers import DEADLINE, eventually
from tests.support.job_rows import temporary_task

pytestmark = pytest.mark.django_db(transaction=True)
MAIN = "Stack (most recent call last):"
RELEASED = threading.Event()


def block():
    secret = "s3cr" + "3t"
    RELEASED.wait(DEADLINE)
    return secret


async def suspend():
    while not RELEASED.is_set():
        await asyncio.sleep(0.01)


@pytest.fixture
def start():
    """Return a function that runs a function as a job, and returns the ClaimedJob."""
    RELEASED.clear()
    harness = ExecutorHarness(threads=2, async_tasks=2)
    with ExitStack() as tasks:

        def start(function, **options):
            name = f"tests.{function.__name__}"
            tasks.enter_context(
                temporary_task(function, name=name, **options)
            ).dispatch()
            return harness.start_all()[0]

        yield start
        RELEASED.set()
        eventually(lambda: not len(harness.running))
        harness.executor.close(DEADLINE, 0)


def wait_for_stacks(job, *expected):
    """Wait until the job's stacks have these titles and functions of this file."""

    def matches():
        text = stacks.format_run_stack(job)
        found = [
            [part.partition("\n")[0], *re.findall(r'test_stacks.py", .* in (.*)', part)]
            for part in re.split(r"\n(?=\S)", text)
        ]
        assert found[:1] + sorted(found[1:]) == list(expected), text
        return text

    return eventually(matches)


@pytest.mark.parametrize("options", [{}, {"timeout": 600}, {"atomic": True}])
def test_stack_starts_at_the_task_and_has_source_but_no_values(start, options):
    def task():
        block()

    job = start(task, **options)
    text = wait_for_stacks(job, [MAIN, "task", "block"])
    assert text.splitlines()[1].endswith(", in task")
    assert text.splitlines()[2] == "    block()"
    assert "s3cr3t" not in text
    names = [frame.function for frame in stacks.get_task_stack(job)]
    assert names[:2] == ["task", "block"]


def test_stack_survives_a_loader_that_raises(start, monkeypatch):
    job = start(block)
    monkeypatch.setattr(
        stacks, "linecache", Mock(getline=Mock(side_effect=RuntimeError))
    )
    assert "in block\n  File" in wait_for_stacks(job, [MAIN, "block"])


def test_ended_run_has_no_stack(start):
    job = start(block)
    wait_for_stacks(job, [MAIN, "block"])
    RELEASED.set()
    eventually(lambda: stacks.format_run_stack(job) == "")
    assert stacks.get_task_stack(job) == []


def test_stack_is_discarded_if_the_run_ends_while_it_is_read(start, monkeypatch):
    job = start(block)
    wait_for_stacks(job, [MAIN, "block"])

    def finish_then_read(read=sys._current_frames):
        RELEASED.set()
        eventually(lambda: job.thread_id is None)
        return read()

    monkeypatch.setattr(sys, "_current_frames", finish_then_read)
    assert stacks.format_run_stack(job) == ""


def test_busy_loop(start):
    def spin():
        while not RELEASED.is_set():
            pass

    wait_for_stacks(start(spin), [MAIN, "spin"])


def test_await_chain_passes_through_generators_and_custom_awaitables(start):
    class Response:
        def __await__(self):
            return suspend().__await__()

    async def rows():
        yield await Response()

    @asynccontextmanager
    async def session():
        async for _ in rows():
            pass
        yield

    async def task():
        async with session():
            pass

    wait_for_stacks(start(task), [MAIN, "task", "session", "rows", "suspend"])


def test_await_chain_passes_through_anext_and_aclose(start):
    async def rows():
        try:
            yield
        finally:
            await suspend()

    async def pages():
        async with aclosing(rows()) as iterator:
            await anext(iterator)
        yield

    async def task():
        await anext(pages(), None)

    wait_for_stacks(start(task), [MAIN, "task", "pages", "rows", "suspend"])


def test_await_chain_ends_at_an_arbitrary_iterator():
    """Following what any built-in object refers to would never end in a cycle."""
    cycle = []
    cycle.append(cycle)
    assert stacks._inspect_awaitable(iter(cycle)) == (None, False, None)


@pytest.mark.parametrize("thread_sensitive", [True, False])
def test_each_job_continues_in_its_own_sync_to_async_thread(start, thread_sensitive):
    def query():
        block()

    async def first():
        await sync_to_async(query, thread_sensitive=thread_sensitive)()

    async def second():
        await sync_to_async(block, thread_sensitive=thread_sensitive)()

    one, two = start(first), start(second)
    assert "asgiref" not in wait_for_stacks(one, [MAIN, "first", "query", "block"])
    wait_for_stacks(two, [MAIN, "second", "block"])


def test_plain_task_continues_through_async_to_sync_and_back(start):
    def query():
        async_to_sync(suspend)()

    async def fetch():
        await sync_to_async(query)()

    def task():
        async_to_sync(fetch)()

    wait_for_stacks(start(task), [MAIN, "task", "fetch", "query", "suspend"])


@pytest.mark.parametrize("is_async", [True, False])
def test_other_asyncio_tasks_are_listed_and_counted(start, is_async):
    async def download():
        await sync_to_async(block)()

    async def gather():
        await asyncio.gather(download(), suspend(), suspend(), suspend())

    def task():
        async_to_sync(gather)()

    neighbour = start(suspend)
    wait_for_stacks(
        start(gather if is_async else task),
        [MAIN, "gather"] if is_async else [MAIN, "task", "gather"],
        ["Another asyncio task of the job (3 times):", "suspend"],
        ["Another asyncio task of the job:", "download", "block"],
    )
    wait_for_stacks(neighbour, [MAIN, "suspend"])


def test_thread_of_to_thread_is_listed(start):
    async def task():
        await asyncio.to_thread(block)

    job, neighbour = start(task), start(suspend)
    wait_for_stacks(job, [MAIN, "task"], ["A thread that works for the job:", "block"])
    wait_for_stacks(neighbour, [MAIN, "suspend"])


def test_coroutine_that_blocks_the_event_loop_is_shown_to_its_neighbours(start):
    async def fetch():
        block()

    async def task():
        await fetch()

    neighbour = start(suspend)
    wait_for_stacks(neighbour, [MAIN, "suspend"])
    wait_for_stacks(start(task), [MAIN, "task", "fetch", "block"])
    wait_for_stacks(
        neighbour,
        [MAIN, "suspend"],
        [
            "The event loop is busy with code outside this job:",
            "task",
            "fetch",
            "block",
        ],
    )


def test_deep_and_numerous_stacks_are_cut(start):
    async def descend(depth):
        await (descend(depth - 1) if depth else suspend())

    async def task():
        others = [asyncio.create_task(descend(depth)) for depth in range(13)]
        await descend(300)
        await asyncio.wait(others)

    job = start(task)

    def is_cut():
        text = stacks.format_run_stack(job)
        assert "(264 frames cut)" in text
        assert text.endswith("… (3 more stacks cut) …")
        return text

    assert len(eventually(is_cut)) <= TRACEBACK_SIZE_LIMITS[0]
