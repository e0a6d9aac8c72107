"""Wrap the standard library, to give each new process the mark of the run that starts it.

Python has no hook that reports a new process. See patches/program_marks.py for the marks.
"""

import inspect
import os
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cache, partial
from multiprocessing.process import BaseProcess
from typing import Any

from django_leasequeue.conf import conf
from django_leasequeue.exceptions import JobRunAborted
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.logs import current_job
from django_leasequeue.worker.patches import scope
from django_leasequeue.worker.patches.program_marks import get_mark, read_mark, set_mark
from django_leasequeue.worker.reporting.log import logger
from django_leasequeue.worker.tracking.unfinished_work import track_helper_call

# The attribute that refers weakly to the job for which a thread or a process pool works.
_OWNER = "_leasequeue_job"
# Held during Popen() and os.fork(). A process that started during another job's Popen()
# would inherit that job's mark. A fork would also keep its pipes open, and so hang it.
_start_lock = threading.RLock()
# Keeps multiprocessing from forking during a Popen() with preexec_fn, which can't hold
# _start_lock. No fork hook takes this lock, so it always precedes the locks of libraries.
_preexec_lock = threading.RLock()
_jobs_by_input_pipe = weakref.WeakKeyDictionary[Any, weakref.ref[ClaimedJob]]()


def install() -> None:
    """Mark the processes that jobs start."""
    if not (_is_supported() and conf.patch_standard_library):
        return
    _wrap_method(subprocess.Popen, "__init__", _open_subprocess)
    _wrap_method(BaseProcess, "start", _start_process)
    _wrap_method(threading.Thread, "start", _record_owner)
    _wrap_method(ThreadPoolExecutor, "submit", _submit_to_thread)
    _wrap_method(ProcessPoolExecutor, "__init__", _record_owner)
    _wrap_method(ProcessPoolExecutor, "submit", _submit_to_process)
    # The wrapper changes the command, which a test's fake must not see.
    if inspect.unwrap(os.system) is sys.modules["posix"].system:
        scope.wrap(os, "system", _run_shell_command)
    _register_fork_hooks()


def _is_supported() -> bool:
    return sys.platform == "linux" and hasattr(os, "register_at_fork")


def _wrap_method(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    method = getattr(owner, name)
    # A project's test may have put a mock there.
    if inspect.isfunction(method) and not hasattr(method, "mock"):
        scope.wrap(owner, name, wrapper)


@cache
def _register_fork_hooks() -> None:
    # Python can't remove these hooks, but they have no effect while no job is running.
    os.register_at_fork(
        before=_start_lock.acquire,
        after_in_parent=_start_lock.release,
        after_in_child=_start_lock.release,
    )
    os.register_at_fork(before=_use_mark, after_in_child=_set_up_fork)


@cache
def warn_if_marks_are_unavailable() -> None:
    """Log once if the system doesn't let this process mark programs."""
    if not conf.patch_standard_library:
        return
    with _start_lock:
        if _is_supported() and set_mark(os.getpid(), read_mark(os.getpid())):
            return
    # On macOS and Windows this is expected.
    log = logger.warning if _is_supported() else logger.info
    log(
        "This system doesn't let the worker mark the programs that tasks start, so they "
        "keep running when their job is interrupted."
    )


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
    # With preexec_fn, Python calls the fork hooks, which take _start_lock and set the mark.
    # Taking that lock before the hooks of libraries such as loguru could deadlock.
    with _preexec_lock if kwargs.get("preexec_fn") else _temporary_mark():
        init(process, *args, **kwargs)
        if (pipe := getattr(process, "stdin", None)) and (job := _get_job()):
            _jobs_by_input_pipe[pipe] = weakref.ref(job)


@contextmanager
def _temporary_mark() -> Iterator[None]:
    """Give this process the current job's mark, for a new program to inherit.

    Marking the program afterwards would miss the commands that a shell starts at once.
    """
    with _start_lock:
        own_mark = read_mark(os.getpid())
        try:
            set_mark(os.getpid(), _use_mark())
            yield
        finally:
            set_mark(os.getpid(), own_mark)


def _run_shell_command(system: Any, command: Any) -> Any:
    _refuse_abandoned_run()
    if mark := _use_mark():
        # The limit is -x in bash and BusyBox, and -w in dash.
        prefix = f"{{ ulimit -Sx {mark} || ulimit -Sw {mark}; }} 2>/dev/null; "
        command = prefix + os.fsdecode(command)
    return system(command)


def _start_process(start: Any, process: Any) -> None:
    with _preexec_lock:
        start(process)
    # Mark it afterwards, because start() may also launch the fork server and the
    # resource tracker, which all jobs share.
    with _start_lock:
        set_mark(process.pid, _use_mark() or read_mark(os.getpid()))


def _set_up_fork() -> None:
    global _preexec_lock
    _preexec_lock = threading.RLock()  # Nothing would release the inherited one.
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
    return current_job.get() or get_owner(threading.current_thread())


def may_work_for_job() -> bool:
    """Return whether the caller works for a job. Without the patches, any thread may."""
    return _get_job() is not None or scope.is_missing(ThreadPoolExecutor, "submit")


def get_owner(instance: object) -> ClaimedJob | None:
    """Return the job for which a thread or a process pool works, if that is known."""
    reference = getattr(instance, _OWNER, None)
    return reference() if reference else None


def _record_owner(method: Any, instance: Any, /, *args: Any, **kwargs: Any) -> Any:
    job = _get_job()
    setattr(instance, _OWNER, job and weakref.ref(job))
    return method(instance, *args, **kwargs)


def _submit_to_thread(
    submit: Any, pool: Any, call: Any, /, *args: Any, **kwargs: Any
) -> Any:
    job = _get_job()
    # Jobs may share the pool, so the owner of a thread changes with each call.
    if type(pool).__name__ != "InterpreterPoolExecutor":  # That pool pickles its calls.
        call = partial(_call_in_pool_thread, job, call)
    future = submit(pool, call, *args, **kwargs)
    if job and job.event_loop:
        track_helper_call(future, job)
    return future


def _call_in_pool_thread(
    job: ClaimedJob | None, call: Any, /, *args: Any, **kwargs: Any
) -> Any:
    if job and job.event_loop:
        # Once idle, the thread must not hold up the termination of the run that started it.
        set_thread_owner(None)
    return _call_for_job(job, call, *args, **kwargs)


def _submit_to_process(submit: Any, pool: Any, /, *args: Any, **kwargs: Any) -> Any:
    # A shared pool starts its processes on demand, but they don't belong to the caller.
    owner = get_owner(pool)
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
