"""Mark the processes that a run starts, so that programs.py can find them. Linux only.

Parent ids can't identify them: jobs share a process, and an orphan gets a new parent. A
process group for each run would hide them from signals to the worker's group. So they
carry a number, which their descendants inherit, in two places:

- The limit on file locks, which Linux stores but doesn't enforce. It can only be set
  once the process exists, and a shell may have started its commands by then.
- An environment variable. /proc doesn't show it for a process of `multiprocessing`, or
  for a program that overwrites its environment, such as Chromium.

Python has no hook that reports a new process, so the standard library is wrapped.
"""

import ctypes
import inspect
import os
import shlex
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import suppress
from functools import cache, partial, wraps
from hashlib import blake2b
from itertools import takewhile
from multiprocessing.process import BaseProcess
from typing import Any
from uuid import UUID

from django_leasequeue.exceptions import JobRunAborted
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.logs import current_job

with suppress(ImportError):  # Windows has no such module.
    import resource

MARK_ENV_VAR = "LEASEQUEUE_RUN"
_RLIMIT_LOCKS = 10  # The resource module has no name for it.
# The attribute that holds the job for which a thread or a process pool works.
_OWNER = "_leasequeue_job"


def get_mark(token: UUID, job_id: int) -> int:
    """Return the number that identifies the processes of a run."""
    return int.from_bytes(blake2b(f"{token}:{job_id}".encode(), digest_size=7).digest())


def set_mark(pid: int, mark: int) -> None:
    """Store a mark in the limits of a process, if the system allows that."""
    with suppress(Exception):
        resource.prlimit(pid, _RLIMIT_LOCKS, (mark, resource.RLIM_INFINITY))


@cache
def mark_new_programs() -> None:
    """Mark the processes that jobs start from now on."""
    if sys.platform != "linux" or not hasattr(os, "register_at_fork"):
        return
    _wrap(subprocess.Popen, "__init__", _open_subprocess)
    _wrap(os, "system", _run_shell_command)
    _wrap(BaseProcess, "start", _start_process)
    _wrap(threading.Thread, "start", _record_owner)
    _wrap(ThreadPoolExecutor, "submit", _submit_to_thread)
    _wrap(ProcessPoolExecutor, "__init__", _record_owner)
    _wrap(ProcessPoolExecutor, "submit", _submit_to_process)
    os.register_at_fork(before=_use_mark, after_in_child=lambda: _mark(os.getpid()))


def _wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    original = getattr(owner, name)

    @wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    if owner is os:
        call.__module__ = "os"  # Or pickle would fail, as in pool.map(os.system, ...).
    # A project's test may have put a mock there.
    if inspect.isfunction(original) or inspect.isbuiltin(original):
        setattr(owner, name, call)


def _get_job() -> ClaimedJob | None:
    return current_job.get() or getattr(threading.current_thread(), _OWNER, None)


def _use_mark() -> int | None:
    """Record that the current job starts a process. Return its mark, or None outside a job."""
    if (job := _get_job()) is None:
        return None
    job.has_programs = True
    return get_mark(job.token, job.id)


def _mark(pid: int) -> None:
    if mark := _use_mark():
        set_mark(pid, mark)


def _refuse_abandoned_run() -> None:
    """Keep a task whose program was ended at a shutdown from starting its next one."""
    if (job := current_job.get()) is not None and job.is_abandoned:
        raise JobRunAborted(job.id, "the worker stopped")


def _open_subprocess(init: Any, process: Any, /, *args: Any, **kwargs: Any) -> None:
    _refuse_abandoned_run()
    # `env` is the eleventh parameter.
    if (mark := _use_mark()) and len(args) < 11:
        if (env := kwargs.get("env")) is None:
            # os.environ lacks the variables that os.putenv() or a C library has set.
            # list() holds the GIL, so no other thread can move the array meanwhile.
            array: Any = ctypes.POINTER(ctypes.c_char_p).in_dll(
                ctypes.pythonapi, "environ"
            )
            entries = list(takewhile(bool, array))
            env = dict(os.fsdecode(entry).partition("=")[::2] for entry in entries)
        kwargs["env"] = {**env, MARK_ENV_VAR: str(mark)}
    init(process, *args, **kwargs)
    _mark(process.pid)


def _run_shell_command(system: Any, command: Any) -> Any:
    _refuse_abandoned_run()
    if mark := _use_mark():
        # /proc shows the environment with which a process began, so restart the shell.
        quoted = shlex.quote(os.fsdecode(command))
        command = f"{MARK_ENV_VAR}={mark} exec /bin/sh -c {quoted} sh"
    return system(command)


def _start_process(start: Any, process: Any) -> None:
    # The fork server and the resource tracker, which all jobs share, don't pass here.
    start(process)
    _mark(process.pid)


def _record_owner(method: Any, instance: Any, /, *args: Any, **kwargs: Any) -> Any:
    setattr(instance, _OWNER, _get_job())
    return method(instance, *args, **kwargs)


def _submit_to_thread(
    submit: Any, pool: Any, call: Any, /, *args: Any, **kwargs: Any
) -> Any:
    # Jobs may share the pool, so the owner of a thread changes with each call.
    if type(pool).__name__ != "InterpreterPoolExecutor":  # That pool pickles its calls.
        call = partial(_call_for_job, _get_job(), call)
    return submit(pool, call, *args, **kwargs)


def _submit_to_process(submit: Any, pool: Any, /, *args: Any, **kwargs: Any) -> Any:
    # A shared pool starts its processes on demand, but they don't belong to the caller.
    owner = getattr(pool, _OWNER, None)
    previous = current_job.set(owner)
    try:
        return _call_for_job(owner, submit, pool, *args, **kwargs)
    finally:
        current_job.reset(previous)


def _call_for_job(
    job: ClaimedJob | None, call: Any, /, *args: Any, **kwargs: Any
) -> Any:
    attributes = vars(threading.current_thread())
    previous, attributes[_OWNER] = attributes.get(_OWNER), job
    try:
        return call(*args, **kwargs)
    finally:
        attributes[_OWNER] = previous
