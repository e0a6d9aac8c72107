"""Test tasks that fork, or whose programs receive SIGTERM."""

import asyncio
import logging
import multiprocessing
import os
import signal
import subprocess
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import suppress
from unittest import mock

from django_leasequeue import Discard, task
from django_leasequeue.worker.interruption import sigterm
from tests.support.helpers import DEADLINE, eventually
from tests.tasks import _append

SETTINGS = {"TASK_MODULES": [__name__]}
FORK = multiprocessing.get_context("fork")

if "LEASEQUEUE_TEST_SLOW_SIGTERM" in os.environ:
    sigterm._LONG_WAIT_SECONDS = sigterm._SECONDS_BETWEEN_WAITS = 4 * DEADLINE


def get_exit_code(process):
    process.join(DEADLINE / 2)
    process.kill()
    return process.exitcode


@task
def terminate_forks():
    for _ in range(5):
        process = FORK.Process(target=threading.Event().wait)
        process.start()
        process.terminate()
        assert get_exit_code(process) == -signal.SIGTERM
    command = ["sh", "-c", "kill $$"]
    assert subprocess.call(command, preexec_fn=os.getpid) == -signal.SIGTERM


@task
def fork_with_own_handler():
    signal.signal(signal.SIGTERM, lambda *_: os._exit(7))
    process = FORK.Process(target=signal.raise_signal, args=[signal.SIGTERM])
    process.start()
    assert get_exit_code(process) == 7
    signal.set_wakeup_fd(-1)  # As an event loop with signal handlers does at its end.


@task
def fork_while_a_thread_logs():
    reading, writing = os.pipe()
    logger, size = logging.getLogger("blocked"), 1_000_000
    with open(reading, "rb") as reader, open(writing, "w") as stream:
        logger.propagate, logger.handlers = False, [logging.StreamHandler(stream)]
        thread = threading.Thread(target=logger.error, args=["x" * size])
        thread.start()
        reader.read(1)
        process = FORK.Process(target=logger.error, args=["!"])
        process.start()
        written = reader.read(size - 1)
        thread.join()
        assert get_exit_code(process) == 0
        assert b"!" in written + reader.read(3)


@task
def wait_in_c(path):
    os.system(f"echo {os.getpid()} > {path}; exec sleep 600")


def run_program(path, script):
    try:
        subprocess.run(["sh", "-c", script], check=True)
    finally:
        _append(path, "ended")


@task
def convert(path, script):
    run_program(path, script)


@task(max_recoveries=0)
def convert_once(path, script):
    run_program(path, script)


@task(takes_context=True)
def convert_in_step(context, path, script):
    with suppress(Exception):
        context.step("convert", run_program, path, script)


@task(takes_context=True)
async def aconvert_in_step(context, path, script):
    with suppress(Exception):
        await context.astep("convert", run_program, path, script)


@task(takes_context=True)
def convert_in_parallel_steps(context, path):
    has_started = threading.Event()

    def fail_second():
        has_started.set()
        eventually(lambda: context.suspension)
        raise subprocess.CalledProcessError(-signal.SIGTERM, "convert")

    with ThreadPoolExecutor() as pool:
        pool.submit(context.step, "second", fail_second)
        has_started.wait(DEADLINE)
        context.step("first", run_program, path, "kill $$")


@task(takes_context=True)
def fail_many_steps(context):
    """Only the first failure waits for SIGTERM."""
    for name in "abc":
        with (
            mock.patch.object(sigterm, "time", wraps=sigterm.time) as time,
            suppress(subprocess.CalledProcessError),
        ):
            context.step(name, subprocess.check_call, "false")
        assert name == "a" or not time.sleep.called


@task
async def aconvert(path, script):
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.to_thread(run_program, path, script))


@task
def break_pool(path):
    try:
        with ProcessPoolExecutor(1, FORK) as pool:
            pool.submit(signal.raise_signal, signal.SIGTERM).result()
    finally:
        _append(path, "ended")


@task(takes_context=True)
def fail_at_stop(context, path, has_program, discards=False):
    if has_program:
        subprocess.call("false")
    _append(path, "waiting")
    eventually(lambda: context.stopping)
    raise Discard if discards else RuntimeError
