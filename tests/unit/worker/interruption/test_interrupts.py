"""Tests for repeated interrupts of a timed-out task, and for cleaning up after them."""

import asyncio
import contextlib
import logging
import sys
import threading

import pytest

from django_leasequeue.exceptions import JobTimeout
from django_leasequeue.worker.interruption import interrupts, timeout
from django_leasequeue.worker.interruption.interrupts import ThreadInterrupter
from tests.support.helpers import DEADLINE, eventually, in_thread, paused
from tests.support.task_runs import arun, make_claimed_job, run
from tests.support.time_limits import manual_limit


@pytest.fixture
def limit(monkeypatch):
    monkeypatch.setattr(timeout, "TIMEOUT_GRACE_SECONDS", 3600.0)
    monkeypatch.setattr(timeout, "_OVERDUE_POLL_SECONDS", 0.005)
    with manual_limit() as time_limit:
        yield time_limit


def get_timeout_error(task, limit, by=run):
    job = make_claimed_job()
    outcome = by(task, options={"timeout": 1}, job=job, context=limit.context(job))
    assert outcome.error["exception_class"].endswith(".JobTimeout")
    return outcome.error


def await_interrupt(limit=None):
    if limit is not None:
        limit.expire()
    eventually(lambda: False)


def execute_bytecode():
    for _ in range(300):
        pass


def test_task_handling_another_error_gets_a_plain_job_timeout(limit):
    seen = []

    def task():
        try:
            try:
                raise OSError("handled at the deadline")
            except OSError:
                await_interrupt(limit)
        except JobTimeout as error:
            seen.append((type(error), error.timeout, type(error.__context__)))

    get_timeout_error(task, limit)
    assert seen == [(JobTimeout, None, OSError)]


# --- Repeated interrupts


def test_timeout_swallowed_by_logging_is_raised_again_immediately(limit, capsys):
    class Stream:
        def write(self, text):
            await_interrupt(limit)

    logger, seen = logging.Logger("shop"), []
    logger.addHandler(logging.StreamHandler(Stream()))

    def task():
        try:
            logger.info("a row")
            await_interrupt()
        except JobTimeout as error:
            limit.wait_for_checks()
            seen.append(type(error))

    get_timeout_error(task, limit)
    assert "--- Logging error ---" in capsys.readouterr().err
    assert seen == [JobTimeout]


def test_cleanup_after_the_except_block_has_the_grace_period(limit):
    done = []

    def task():
        with contextlib.suppress(JobTimeout):
            await_interrupt(limit)
        limit.wait_for_checks()
        done.append("cleanup")

    get_timeout_error(task, limit)
    assert done == ["cleanup"]


def test_timeout_is_raised_repeatedly_after_the_grace_period(limit):
    timeout.TIMEOUT_GRACE_SECONDS, caught = 0.0, []

    def swallow(limit=None):
        try:
            await_interrupt(limit)
        except JobTimeout:
            caught.append(True)

    def task():
        swallow(limit)
        while len(caught) < 3:
            with contextlib.suppress(JobTimeout):
                swallow()

    get_timeout_error(task, limit)
    assert len(caught) >= 3


def test_a_handler_is_not_interrupted_after_the_grace_period(limit):
    timeout.TIMEOUT_GRACE_SECONDS, done = 0.0, []

    def task():
        try:
            await_interrupt(limit)
        finally:
            try:
                raise OSError("an error that the cleanup handles")
            except OSError:
                limit.wait_for_checks()
            done.append("cleanup")

    get_timeout_error(task, limit)
    assert done == ["cleanup"]


def test_a_coroutine_is_cancelled_again_after_the_grace_period(limit, monkeypatch):
    monkeypatch.setattr(interrupts, "_REPEAT_CANCEL_INTERVAL_SECONDS", 0.0)
    done = []

    async def task():
        limit.expire()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(DEADLINE)
        await asyncio.to_thread(limit.wait_for_checks)
        done.append("cleanup")
        timeout.TIMEOUT_GRACE_SECONDS = 0.0
        await asyncio.sleep(DEADLINE)
        done.append("not cancelled")

    get_timeout_error(task, limit, by=arun)
    assert done == ["cleanup"]


# --- The end of the call


def test_a_call_does_not_end_while_an_interrupt_is_being_sent():
    entered, leave, interrupters = threading.Event(), threading.Event(), []

    def task():
        entered.set()
        leave.wait(DEADLINE)

    def call_then_more():
        interrupters.append(ThreadInterrupter(lambda: None))
        with contextlib.suppress(JobTimeout):
            interrupters[0].call(task)
        interrupters[0].close()
        execute_bytecode()

    def is_ending():
        return sys._current_frames()[worker.thread.ident].f_code.co_name == "call"

    with (
        paused(interrupts, "_raise_in_thread") as sending,
        in_thread(call_then_more) as worker,
    ):
        assert entered.wait(DEADLINE)
        with in_thread(interrupters[0].interrupt):
            sending.wait()
            leave.set()
            eventually(is_ending)
            sending.resume()
        worker.result()


def test_a_call_ends_if_a_finalizer_swallows_the_last_interrupt(monkeypatch):
    """The garbage collector can run a finalizer at any point, and ignores its exceptions."""
    raise_in_thread, ignored, results = interrupts._raise_in_thread, [], []

    class Garbage:
        def __del__(self):
            raise_in_thread(threading.get_ident(), JobTimeout)
            execute_bytecode()

    def collect_garbage(thread, exception_class):
        Garbage()

    monkeypatch.setattr(interrupts, "_raise_in_thread", collect_garbage)
    monkeypatch.setattr(sys, "unraisablehook", lambda e: ignored.append(e.exc_type))

    def call():
        interrupter = ThreadInterrupter(lambda: None)
        results.append(interrupter.call(interrupter.interrupt))
        interrupter.close()

    thread = threading.Thread(target=call, daemon=True)
    thread.start()
    thread.join(DEADLINE)
    assert results == [True]
    # The first was meant for the task, and the second was sent to replace the first.
    assert ignored == [JobTimeout, JobTimeout]


def test_an_interrupt_after_the_call_does_nothing():
    interrupted = []
    interrupter = ThreadInterrupter(lambda: interrupted.append(True))
    interrupter.call(execute_bytecode)
    interrupter.interrupt()
    execute_bytecode()
    assert not interrupted


# --- Locks


def is_free(lock):
    """Return whether another thread can acquire the lock."""

    def try_it():
        is_acquired = lock.acquire(blocking=False)
        if is_acquired:
            lock.release()
        return is_acquired

    with in_thread(try_it) as other:
        return other.result()


def test_logging_locks_left_held_are_released(limit):
    handler = logging.StreamHandler()

    def task():
        # Simulate an interrupt that arrives between acquire() and the `try` that follows it.
        for lock in (handler.lock, handler.lock, logging._lock):
            lock.acquire()
        await_interrupt(limit)

    get_timeout_error(task, limit)
    assert is_free(handler.lock)
    assert not logging._lock._is_owned()


@pytest.mark.parametrize("kind", [threading.RLock, threading.Lock])
def test_a_logging_lock_of_another_thread_stays_held(limit, kind):
    handler = logging.StreamHandler()
    handler.lock = kind()
    with handler.lock:
        with in_thread(
            lambda: get_timeout_error(lambda: await_interrupt(limit), limit)
        ) as job:
            job.result()
        assert not is_free(handler.lock)
