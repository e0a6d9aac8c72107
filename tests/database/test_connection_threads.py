"""worker.run.connection_threads: the connections of `async def` tasks, and who gets them next."""

import asyncio
import threading

import pytest
from asgiref.sync import sync_to_async
from django.db import connection, connections, transaction

from django_leasequeue.exceptions import TransactionLeftOpen
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.worker.run import connection_threads, runner
from django_leasequeue.worker.run.connection_threads import (
    ConnectionThreads,
    CoroutineConnections,
)
from tests.models import Effect
from tests.support.helpers import DEADLINE, eventually
from tests.support.task_runs import claimed, context_of, registered

pytestmark = pytest.mark.django_db(transaction=True)


async def arun(function, threads):
    """Run a function as the task of a job, in this event loop."""
    job = claimed()
    with registered(function):
        return await runner.arun(job, context_of(job), threads)


def driver():
    connection.ensure_connection()
    return connection.connection


@pytest.fixture
def threads():
    made = ConnectionThreads()
    yield made
    made.close()


def drivers_of(threads, *jobs):
    """Run coroutine functions one after the other; return the driver's connections they had."""

    async def work():
        seen = []
        for job in jobs:

            async def task(job=job):
                await job()
                seen.append(await sync_to_async(driver)())

            await arun(task, threads)
        return seen

    return asyncio.run(work())


async def write():
    await Effect.objects.acreate(name="a")


async def change():
    await sync_to_async(leave_autocommit_off)()


def leave_autocommit_off():
    transaction.set_autocommit(False)


async def nothing():
    pass


def test_the_next_job_has_the_connection_of_the_last(threads):
    first, second, third = drivers_of(threads, write, write, nothing)
    assert first is second is third


def test_but_for_one_that_a_task_has_changed(threads):
    first, second = drivers_of(threads, change, write)
    assert first is not second


def test_a_thread_that_comes_back_after_the_close_ends_too(threads):
    thread = threads.take()
    used = thread.submit(lambda: (driver(), connections["default"])[1]).result()
    threads.close()
    assert used.connection is not None
    threads.give_back(thread)
    eventually(lambda: used.connection is None)


def test_jobs_at_one_time_have_each_its_own(threads):
    async def work():
        barrier = asyncio.Barrier(3)
        seen = []

        async def task():
            await write()
            seen.append(await sync_to_async(threading.get_ident)())
            await barrier.wait()

        with registered(task):
            jobs = [claimed() for _ in range(3)]
            runs = (runner.arun(job, context_of(job), threads) for job in jobs)
            assert await asyncio.gather(*runs) == [Succeeded("null")] * 3
        return seen

    first, second = asyncio.run(work()), asyncio.run(work())
    assert len(set(first)) == 3
    assert set(first) == set(second)


def test_a_job_that_uses_no_connection_takes_no_thread(threads, monkeypatch):
    monkeypatch.setattr(ConnectionThreads, "take", None)
    assert asyncio.run(arun(nothing, threads)) == Succeeded("null")


def test_what_one_leaves_open_is_not_the_next_one_s(threads):
    async def leave():
        await sync_to_async(transaction.atomic().__enter__)()
        await write()

    async def work():
        return await arun(leave, threads), await arun(write, threads)

    left, written = asyncio.run(work())
    assert left.error["exception_class"].endswith(TransactionLeftOpen.__name__)
    assert written == Succeeded("null")
    assert Effect.objects.count() == 1


def test_a_thread_that_no_job_takes_for_a_moment_ends(threads, monkeypatch):
    monkeypatch.setattr(connection_threads, "IDLE", 0)

    async def work():
        seen = []

        async def task():
            await write()
            seen.append(await sync_to_async(lambda: connections["default"])())

        await arun(task, threads)
        # The thread's own timer was set before this one.
        over = asyncio.Event()
        asyncio.get_running_loop().call_later(0, over.set)
        await over.wait()
        assert not threads._free
        return seen

    [used] = asyncio.run(work())
    eventually(lambda: used.connection is None)


def test_a_cancelled_run_hands_on_no_connection(threads):
    async def work():
        seen = []
        reached = asyncio.Event()

        async def wait():
            seen.append(await sync_to_async(driver)())
            reached.set()
            await asyncio.Event().wait()

        async def task():
            seen.append(await sync_to_async(driver)())

        running = asyncio.create_task(arun(wait, threads))
        await reached.wait()
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running
        await arun(task, threads)
        return seen

    first, second = asyncio.run(work())
    assert first is not second


def test_a_thread_that_is_still_busy_is_given_to_no_other_run(threads, monkeypatch):
    """As with a call that timed out in the coroutine: it goes on, and its run waits for it."""
    is_there, goes_on = threading.Event(), threading.Event()
    leave = CoroutineConnections.__aexit__

    def block():
        is_there.set()
        assert goes_on.wait(DEADLINE)

    async def give_up():
        call = asyncio.create_task(sync_to_async(block)())
        await asyncio.to_thread(is_there.wait, DEADLINE)
        call.cancel()

    async def work():
        is_leaving = asyncio.Event()

        async def left(*args):
            is_leaving.set()
            await leave(*args)

        monkeypatch.setattr(CoroutineConnections, "__aexit__", left)
        running = asyncio.create_task(arun(give_up, threads))
        await is_leaving.wait()
        free_meanwhile = list(threads._free)
        goes_on.set()
        await running
        return free_meanwhile, len(threads._free)

    assert asyncio.run(work()) == ([], 1)
