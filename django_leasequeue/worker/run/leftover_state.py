"""Keep the event loops, threads and directory that a job leaves behind from harming others."""

import asyncio
import contextlib
import os
import sys
import threading
from collections.abc import Callable
from typing import Any

from django_leasequeue.loggers import in_worker_thread
from django_leasequeue.private_api.connections import has_had_errors
from django_leasequeue.worker.log import logger

#: Requests a new process, for the given reason. Only a supervised child sets this.
replace_process: Callable[[str], None] | None = None
# The connections of threads that the project has started, as in a ThreadPoolExecutor.
_project_threads_by_connection: dict[Any, threading.Thread] = {}

get_running_loop_or_none = asyncio._get_running_loop


def track_project_connection(connection: Any) -> None:
    """Record a connection that was opened in a thread that runs no jobs."""
    if replace_process is not None and not in_worker_thread():
        _project_threads_by_connection[connection] = threading.current_thread()


def pop_abandoned_connections() -> list[Any]:
    """Return the connections of ended threads, which a pool would never get back."""
    return [
        connection
        for connection, thread in _project_threads_by_connection.copy().items()
        if thread not in threading.enumerate()
        and _project_threads_by_connection.pop(connection, None) is thread
    ]


def replace_process_if_spoiled() -> None:
    """After a task has raised, look for leftovers that would fail later jobs too."""
    if replace_process is None:
        return
    if get_running_loop_or_none() is not None and asyncio.current_task() is None:
        replace_process("an event loop was left running")
    for connection, thread in _project_threads_by_connection.copy().items():
        is_suspect = connection.connection is not None and has_had_errors(connection)
        if is_suspect and thread in threading.enumerate():
            replace_process(f"the connection of the thread {thread.name} has failed")
    try:
        os.getcwd()
    except OSError:
        replace_process("its working directory was deleted")


def restore_running_loop(previous: asyncio.AbstractEventLoop | None) -> None:
    """Unmark a loop that was left running in this thread, where Django refuses all queries."""
    if previous is not None or get_running_loop_or_none() is None:
        return
    if os.environ.get("DJANGO_ALLOW_ASYNC_UNSAFE"):
        return  # Projects set this to keep one browser for many jobs.
    asyncio._set_running_loop(None)
    logger.warning(
        "A task or hook left an event loop running. If it uses Playwright, write "
        "`with sync_playwright()`, or set DJANGO_ALLOW_ASYNC_UNSAFE to keep the browser."
    )
    if replace_process is not None:
        # The loop's owner no longer works, and can't be stopped from here.
        replace_process("an event loop was left running")


def forget_closed_loop() -> None:
    """Unset this thread's loop if it is closed. See create_loops_on_demand() for older Pythons."""
    if sys.version_info >= (3, 14):
        with contextlib.suppress(RuntimeError):
            if asyncio.get_event_loop().is_closed():
                asyncio.set_event_loop(None)


def create_loops_on_demand(is_in_job: Callable[[], object]) -> None:
    """Make asyncio.get_event_loop() give a job an open loop, as it does a new script.

    Creating the loops in advance would cost every thread three file descriptors.
    """
    if sys.version_info >= (3, 14):
        return  # A script gets no loop either.
    policy = asyncio.get_event_loop_policy()
    get_loop = policy.get_event_loop

    def get_or_create_loop() -> asyncio.AbstractEventLoop:
        if is_in_job():
            with contextlib.suppress(RuntimeError):
                if not (loop := get_loop()).is_closed():
                    return loop
            policy.set_event_loop(policy.new_event_loop())
        return get_loop()

    policy.get_event_loop = get_or_create_loop  # type: ignore[method-assign]
