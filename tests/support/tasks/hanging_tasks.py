"""Tasks that hang in different ways. Each first writes its pid to a helpers.Announcement."""

import asyncio
import ctypes
import logging
import os
import socket
import threading

from asgiref.sync import sync_to_async
from django.db import transaction

from django_leasequeue import task
from django_leasequeue.models import Job
from tests.models import Effect
from tests.tasks import _append

SETTINGS = {"TASK_MODULES": [__name__], "LOG_RECORDS": 5}
logger = logging.getLogger(__name__)


def read_socket(path):
    reader, writer = socket.socketpair()
    with reader, writer:
        _append(path, os.getpid())
        reader.recv(1)


@task(redact=["token"])
def download(path, token=None):
    logger.warning("Connecting with %s", token)
    read_socket(path)


@task
async def download_async(path):
    async def fetch():
        await sync_to_async(read_socket)(path)

    await fetch()


@task
async def wait_for_event(path):
    _append(path, os.getpid())
    await asyncio.Event().wait()


@task
async def block_event_loop(path):
    read_socket(path)


@task
def deadlock(path):
    lock = threading.Lock()
    with lock:
        _append(path, os.getpid())
        lock.acquire()


@task
def hold_gil(path):
    _append(path, os.getpid())
    ctypes.PyDLL(None).sleep(600)


@task(atomic=True, takes_context=True, timeout=250)
def lock_own_row(context, path):
    Job.objects.select_for_update().get(pk=context.job_id)
    read_socket(path)


@task
def wait_for_row_lock(path):
    with transaction.atomic():
        _append(path, os.getpid())
        list(Effect.objects.select_for_update())
