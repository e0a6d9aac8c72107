"""Tasks that make a worker open every connection that it can, and a log of those connections.

Whenever a process opens a connection, it appends a line to the file that
LEASEQUEUE_TEST_CONNECTION_LOG names. The line lists each of its open connections, by the
name of its thread or as "shared".
"""

import asyncio
import os
import threading

from asgiref.sync import sync_to_async
from django.db.backends.signals import connection_created

from django_leasequeue import task
from django_leasequeue.models import Job
from django_leasequeue.worker.chores import pruner, run_counter, scheduler
from tests.support.tasks.worker_tasks import _append_line

_opened = {}
_lock = threading.Lock()


def _log_open_connections(connection, **kwargs):
    with _lock:
        is_shared = connection.allow_thread_sharing
        _opened[connection.connection] = (
            "shared" if is_shared else threading.current_thread().name
        )
        names = [name for driver, name in _opened.items() if _is_open(driver)]
        line = " ".join(names)
        _append_line(os.environ["LEASEQUEUE_TEST_CONNECTION_LOG"], line)


def _is_open(driver):
    return driver.open if hasattr(driver, "open") else not driver.closed


if "LEASEQUEUE_TEST_CONNECTION_LOG" in os.environ:
    connection_created.connect(_log_open_connections)
    pruner._PRUNE_INTERVAL_SECONDS = pruner._COUNT_INTERVAL_SECONDS = 0.2
    run_counter._STATS_FLUSH_INTERVAL_SECONDS = scheduler._IDLE_POLL_SECONDS = 0.2


def _hold_connection(path):
    """Open this thread's connection, and wait for the gate. Log "held" before waiting."""
    import fcntl

    Job.objects.exists()
    _append_line(path, f"{os.getpid()} held")
    with open(f"{path}.gate", "rb") as gate:
        fcntl.flock(gate, fcntl.LOCK_SH)


def _hold_in_callback(job):
    _hold_connection(job.args[0])


@task(on_success=_hold_in_callback)
def hold_in_callback(path):
    pass


@task(takes_context=True)
def hold_after_step(context, path):
    context.step("first", int)
    context.progress(1, 2)
    _hold_connection(path)


@task(atomic=True, timeout=120)
def hold_in_transaction(path):
    _hold_connection(path)


@task(takes_context=True)
async def hold_in_coroutine(context, path):
    await context.astep("first", sync_to_async(Job.objects.exists))
    await Job.objects.aexists()
    await asyncio.to_thread(_hold_connection, path)
