"""Tasks for the tests of stalls, and an execute wrapper that stalls a thread of the worker.

A test creates a file in the folder LEASEQUEUE_TEST_STALLS, named after the thread. That thread's
next statement removes the file and never returns.
"""

import ctypes
import os
import resource
import threading
from pathlib import Path

from django.db.backends.signals import connection_created

from django_leasequeue import task

VARIABLE = "LEASEQUEUE_TEST_STALLS"
# Unlike CDLL, PyDLL keeps the GIL during a call.
_libc = ctypes.PyDLL(None)


@task
def hold_gil(seconds):
    _libc.sleep(seconds)


@task
def use_up_descriptors(path):
    """The first run leaves its process unable to open a file or a connection."""
    if not os.path.exists(path):
        Path(path).touch()
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))


def hang_on_request(execute, sql, params, many, context):
    request = Path(os.environ[VARIABLE], threading.current_thread().name)
    # The supervisor imports this module too, and has a MainThread of its own.
    if os.getpid() != os.getsid(0) and request.exists():
        how = request.read_text()
        if how != "always":
            request.unlink()
        while how == "gil":
            _libc.pause()
        threading.Event().wait()
    return execute(sql, params, many, context)


def _install(connection, **kwargs):
    if hang_on_request not in connection.execute_wrappers:
        connection.execute_wrappers.append(hang_on_request)


if VARIABLE in os.environ:
    connection_created.connect(_install)
