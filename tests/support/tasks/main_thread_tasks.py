"""Test tasks for a child process that runs them in its main thread.

Each task that takes a `path` writes its pid to a helpers.Announcement.
"""

import asyncio
import ctypes
import multiprocessing
import os
import signal
import socket
import sys
import threading
import time
from contextlib import suppress

from asgiref.sync import async_to_sync
from django.dispatch import receiver

from django_leasequeue import task
from django_leasequeue.signals import worker_started
from tests.tasks import _append

SETTINGS = {"TASK_MODULES": ["tests.support.tasks.main_thread_tasks"]}

_thread_state = threading.local()


class SoftLimit(Exception):
    pass


@receiver(worker_started)
def record_worker_started(**kwargs):
    _thread_state.has_started = True


def sleep():
    time.sleep(600)


def read_socket():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
    ):
        receive(client)


def receive(client):
    client.recv(1)


def wait_until_blocked(thread, function):
    """Wait until the thread is in `function`. It has released the GIL in its C call then."""
    while sys._current_frames()[thread].f_code is not function.__code__:
        time.sleep(0.01)


@task(takes_context=True)
def interrupt_blocking_calls(context):
    """Interrupt a sleep and a socket read, and return the pid and the number of interrupts."""
    thread, caught = threading.get_ident(), 0

    def interrupt(function):
        wait_until_blocked(thread, function)
        context.interrupt(SoftLimit)

    with context.interruptible():
        for call, innermost in ((sleep, sleep), (read_socket, receive)):
            threading.Thread(target=interrupt, args=[innermost], daemon=True).start()
            try:
                call()
            except SoftLimit:
                caught += 1
    return {"pid": os.getpid(), "caught": caught}


@task(timeout=1)
def sleep_past_timeout():
    sleep()


@task(takes_context=True)
def interrupt_async_to_sync(context):
    """Leave a coroutine running in a thread of asgiref, and return the pid."""

    async def interrupt_and_sleep():
        context.interrupt(SoftLimit)
        await asyncio.sleep(600)

    with suppress(SoftLimit), context.interruptible():
        async_to_sync(interrupt_and_sleep)()
    return os.getpid()


@task
def describe_thread():
    return {
        "is_main": threading.current_thread() is threading.main_thread(),
        "starts_daemons": threading.Thread().daemon,
    }


@task
def use_signals():
    """Wait for an alarm, and leave the worker's handlers replaced."""
    alarms = []
    signal.signal(signal.SIGALRM, lambda *_: alarms.append(True))
    signal.setitimer(signal.ITIMER_REAL, 0.001)
    while not alarms:
        time.sleep(0.001)
    for number in (signal.SIGTERM, signal.SIGURG):
        signal.signal(number, signal.SIG_DFL)
    return {"pid": os.getpid(), "has_started": vars(_thread_state).get("has_started")}


@task
def fork():
    process = multiprocessing.get_context("fork").Process(target=sys.exit, args=[7])
    process.start()
    process.join()
    return process.exitcode


@task(takes_context=True)
def wait_for_stop(context, path):
    _append(path, os.getpid())
    while not context.stopping:
        time.sleep(0.01)


@task
def announce_then_sleep(path):
    _append(path, os.getpid())
    sleep()


@task
def announce_then_hang(path):
    """Block in a C call that no signal ends, so that Python can't run a signal handler."""
    libc, mutex = ctypes.CDLL(None), ctypes.create_string_buffer(128)
    libc.pthread_mutex_init(mutex, None)
    libc.pthread_mutex_lock(mutex)
    _append(path, os.getpid())
    libc.pthread_mutex_lock(mutex)
