"""Toy tasks that wait, fail and misbehave in a worker, which finds them by workers.SETTINGS."""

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

from django.db import DatabaseError, connections, transaction

from django_leasequeue import Cancel, Retry, task
from django_leasequeue.models import Job
from django_leasequeue.worker.child.claimer import HORIZON
from tests.models import Effect
from tests.support.tasks import spawned_process


@task
def pass_gate(path, word):
    """Note a run in the file `path`, once no process holds the lock on `path`.gate."""
    import fcntl  # tests.support.settings.windows removes this module

    with open(f"{path}.gate", "rb") as gate:
        fcntl.flock(gate, fcntl.LOCK_SH)
    _append(path, f"{os.getpid()} {word}")


@task
async def say_then_wait(path, word=""):
    """Say '<pid> <word>' to helpers.Announcement, and wait without a thread."""
    _append(path, f"{os.getpid()} {word}".rstrip())
    await asyncio.Event().wait()


@task
def thresholds_of_garbage():
    return list(gc.get_threshold())


@task
def double_elsewhere(method, number):
    """Have a process of multiprocessing do it, started by this method."""
    context = multiprocessing.get_context(method)
    answers = context.Queue()
    process = context.Process(target=spawned_process.double, args=(answers, number))
    process.start()
    doubled = answers.get(timeout=60)
    process.join()
    return doubled


@task
def grow(path, mebibytes):
    """Take so much memory for as long as the process lives, and wait for the test's sign."""
    _kept.append(bytearray(os.urandom(1) * (mebibytes * 1024 * 1024)))
    _say_and_wait(path, "")


_kept: list[bytearray] = []


@task
async def add_soon(a, b):
    await asyncio.sleep(0)
    return a + b


@task
def take_a_while(number):
    """Take longer than a job that others are claimed ahead of."""
    time.sleep(2 * HORIZON)


@task(takes_context=True)
def wait_for_the_stop(context, path):
    """Say '<pid> started', wait for the worker's stop, say 'stopping' and return."""
    _append(path, f"{os.getpid()} started")
    while not context.stopping:
        time.sleep(0.01)
    _append(path, "stopping")
    return "told"


@task(takes_context=True)
def wait_until_lost(context, path):
    """Say '<pid> started', wait for the loss of the lease, say 'lost' and go on."""
    _append(path, f"{os.getpid()} started")
    while not context.lease_lost:
        time.sleep(0.01)
    _append(path, "lost")
    context.check()


@task(takes_context=True)
def wait_for_a_cancel(context, path, heed):
    """Say '<pid> started', wait for a cancel; heed it, or end as if nothing were."""
    _append(path, f"{os.getpid()} started")
    while not context.cancel_requested:
        time.sleep(0.01)
    if heed:
        context.check()
    return "finished all the same"


@task(takes_context=True, atomic=True, timeout=250)
def tell_progress_atomically(context, path):
    """Say how far it has come, say '<pid> told', and wait for the test's sign."""
    _tell_progress(context, path)


@task(takes_context=True)
def tell_progress(context, path):
    """The same, outside a transaction."""
    _tell_progress(context, path)


@task(takes_context=True)
async def atell_progress(context, path):
    """The same in the event loop, which it holds up."""
    _tell_progress(context, path)


def _tell_progress(context, path):
    for done in range(100):
        context.progress(done, 100, "rows")
    context.progress(50, 100, "half")
    _append(path, f"{os.getpid()} told")
    with open(f"{path}.go", "rb", buffering=0) as go:
        go.read(1)


@task(max_attempts=2)
def withdraw(path):
    """Say '<pid> asked', wait for the test's sign, say '<pid> raises', and cancel the job."""
    try:
        _say_and_wait(path, "asked")
        raise Cancel("no longer wanted")
    finally:
        _append(path, f"{os.getpid()} raises")


@task(takes_context=True, max_attempts=2)
def take_two_steps(context, path):
    """Say '<pid> first', then '<pid> second', and wait for the test's sign inside of each.

    With another wait between the two, which says '<pid> between'.
    """
    first = context.step("first", _say_and_wait, path, "first")
    _say_and_wait(path, "between")
    second = context.step("second", _say_and_wait, path, "second")
    return [first, second]


@task(takes_context=True, max_attempts=2)
async def atake_two_steps(context, path):
    """The same in the event loop."""
    first = await context.astep("first", _say_and_wait, path, "first")
    await asyncio.to_thread(_say_and_wait, path, "between")
    second = await context.astep("second", _asay_and_wait, path, "second")
    return [first, second]


@task(takes_context=True, max_attempts=2)
async def take_steps_together(context, path):
    """Say '<pid> slow' in a thread, which waits for the test's sign.

    In the first attempt another step then says '<pid> fails', and a third one '<pid> stopped' at
    its end.
    """
    loop, begun = asyncio.get_running_loop(), asyncio.Event()

    def slow():
        loop.call_soon_threadsafe(begun.set)
        return _say_and_wait(path, "slow")

    async def fail():
        await begun.wait()
        _append(path, f"{os.getpid()} fails")
        raise Retry(delay=0)

    async def wait():
        try:
            await asyncio.Event().wait()
        finally:
            _append(path, f"{os.getpid()} stopped")

    steps = [context.astep("slow", slow)]
    if context.attempt == 1:
        steps += [context.astep("waits", wait), context.astep("fails", fail)]
    return (await asyncio.gather(*steps))[0]


def _say_and_wait(path, word):
    _append(path, f"{os.getpid()} {word}")
    with open(f"{path}.go", "rb", buffering=0) as go:
        go.read(1)
    return [word, os.getpid()]


async def _asay_and_wait(path, word):
    return await asyncio.to_thread(_say_and_wait, path, word)


@task(max_attempts=3)
def fail_until(path, times):
    """Ask to be run again at once, `times` times in all."""
    _append(path, "run")
    with open(path, "rb") as file:
        if len(file.readlines()) <= times:
            raise Retry(delay=0)
    return "at last"


@task(max_attempts=3, takes_context=True)
def wait_in_retry(context, path, delay=0):
    """Ask for a retry after `delay` seconds; in that, say '<pid> started' and wait."""
    if context.attempt == 1:
        raise Retry(delay=delay)
    _append(path, f"{os.getpid()} started")
    with open(f"{path}.go", "rb", buffering=0) as go:
        go.read(1)


@task
def start_a_thread_that_stays():
    """Return, and leave a thread behind that keeps the process from ending."""
    threading.Thread(target=threading.Event().wait, daemon=False).start()


@task
def leave(code):
    """End the process as far as the interpreter allows."""
    sys.exit(code)


@task(max_recoveries=0)
def drop_dead(code):
    """End the process at once, without any cleanup."""
    os._exit(code)


@task(max_recoveries=1)
def kill_own_process():
    """End the process at once, with all that it runs."""
    os.kill(os.getpid(), signal.SIGKILL)


@task(atomic=True, timeout=250)
def write_then_wait(path, name):
    """Write in the transaction that also ends the job, say so, and wait."""
    Effect.objects.create(name=name, pid=os.getpid())
    _append(path, f"{os.getpid()} written")
    with open(f"{path}.go", "rb", buffering=0) as go:
        go.read(1)


@task(takes_context=True)
def lock_own_job(context, path, ending):
    """Lock the job's own row, and on SQLite the file, say so, and end after the test's sign."""
    _say_and_wait(path, "ready")
    with contextlib.suppress(LookupError), transaction.atomic():
        list(Job.objects.select_for_update().filter(pk=context.job_id))
        Effect.objects.create(name="kept")
        _say_and_wait(path, "in")
        if ending != "commits":
            context.check()
        if ending.endswith("rolls back"):
            raise LookupError
    return "done"


@task(takes_context=True, atomic=True, timeout=250)
def lock_own_job_atomically(context, path, ending):
    """The same in the transaction that also ends the job."""
    lock_own_job(context, path, ending)


@task
def write_in_one_statement(path):
    """Write without a transaction around it, by a statement that ends after the test's sign."""
    _say_and_wait(path, "ready")
    with connections["default"].cursor() as cursor:
        say = partial(_say_and_wait, path, "in")
        connections["default"].connection.create_function("wait", 0, lambda: len(say()))
        cursor.execute("UPDATE tests_effect SET pid = wait()")


def _write_after_a_sign(path, name):
    """Say '<pid> <name>', wait for the test's sign, and write; say 'lost' if that fails."""
    _say_and_wait(path, name)
    try:
        Effect.objects.create(name=name)
    except DatabaseError:
        _append(path, "lost")
        raise


@task
def write_plainly(path):
    _write_after_a_sign(path, "plain")


@task
def write_and_wrap(path, name):
    """Raise another error of the task's own for one of the database's."""
    try:
        _write_after_a_sign(path, name)
    except DatabaseError as error:
        if name == "cause":
            raise LookupError("no such order") from error
        raise LookupError("no such order")  # noqa: B904


@task(atomic=True, timeout=250)
def write_atomically(path):
    _write_after_a_sign(path, "atomic")


@task
async def write_in_the_loop(path):
    await asyncio.gather(asyncio.to_thread(_write_and_close, path, "async"))


def _write_and_close(path, name):
    try:
        _write_after_a_sign(path, name)
    finally:
        connections.close_all()


@task(takes_context=True)
def write_in_a_step(context, path):
    context.step("write", _write_after_a_sign, path, "step")


@task
def hold_the_interpreter(path):
    """Say '<pid> started' and then never let another thread run."""
    _append(path, f"{os.getpid()} started")
    sys.setswitchinterval(1000)
    while True:
        pass


@task
def dispatch_children(number, path):
    """Dispatch jobs that are due at once."""
    from django_leasequeue.models import Job

    Job.objects.dispatch_many([pass_gate.spec(path, n) for n in range(number)])


def _append(path, line):
    # Beside a FIFO of the test or a plain file, whole in either.
    with open(path, "ab", buffering=0) as file:
        file.write(f"{line}\n".encode())
