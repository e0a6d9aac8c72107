"""Mark the processes that a run starts, so that programs.py can find them. Linux only.

Parent ids can't identify them: jobs share a process, and an orphan gets a new parent. A
process group for each run would hide them from signals to the worker's group. Programs
such as Chromium overwrite their environment. So the mark is a number in their limit on
file locks, which Linux passes on to descendants but doesn't enforce.

Python has no hook that reports a new process, so the standard library is wrapped.
"""

import inspect
import os
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import suppress
from functools import cache, partial, wraps
from hashlib import blake2b
from importlib.util import find_spec
from multiprocessing.process import BaseProcess
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django_leasequeue.exceptions import JobRunAborted
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.logs import current_job

if TYPE_CHECKING or find_spec("resource"):  # Windows has no such module.
    import resource

_RLIMIT_LOCKS = 10  # The resource module has no name for it.
# The attribute that refers weakly to the job for which a thread or a process pool works.
_OWNER = "_leasequeue_job"
# Held during Popen() and os.fork(). A process that started during another job's Popen()
# would inherit that job's mark. A fork would also keep its pipes open, and so hang it.
_start_lock = threading.RLock()
_jobs_by_input_pipe = weakref.WeakKeyDictionary[Any, weakref.ref[ClaimedJob]]()


def get_mark(token: UUID, job_id: int) -> int:
    """Return the number that identifies the processes of a run."""
    return int.from_bytes(blake2b(f"{token}:{job_id}".encode(), digest_size=7).digest())


def read_mark(pid: int) -> int | None:
    """Return the mark of a process, or None if it can't be read."""
    with suppress(AttributeError, IndexError, OSError, ValueError):
        try:
            # Unlike a read from /proc, this doesn't give up the GIL to busy tasks.
            return resource.prlimit(pid, _RLIMIT_LOCKS)[0]
        except PermissionError:
            # In a container, root may signal another user's process but not query it.
            if os.geteuid() == 0:
                with open(f"/proc/{pid}/limits") as file:
                    return int(file.read().partition("Max file locks")[2].split()[0])
    return None


def set_mark(pid: int, mark: int | None) -> None:
    """Store a mark in the limits of a process, if the system allows that."""
    if mark is not None:
        with suppress(AttributeError, OSError, ValueError):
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
    os.register_at_fork(
        before=_start_lock.acquire,
        after_in_parent=_start_lock.release,
        after_in_child=_start_lock.release,
    )
    os.register_at_fork(before=_use_mark, after_in_child=_set_up_fork)


def _wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    original = getattr(owner, name)

    @wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    if owner is os:
        call.__module__ = "os"  # Or pickle would fail, as in pool.map(os.system, ...).
    # A project's test may have put a mock there.
    is_function = inspect.isfunction(original) or inspect.isbuiltin(original)
    if is_function and not hasattr(original, "mock"):
        setattr(owner, name, call)


# Starting a process.


def _use_mark() -> int | None:
    """Record that the current job starts a process. Return its mark, or None outside a job."""
    if (job := _get_job()) is None:
        return None
    job.has_programs = True
    return get_mark(job.token, job.id)


def _refuse_abandoned_run() -> None:
    """Keep a task whose program was ended at a shutdown from starting its next one."""
    if (job := current_job.get()) is not None and job.is_abandoned:
        raise JobRunAborted(job.id, "the worker stopped")


def _open_subprocess(init: Any, process: Any, /, *args: Any, **kwargs: Any) -> None:
    _refuse_abandoned_run()
    # The program must inherit the mark, since a shell starts its commands at once.
    with _start_lock:
        own_mark = read_mark(os.getpid())
        try:
            set_mark(os.getpid(), _use_mark())
            init(process, *args, **kwargs)
        finally:
            set_mark(os.getpid(), own_mark)
        if (pipe := getattr(process, "stdin", None)) and (job := _get_job()):
            _jobs_by_input_pipe[pipe] = weakref.ref(job)


def _run_shell_command(system: Any, command: Any) -> Any:
    _refuse_abandoned_run()
    if mark := _use_mark():
        # The limit is -x in bash and BusyBox, and -w in dash.
        prefix = f"{{ ulimit -Sx {mark} || ulimit -Sw {mark}; }} 2>/dev/null; "
        command = prefix + os.fsdecode(command)
    return system(command)


def _start_process(start: Any, process: Any) -> None:
    # Mark it afterwards, because start() may also launch the fork server and the
    # resource tracker, which all jobs share.
    start(process)
    with _start_lock:
        set_mark(process.pid, _use_mark() or read_mark(os.getpid()))


def _set_up_fork() -> None:
    set_mark(os.getpid(), _use_mark())
    # Another job's program would wait for the end of its input until this process exits.
    for pipe, owner in _jobs_by_input_pipe.items():
        if owner() not in (None, _get_job()):
            with suppress(ValueError), open(os.devnull) as null:  # It may be closed.
                os.dup2(null.fileno(), pipe.fileno(), inheritable=False)


# Finding the job in threads and greenlets, which don't inherit `current_job`.


def set_thread_owner(job: ClaimedJob | None) -> ClaimedJob | None:
    """Attribute this thread's new programs to a job, and return the previous job."""
    attributes = vars(threading.current_thread())
    previous, attributes[_OWNER] = attributes.get(_OWNER), job and weakref.ref(job)
    return previous() if previous else None


def _get_job() -> ClaimedJob | None:
    return current_job.get() or _get_owner(threading.current_thread())


def _get_owner(instance: object) -> ClaimedJob | None:
    reference = getattr(instance, _OWNER, None)
    return reference() if reference else None


def _record_owner(method: Any, instance: Any, /, *args: Any, **kwargs: Any) -> Any:
    job = _get_job()
    setattr(instance, _OWNER, job and weakref.ref(job))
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
    owner = _get_owner(pool)
    previous = current_job.set(owner)
    try:
        return _call_for_job(owner, submit, pool, *args, **kwargs)
    finally:
        current_job.reset(previous)


def _call_for_job(
    job: ClaimedJob | None, call: Any, /, *args: Any, **kwargs: Any
) -> Any:
    previous = set_thread_owner(job)
    try:
        return call(*args, **kwargs)
    finally:
        set_thread_owner(previous)
