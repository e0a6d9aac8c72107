"""Tasks that start programs. Each program writes its pid to a file in the given directory."""

import asyncio
import multiprocessing
import os
import subprocess
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import cache
from pathlib import Path

from django_leasequeue import task
from django_leasequeue.signals import worker_started
from tests.support.helpers import eventually

SETTINGS = {"TASK_MODULES": ["tests.support.tasks.program_tasks"]}
START_METHODS = ("fork", "spawn", "forkserver")
KINDS = ("stubborn", "orphan", "bare", "system", "thread", "pool", *START_METHODS)
TIMEOUT_SECONDS = 2

_shared_threads = ThreadPoolExecutor(1)
_started = []


@cache
def _get_shared_processes():
    return ProcessPoolExecutor(1, multiprocessing.get_context("forkserver"))


if "SHARE_PROCESSES" in os.environ:
    worker_started.connect(lambda **_: _get_shared_processes(), weak=False)


def _command(directory, name):
    """Return a shell command that starts a program in the background."""
    return f"sleep 300 & echo $! > {directory}/{name};"


def _start(command, **options):
    _started.append(subprocess.Popen(command, shell=True, **options))


def read_pid(directory, name):
    """Wait until a program has started, and return its pid."""
    path = Path(directory, name)
    return int(eventually(lambda: path.exists() and path.read_text()))


@task
def start_every_kind(directory):
    _start(f"trap '' TERM; {_command(directory, 'stubborn')} wait")
    _start(_command(directory, "orphan"), env={}, start_new_session=True)
    _start(f"echo $$ > {directory}/bare; exec env -i sleep 300")
    os.system(_command(directory, "system"))
    thread = threading.Thread(target=_start, args=[_command(directory, "thread")])
    thread.start()
    thread.join()  # A fork during Popen() would keep it from returning.
    _shared_threads.submit(_start, _command(directory, "pool")).result()
    for method in START_METHODS:
        process = multiprocessing.get_context(method).Process(
            target=time.sleep, args=[300]
        )
        process.start()
        Path(directory, method).write_text(str(process.pid))
    trap = f"trap 'echo 1 > {directory}/terminated' TERM;"
    subprocess.run(f"{trap} {_command(directory, 'last')} wait", shell=True)
    _start(_command(directory, "too_late"))


@task
def leave_running(directory):
    _shared_threads.submit(_start, _command(directory, "left")).result()


@task
def wait_for_program(directory, name):
    subprocess.run(f"{_command(directory, name)} wait", shell=True)


@task(timeout=TIMEOUT_SECONDS)
def clean_up_with_program(directory):
    program = subprocess.Popen(["sleep", "300"])
    try:
        while True:
            time.sleep(0.01)
    finally:
        if program.poll() is None:
            Path(directory, "cleanup").write_text(str(program.pid))


@task(timeout=TIMEOUT_SECONDS)
async def await_program(directory):
    shared = _get_shared_processes()
    shared.submit(os.system, _command(directory, "shared"))
    command = f"{_command(directory, 'async')} wait"
    await (await asyncio.create_subprocess_shell(command)).wait()


@task(takes_context=True)
def interrupt_itself(context, directory, name):
    os.system(_command(directory, name))
    try:
        with context.interruptible():
            context.interrupt(LookupError)
            while True:
                time.sleep(0.01)
    except LookupError:
        if name != "caught":
            raise


@task
def read_environment():
    os.putenv("PUT_BY_TASK", "a=b")
    try:
        inherited = subprocess.getoutput("echo $PUT_BY_TASK")
        own = subprocess.check_output("echo $PUT_BY_TASK$A", shell=True, env={"A": "1"})
        return [inherited, own.decode(), os.system(b"test $0 = 'sh' && exit 3") >> 8]
    finally:
        os.unsetenv("PUT_BY_TASK")
