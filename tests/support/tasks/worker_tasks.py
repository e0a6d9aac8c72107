"""Test tasks that wait, fail or misbehave in a worker. Workers load them via workers.SETTINGS.

To "announce" a line is to write it to `path`, usually the FIFO of a
helpers.Announcement. A task that then waits is released by Announcement.release().
"""

import asyncio
import contextlib
import gc
import multiprocessing
import os
import signal
import sys
import threading
import time
from functools import partial

from django.db import DatabaseError, Error, connections, transaction

from django_leasequeue import Cancel, Retry, task
from django_leasequeue.models import Job
from django_leasequeue.worker.execution.prefetch import PREFETCH_SECONDS
from tests.models import Effect
from tests.support.tasks import spawned_process


@task
def pass_gate(path, label):
    """Wait until the lock on `<path>.gate` is free, then record the run in the file `path`."""
    # Imported here because tests.support.settings.windows removes this module.
    import fcntl

    with open(f"{path}.gate", "rb") as gate:
        fcntl.flock(gate, fcntl.LOCK_SH)
    _append_line(path, f"{os.getpid()} {label}")


@task
async def announce_then_wait_async(path, label=""):
    """Announce '<pid> <label>' and wait in the event loop forever."""
    _append_line(path, f"{os.getpid()} {label}".rstrip())
    await asyncio.Event().wait()


@task
def write_on_new_connection(path):
    """Announce '<pid>', wait to be released, connect and write, and announce 'tried'."""
    _announce_and_wait(path, "")
    connections["default"].close()
    try:
        get_driver_name.dispatch()
    finally:
        _append_line(path, "tried")


@task
def get_driver_name():
    return connections["default"].Database.__name__


@task
def get_gc_thresholds():
    return list(gc.get_threshold())


@task
def double_in_subprocess(method, number):
    """Double `number` in a multiprocessing subprocess that uses the given start method."""
    context = multiprocessing.get_context(method)
    results = context.Queue()
    process = context.Process(target=spawned_process.double, args=(results, number))
    process.start()
    doubled = results.get(timeout=60)
    process.join()
    return doubled


@task
def leak_memory(path, mebibytes):
    """Allocate memory that is never freed, then wait until the test releases the task."""
    _leaked_memory.append(bytearray(os.urandom(1) * (mebibytes * 1024 * 1024)))
    _announce_and_wait(path, "")


_leaked_memory: list[bytearray] = []


@task
async def add_async(a, b):
    await asyncio.sleep(0)
    return a + b


@task
def run_slowly(number):
    """Run long enough that the worker doesn't prefetch further jobs."""
    time.sleep(2 * PREFETCH_SECONDS)


@task(takes_context=True)
def wait_for_shutdown(context, path):
    """Announce '<pid> started', wait for the worker to shut down, and announce 'stopping'."""
    _append_line(path, f"{os.getpid()} started")
    while not context.stopping:
        time.sleep(0.01)
    _append_line(path, "stopping")
    return "saw stopping"


@task(takes_context=True)
def wait_until_lease_lost(context, path):
    """Announce '<pid> started', wait until the lease is lost, announce 'lost' and call check()."""
    _append_line(path, f"{os.getpid()} started")
    while not context.lease_lost:
        time.sleep(0.01)
    _append_line(path, "lost")
    context.check()


@task(takes_context=True)
def wait_for_cancel_request(context, path, obey):
    """Announce '<pid> started' and wait for a cancel request. Ignore it unless `obey` is true."""
    _append_line(path, f"{os.getpid()} started")
    while not context.cancel_requested:
        time.sleep(0.01)
    if obey:
        context.check()
    return "finished all the same"


@task(takes_context=True, atomic=True, timeout=250)
def report_progress_atomically(context, path):
    """Report progress in an atomic task, announce '<pid> reported' and wait to be released."""
    _report_progress(context, path)


@task(takes_context=True)
def report_progress(context, path):
    """Report progress outside a transaction, announce '<pid> reported' and wait to be released."""
    _report_progress(context, path)


@task(takes_context=True)
async def atell_progress(context, path):
    """Report progress in an async task, then block the event loop until released."""
    _report_progress(context, path)


@task(takes_context=True)
def report_cost(context, path, cost):
    """Announce '<pid> started', wait to be released, and report the cost of the rate "tokens"."""
    _announce_and_wait(path, "started")
    context.set_cost("tokens", cost)


@task(takes_context=True)
def spend(context, cost):
    context.set_cost("tokens", cost)


def _report_progress(context, path):
    for done in range(100):
        context.progress(done, 100, "rows")
    context.progress(50, 100, "half")
    _append_line(path, f"{os.getpid()} reported")
    with open(f"{path}.go", "rb", buffering=0) as go:
        go.read(1)


@task(max_attempts=2)
def cancel_itself(path):
    """Announce '<pid> asked', wait to be released, announce '<pid> raises' and raise Cancel."""
    try:
        _announce_and_wait(path, "asked")
        raise Cancel("no longer wanted")
    finally:
        _append_line(path, f"{os.getpid()} raises")


@task(takes_context=True, max_attempts=2)
def take_two_steps(context, path):
    """Run two steps, waiting for the test inside each step and between them.

    The three waits announce '<pid> first', '<pid> between' and '<pid> second'.
    """
    first = context.step("first", _announce_and_wait, path, "first")
    _announce_and_wait(path, "between")
    second = context.step("second", _announce_and_wait, path, "second")
    return [first, second]


@task(takes_context=True, max_attempts=2)
async def atake_two_steps(context, path):
    """The async version of take_two_steps()."""
    first = await context.astep("first", _announce_and_wait, path, "first")
    await asyncio.to_thread(_announce_and_wait, path, "between")
    second = await context.astep("second", _aannounce_and_wait, path, "second")
    return [first, second]


@task(takes_context=True, max_attempts=2)
async def take_steps_together(context, path):
    """Run steps concurrently. One announces '<pid> slow' and waits for the test in a thread.

    In the first attempt, a second step then announces '<pid> fails' and raises Retry,
    and a third announces '<pid> stopped' when it is cancelled.
    """
    loop, begun = asyncio.get_running_loop(), asyncio.Event()

    def slow():
        loop.call_soon_threadsafe(begun.set)
        return _announce_and_wait(path, "slow")

    async def fail():
        await begun.wait()
        _append_line(path, f"{os.getpid()} fails")
        raise Retry(delay=0)

    async def wait():
        try:
            await asyncio.Event().wait()
        finally:
            _append_line(path, f"{os.getpid()} stopped")

    steps = [context.astep("slow", slow)]
    if context.attempt == 1:
        steps += [context.astep("waits", wait), context.astep("fails", fail)]
    return (await asyncio.gather(*steps))[0]


def _announce_and_wait(path, label):
    _append_line(path, f"{os.getpid()} {label}")
    with open(f"{path}.go", "rb", buffering=0) as go:
        go.read(1)
    return [label, os.getpid()]


async def _aannounce_and_wait(path, label):
    return await asyncio.to_thread(_announce_and_wait, path, label)


@task(max_attempts=3)
def fail_until(path, times):
    """Request an immediate retry in each of the first `times` runs, then succeed."""
    _append_line(path, "run")
    with open(path, "rb") as file:
        if len(file.readlines()) <= times:
            raise Retry(delay=0)
    return "at last"


@task(max_attempts=3, takes_context=True)
def wait_in_retry(context, path, delay=0):
    """Request a retry after `delay` seconds. In the retry, announce '<pid> started' and wait."""
    if context.attempt == 1:
        raise Retry(delay=delay)
    _append_line(path, f"{os.getpid()} started")
    with open(f"{path}.go", "rb", buffering=0) as go:
        go.read(1)


@task
def start_non_daemon_thread():
    """Start a non-daemon thread that prevents the process from exiting."""
    threading.Thread(target=threading.Event().wait, daemon=False).start()


@task
def call_sys_exit(code):
    sys.exit(code)


@task(max_recoveries=0)
def exit_without_cleanup(code):
    """Exit the process immediately, without any cleanup."""
    os._exit(code)


@task(max_recoveries=1)
def kill_own_process():
    """Kill the current process with SIGKILL, including any other jobs that it is running."""
    os.kill(os.getpid(), signal.SIGKILL)


@task(atomic=True, timeout=250)
def write_then_wait(path, name):
    """Create an Effect in the atomic task's transaction, announce '<pid> written' and wait."""
    Effect.objects.create(name=name, pid=os.getpid())
    _append_line(path, f"{os.getpid()} written")
    with open(f"{path}.go", "rb", buffering=0) as go:
        go.read(1)


@task(takes_context=True)
def lock_own_job(context, path, ending):
    """Lock the job's own row (on SQLite, the database) until the test releases the task.

    `ending` selects whether the transaction then calls check() and whether it rolls
    back.
    """
    _announce_and_wait(path, "ready")
    with contextlib.suppress(LookupError), transaction.atomic():
        list(Job.objects.select_for_update().filter(pk=context.job_id))
        Effect.objects.create(name="kept")
        _announce_and_wait(path, "in")
        if ending != "commits":
            context.check()
        if ending.endswith("rolls back"):
            raise LookupError
    return "done"


@task(takes_context=True, atomic=True, timeout=250)
def lock_own_job_atomically(context, path, ending):
    """Run lock_own_job() inside the transaction of an atomic task."""
    lock_own_job(context, path, ending)


@task
def write_in_one_statement(path):
    """Run an UPDATE in autocommit mode that blocks until the test releases it (SQLite only)."""
    _announce_and_wait(path, "ready")
    with connections["default"].cursor() as cursor:
        announce = partial(_announce_and_wait, path, "in")
        connections["default"].connection.create_function(
            "wait", 0, lambda: len(announce())
        )
        cursor.execute("UPDATE tests_effect SET pid = wait()")


def _write_when_released(path, name):
    """Announce '<pid> <name>', wait for the test, and create an Effect or announce 'lost'."""
    _announce_and_wait(path, name)
    try:
        Effect.objects.create(name=name)
    except Error:  # psycopg2 may raise InterfaceError, which is no DatabaseError.
        _append_line(path, "lost")
        raise


@task
def write_in_autocommit(path):
    _write_when_released(path, "plain")


@task
def write_and_wrap_error(path, name):
    """Write to the database, and raise LookupError in place of any DatabaseError."""
    try:
        _write_when_released(path, name)
    except DatabaseError as error:
        if name == "cause":
            raise LookupError("no such order") from error
        raise LookupError("no such order")  # noqa: B904


@task(atomic=True, timeout=250)
def write_atomically(path):
    _write_when_released(path, "atomic")


@task
async def write_from_async_task(path):
    await asyncio.gather(asyncio.to_thread(_write_and_close, path, "async"))


def _write_and_close(path, name):
    try:
        _write_when_released(path, name)
    finally:
        connections.close_all()


@task(takes_context=True)
def write_in_a_step(context, path):
    context.step("write", _write_when_released, path, "step")


@task
def write_in_a_transaction(path):
    with transaction.atomic():
        _write_when_released(path, "transaction")


@task(takes_context=True)
def write_in_an_atomic_step(context, path):
    context.atomic_step("write", _write_when_released, path, "step")


@task
def hold_gil(path):
    """Announce '<pid> started', then hold the GIL so that no other thread can run."""
    _append_line(path, f"{os.getpid()} started")
    sys.setswitchinterval(1000)
    while True:
        pass


def _append_line(path, line):
    # One unbuffered append writes the line atomically, whether `path` is a FIFO or a regular file.
    with open(path, "ab", buffering=0) as file:
        file.write(f"{line}\n".encode())
