"""Test tasks that exceed their timeout in different ways.

Each task that takes a `path` writes '<pid> started' to a helpers.Announcement once all
imports are done.
"""

import asyncio
import contextlib
import ctypes
import logging
import os
import signal
import threading
import time

from django_leasequeue import task
from tests.models import Effect

SETTINGS = {
    "TASK_MODULES": [
        "tests.support.tasks.timeout_tasks",
        "tests.support.tasks.worker_tasks",
    ]
}
# Long enough for each task to announce that it has started, even on a busy machine.
TIMEOUT_SECONDS = 3.0


@task(timeout=TIMEOUT_SECONDS)
def loop(path):
    """Run Python code forever."""
    _announce_start(path)
    while True:
        pass


@task(timeout=TIMEOUT_SECONDS)
async def wait(path):
    """Wait in the event loop forever."""
    _announce_start(path)
    await asyncio.Event().wait()


@task(timeout=TIMEOUT_SECONDS)
def sleep_in_c(path):
    """Sleep in a C call, which an exception sent from another thread can't interrupt."""
    _block_wakeups()
    _announce_start(path)
    time.sleep(3600)


@task(timeout=TIMEOUT_SECONDS)
def read_in_c(path):
    """Block in a C call until the test releases the task, then return normally."""
    _block_wakeups()
    _announce_start(path)
    with open(f"{path}.go", "rb", buffering=0) as go:
        return len(go.read(1))


@task(timeout=TIMEOUT_SECONDS)
def hold_gil_in_c(path):
    """Block in a C call that holds the GIL, so that no other thread can run."""
    _block_wakeups()
    _announce_start(path)
    hold_gil()


@task
def outlast_background_chores(path):
    """Wait until this process has stopped firing schedules and pruning."""
    _announce_start(path)
    for thread in threading.enumerate():
        if thread.name in ("leasequeue-ticker", "leasequeue-pruner"):
            thread.join()


def hold_gil():
    # Unlike CDLL, PyDLL keeps the GIL during the call.
    ctypes.PyDLL(None).sleep(3600)


@task(timeout=TIMEOUT_SECONDS)
def update_effects():
    """Execute an UPDATE that blocks on the row locked by time_limits.SlowStatement."""
    Effect.objects.update(name="changed")


@task(timeout=TIMEOUT_SECONDS)
def update_effects_while_gil_is_held(path):
    """Run update_effects(), while another thread takes the GIL once the test releases it."""

    def hold():
        with open(f"{path}.go", "rb", buffering=0) as go:
            go.read(1)
        hold_gil()

    threading.Thread(target=hold, daemon=True).start()
    update_effects()


@task(timeout=TIMEOUT_SECONDS)
def catch_everything(path):
    _announce_start(path)
    while True:
        with contextlib.suppress(BaseException):
            _loop()


@task(timeout=TIMEOUT_SECONDS)
def wait_for_a_thread(path):
    _block_wakeups()
    _announce_start(path)
    threading.Thread(target=time.sleep, args=(3600,), daemon=True).start()
    thread = threading.Thread(target=threading.Event().wait, daemon=True)
    thread.start()
    thread.join()


@task(timeout=TIMEOUT_SECONDS)
async def ignore_cancellation(path):
    logging.getLogger(__name__).warning("Ignoring the cancellation.")
    _announce_start(path)
    while True:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()


@task(timeout=TIMEOUT_SECONDS)
async def block_the_event_loop(path):
    _announce_start(path)
    time.sleep(3600)


@task(timeout=TIMEOUT_SECONDS, max_attempts=2, backoff=lambda attempt: 0)
def sleep_twice(path):
    _block_wakeups()
    _announce_start(path)
    time.sleep(3600)


@task(
    timeout=TIMEOUT_SECONDS,
    max_attempts=2,
    backoff=lambda attempt: 0,
    on_retry="tests.support.tasks.callback_tasks.say",
    on_failure="tests.support.tasks.callback_tasks.say",
)
def sleep_twice_with_callbacks(path):
    _block_wakeups()
    _announce_start(path)
    time.sleep(3600)


@task(timeout=TIMEOUT_SECONDS, max_attempts=3, on_timeout="fail")
def sleep_once(path):
    _block_wakeups()
    _announce_start(path)
    time.sleep(3600)


def _block_wakeups():
    """Keep interrupts from ending this thread's blocking calls, even in the main thread."""
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGURG])


def _loop():
    while True:
        pass


def _announce_start(path):
    with open(path, "ab", buffering=0) as file:
        file.write(f"{os.getpid()} started\n".encode())
