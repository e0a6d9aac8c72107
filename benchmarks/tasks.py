"""The tasks of the benchmarks. Importing this module needs Django to be set up."""

import contextlib
import fcntl
import json
import os
import time

from django.db import Error, connections
from django.db.models import F

from benchmarks.models import ChaosEffect, Row
from benchmarks.record import touch
from django_leasequeue import Retry, Snooze, clock, task

# Of a job of `chaos_steps`.
STEPS = 3


@task(name="noop")
def noop(number: int) -> None:
    """A plain function."""
    touch(number)


@task(name="real")
def real(number: int) -> None:
    """A function that updates a row."""
    Row.objects.filter(pk=number).update(changes=F("changes") + 1)
    touch(number)


@task(name="read_and_write")
def read_and_write(number: int) -> None:
    """A function that reads a row, saves it and counts its neighbours."""
    row = Row.objects.get(pk=number)
    row.changes += 1
    row.save()
    Row.objects.filter(pk__range=(number, number + 5)).count()
    touch(number)


@task(name="raw_update")
def raw_update(number: int) -> None:
    """A function that updates a row with raw SQL."""
    with connections["default"].cursor() as cursor:
        sql = "UPDATE benchmarks_row SET changes = changes + 1 WHERE id = %s"
        cursor.execute(sql, [number])
    touch(number)


@task(name="atomic_real", atomic=True, timeout=60)
def atomic_real(number: int) -> None:
    """A function that updates a row in one transaction with its outcome."""
    Row.objects.filter(pk=number).update(changes=F("changes") + 1)
    touch(number)


@task(name="anoop")
async def anoop(number: int) -> None:
    """A coroutine."""
    touch(number)


@task(name="atomic_noop", atomic=True, timeout=60)
def atomic_noop(number: int) -> None:
    """A function in one transaction with its outcome."""
    touch(number)


@task(name="hold", takes_context=True)
def hold(
    context,
    folder: str,
    keys: dict[str, int],
    rates: list[str],
    seconds: float,
    fails: bool,
) -> None:
    """Record the start, then hold a lock of each key for some time. `fails`: the first time."""
    start = [*context.fence, context._job.claimed_at.isoformat(), rates]
    with open(f"{folder}/starts", "ab", buffering=0) as starts:
        starts.write(json.dumps(start).encode() + b"\n")
    with contextlib.ExitStack() as held:
        for key, limit in keys.items():
            _lock_one(held, folder, key, limit)
        time.sleep(seconds)
    if fails and context.attempt == 1:
        raise Retry(0)


def _lock_one(held: contextlib.ExitStack, folder: str, key: str, limit: int) -> None:
    """Take one of so many locks; tell if all are held by others.

    The kernel lets a lock go when the process dies that has it.
    """
    for number in range(limit):
        file = os.open(f"{folder}/{key}.{number}", os.O_CREAT | os.O_RDWR)
        held.callback(os.close, file)
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
    with open(f"{folder}/overlaps", "a") as overlaps:
        overlaps.write(f"{key} by process {os.getpid()}\n")


@task(name="chaos", takes_context=True)
def chaos(context, number: int, seconds: float) -> int:
    """Leave an effect, then take some time, as long as the run counts."""
    _leave_effect(context)
    _take(context, seconds)
    return number


@task(name="chaos_steps", takes_context=True)
def chaos_steps(context, number: int, seconds: float) -> int:
    """Take steps, each of which leaves an effect and returns the claims of those so far.

    The first run gives the job back after its first step, mostly to another worker.
    """
    claims: list[int] = []
    for step in range(1, STEPS + 1):
        claims = context.step(f"step {step}", _step, context, step, claims, seconds)
        if context.fence[1] == 1:
            raise Snooze(0)
    return number


def _step(context, step: int, claims: list[int], seconds: float) -> list[int]:
    _leave_effect(context, step)
    _take(context, seconds)
    return [*claims, context.fence[1]]


def _leave_effect(context, step: int = 0) -> None:
    job, claim = context.fence
    # Not through the proxy: what a dead line does to tasks is their project's affair.
    effects = ChaosEffect.objects.using("direct")
    while True:
        context.check()
        try:
            effects.get_or_create(job=job, claim=claim, step=step)
            return
        except Error:
            connections["direct"].close()
            time.sleep(0.1)


def _take(context, seconds: float) -> None:
    ends = clock.now() + seconds
    while clock.now() < ends:
        context.check()
        time.sleep(0.02)
