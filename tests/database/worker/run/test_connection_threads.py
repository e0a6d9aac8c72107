"""Tests for reusing threads and their database connections between tasks."""

import asyncio
import threading
from queue import Empty, SimpleQueue

import pytest
from asgiref.sync import sync_to_async
from django.db import connection, connections, transaction

from django_leasequeue.exceptions import TransactionLeftOpen
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.worker.connections import sessions
from django_leasequeue.worker.run import connection_threads, runner
from django_leasequeue.worker.run.connection_threads import (
    AsyncTaskConnections,
    DatabaseThreadPool,
    LowestThreadFirstQueue,
    QueueThreadPool,
)
from tests.models import Effect
from tests.support.helpers import DEADLINE, eventually
from tests.support.task_runs import (
    make_claimed_job,
    make_context,
    registered_task,
    run,
)

pytestmark = pytest.mark.django_db(transaction=True)


async def arun(function, threads):
    """Run a function as a job's task in the current event loop."""
    job = make_claimed_job()
    with registered_task(function):
        return await runner.arun_task(job, make_context(job), threads)


def raw_connection():
    connection.ensure_connection()
    return connection.connection


@pytest.fixture
def threads():
    pool = DatabaseThreadPool()
    yield pool
    pool.close()


def raw_connections_used(threads, *jobs):
    """Run coroutine functions in sequence and return the raw connection each one used."""

    async def work():
        seen = []
        for job in jobs:

            async def task(job=job):
                await job()
                seen.append(await sync_to_async(raw_connection)())

            await arun(task, threads)
        return seen

    return asyncio.run(work())


async def write():
    await Effect.objects.acreate(name="a")


async def modify_connection():
    await sync_to_async(leave_autocommit_off)()


def leave_autocommit_off():
    transaction.set_autocommit(False)


async def noop():
    pass


def test_next_job_reuses_connection(threads):
    first, second, third = raw_connections_used(threads, write, write, noop)
    assert first is second is third


def test_connection_modified_by_task_is_not_reused(threads):
    first, second = raw_connections_used(threads, modify_connection, write)
    assert first is not second


def test_thread_returned_after_close_is_shut_down(threads):
    thread = threads.acquire()
    used = thread.submit(lambda: (raw_connection(), connections["default"])[1]).result()
    threads.close()
    assert used.connection is not None
    threads.release(thread)
    eventually(lambda: used.connection is None)


def test_concurrent_jobs_get_separate_threads(threads):
    async def work():
        barrier = asyncio.Barrier(3)
        seen = []

        async def task():
            await write()
            seen.append(await sync_to_async(threading.get_ident)())
            await barrier.wait()

        with registered_task(task):
            jobs = [make_claimed_job() for _ in range(3)]
            runs = (runner.arun_task(job, make_context(job), threads) for job in jobs)
            assert await asyncio.gather(*runs) == [Succeeded("null")] * 3
        return seen

    first, second = asyncio.run(work()), asyncio.run(work())
    assert len(set(first)) == 3
    assert set(first) == set(second)


def test_job_without_database_access_takes_no_thread(threads, monkeypatch):
    monkeypatch.setattr(DatabaseThreadPool, "acquire", None)
    assert asyncio.run(arun(noop, threads)) == Succeeded("null")


def test_open_transaction_does_not_leak_to_next_job(threads):
    async def leave():
        await sync_to_async(transaction.atomic().__enter__)()
        await write()

    async def work():
        return await arun(leave, threads), await arun(write, threads)

    left, written = asyncio.run(work())
    assert left.error["exception_class"].endswith(TransactionLeftOpen.__name__)
    assert written == Succeeded("null")
    assert Effect.objects.count() == 1


def test_idle_thread_is_shut_down(threads, monkeypatch):
    monkeypatch.setattr(connection_threads, "CONNECTION_IDLE_SECONDS", 0)

    async def work():
        seen = []

        async def task():
            await write()
            seen.append(await sync_to_async(lambda: connections["default"])())

        await arun(task, threads)
        # The thread's idle timer was set before this timer, so it fires first.
        over = asyncio.Event()
        asyncio.get_running_loop().call_later(0, over.set)
        await over.wait()
        assert not threads._idle_threads
        return seen

    [used] = asyncio.run(work())
    eventually(lambda: used.connection is None)


def test_connection_of_cancelled_run_is_not_reused(threads):
    async def work():
        seen = []
        reached = asyncio.Event()

        async def wait():
            seen.append(await sync_to_async(raw_connection)())
            reached.set()
            await asyncio.Event().wait()

        async def task():
            seen.append(await sync_to_async(raw_connection)())

        running = asyncio.create_task(arun(wait, threads))
        await reached.wait()
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running
        await arun(task, threads)
        return seen

    first, second = asyncio.run(work())
    assert first is not second


def test_busy_thread_is_not_given_to_another_run(threads, monkeypatch):
    """A sync call that timed out in the coroutine keeps running, and its run waits for it."""
    entered, proceed = threading.Event(), threading.Event()
    leave = AsyncTaskConnections.__aexit__

    def block():
        entered.set()
        assert proceed.wait(DEADLINE)

    async def give_up():
        call = asyncio.create_task(sync_to_async(block)())
        await asyncio.to_thread(entered.wait, DEADLINE)
        call.cancel()

    async def work():
        is_leaving = asyncio.Event()

        async def left(*args):
            is_leaving.set()
            await leave(*args)

        monkeypatch.setattr(AsyncTaskConnections, "__aexit__", left)
        running = asyncio.create_task(arun(give_up, threads))
        await is_leaving.wait()
        free_meanwhile = list(threads._idle_threads)
        proceed.set()
        await running
        return free_meanwhile, len(threads._idle_threads)

    assert asyncio.run(work()) == ([], 1)


# --- The threads of sync tasks


@pytest.fixture
def run_in_pool():
    """Yield a function that runs a job in one of five threads, and returns its connection."""
    results = SimpleQueue()

    def work(_):
        run(lambda: results.put(raw_connection()))

    pool = QueueThreadPool("test", work)
    for _ in range(5):
        pool.start_thread()

    def run_job():
        eventually(lambda: len(pool.queue._inboxes_by_thread_id) == 5)
        pool.queue.put("job")
        return results.get(timeout=DEADLINE)

    yield run_job
    assert pool.close(DEADLINE) == 0


def test_spare_threads_open_no_connections(run_in_pool, monkeypatch):
    monkeypatch.setattr(sessions, "CONNECTION_IDLE_SECONDS", DEADLINE)
    assert len({run_in_pool() for _ in range(10)}) == 1


def test_queue_keeps_the_order_of_items():
    queue = LowestThreadFirstQueue()
    for item in "abc":
        queue.put(item)
    assert [queue.get(), queue.get_nowait(), queue.get(timeout=0)] == ["a", "b", "c"]


def test_thread_that_stopped_waiting_is_given_no_item():
    queue = LowestThreadFirstQueue()
    with pytest.raises(Empty):
        queue.get(timeout=0)
    queue.put("job")
    assert queue.get_nowait() == "job"


def test_item_that_arrives_just_after_the_timeout_is_not_lost(monkeypatch):
    queue = LowestThreadFirstQueue()

    class LateInbox(SimpleQueue):
        def get(self, block, timeout):
            queue.put("job")
            raise Empty

    monkeypatch.setattr(connection_threads, "SimpleQueue", LateInbox)
    assert queue.get(timeout=0) == "job"
