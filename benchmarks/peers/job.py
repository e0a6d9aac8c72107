"""The task bodies shared by the systems that run in a Django project."""

import asyncio
import os

from asgiref.sync import sync_to_async
from django.db import connection

from benchmarks.harness.record import record_run, record_start
from benchmarks.peers.web_service import acall_web_service, call_web_service

CALLS_PER_JOB, CALL_SECONDS = 12, 0.5


def work(number: int) -> None:
    """Do the work that the environment selects, if any, then record that the job ran."""
    if "WAITS_IN" in os.environ:
        _read_row(number)
        call_web_service()
    elif "REAL_JOBS" in os.environ:
        # These imports are local because Celery imports its tasks before Django is set up.
        from django.db.models import F

        from benchmarks.peers.models import Row

        Row.objects.filter(pk=number).update(changes=F("changes") + 1)
    record_start(number)


async def wait_in_event_loop(number: int, *, thread_sensitive: bool = True) -> None:
    """Read the job's row and call the web service, then record that the job ran."""
    await sync_to_async(_read_row, thread_sensitive=thread_sensitive)(number)
    await acall_web_service()
    record_start(number)


def _read_row(number: int) -> None:
    from benchmarks.peers.models import Row

    Row.objects.get(pk=number)
    if connection.settings_dict["OPTIONS"].get("pool"):
        connection.close()


def insert_row(number: int) -> None:
    """Insert a row with the ORM, and record the start and the end of the job."""
    from benchmarks.peers.models import InsertedRow

    with record_run(number):
        InsertedRow.objects.create(number=number)


async def make_slow_call(number: int) -> None:
    """Record a call of a long job, and wait as if for its response."""
    record_start(number)
    await asyncio.sleep(CALL_SECONDS)
