"""Test tasks that have no time limit, never end, and never check for cancellation.

A task announces the id of its process at `path`, a helpers.Announcement.
"""

import asyncio
import os
import subprocess
import threading
import time
from contextlib import suppress

from django.db import transaction

from django_leasequeue import task
from tests.models import Effect
from tests.support.tasks import timeout_tasks
from tests.tasks import announce_then_wait

SETTINGS = {
    "TASK_MODULES": [
        "tests.support.tasks.runaway_tasks",
        "tests.support.tasks.callback_tasks",
        *timeout_tasks.SETTINGS["TASK_MODULES"],
    ]
}
LOCK = threading.Lock()


@task(max_attempts=5)
def loop(path):
    _announce(path, os.getpid())
    while True:
        time.sleep(0.01)


@task
def sleep(path):
    _announce(path, os.getpid())
    time.sleep(3600)


@task
async def wait(path):
    _announce(path, os.getpid())
    await asyncio.Event().wait()


@task
def run_program(path):
    """Announce the id of the program's process instead of the worker's."""
    with subprocess.Popen(["sleep", "3600"]) as program:
        _announce(path, program.pid)


@task
def hold_gil(path):
    _announce(path, os.getpid())
    timeout_tasks.hold_gil()


@task(atomic=True, timeout=250)
def write_and_sleep(path):
    Effect.objects.create(name="uncommitted")
    sleep(path)


@task(takes_context=True)
def sleep_in_second_step(context, path):
    context.step("first", str, 1)
    context.step("second", sleep, path)


@task(max_attempts=5)
def update(pk, alias="default"):
    """Update a row that the test has locked, and try again after any exception."""
    while True:
        with suppress(BaseException):
            return update_once(pk, alias)


@task
def update_once(pk, alias):
    return Effect.objects.using(alias).filter(pk=pk).update(name="changed")


@task
def update_in_transaction(pk, first_pk):
    with transaction.atomic():
        Effect.objects.filter(pk=first_pk).delete()
        with transaction.atomic():
            update_once(pk, "default")


@task(takes_context=True)
def query_with_lock(context, path):
    """Hold LOCK during endless short queries in a step, and skip those that fail."""

    def query():
        _announce(path, os.getpid())
        while True:
            with suppress(Exception):
                Effect.objects.count()
            time.sleep(0.01)

    with LOCK:
        context.step("query", query)


@task
def wait_for_lock(path):
    _announce(path, os.getpid())
    with LOCK:
        announce_then_wait(path, "has the lock")


@task
async def aupdate_once(pk, alias):
    await Effect.objects.using(alias).filter(pk=pk).aupdate(name="changed")


@task
async def update_async(pk):
    try:
        await Effect.objects.filter(pk=pk).aupdate(name="changed")
    finally:
        await Effect.objects.acreate(name="cleaned up")


def _announce(path, pid):
    with open(path, "ab", buffering=0) as file:
        file.write(f"{pid}\n".encode())
