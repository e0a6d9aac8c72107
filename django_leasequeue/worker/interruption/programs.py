"""End the programs of interrupted runs, and reap the orphans that programs leave.

Processes are recognized by their marks (patches/program_marks.py). Without /proc none
is found.
"""

import os
import signal
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from threading import Event, Thread
from uuid import UUID

from django_leasequeue import clock
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.worker.patches.program_marks import (
    get_child_mark,
    get_mark,
    read_mark,
)

# Seconds to wait after each signal. The sum must leave time for the release within
# JOB_RELEASE_TIMEOUT_SECONDS.
_SIGTERM_WAIT_SECONDS, _SIGKILL_WAIT_SECONDS = 1.0, 0.4
_POLL_SECONDS = 0.02

#: Set once this process has signalled a program, which other jobs may have shared.
programs_were_ended = Event()


def has_running_programs(job: ClaimedJob) -> bool:
    """Return whether any program of the run is still running."""
    return bool(_select_running(_list_pids(), {get_mark(job.token, job.id)}))


def end_programs(*jobs: ClaimedJob) -> None:
    """End the programs of runs of this process."""
    if marks := {get_mark(job.token, job.id) for job in jobs if job.has_programs}:
        _end_marked(marks)


def start_ending_programs(
    runs: Iterable[tuple[UUID, int]],
    *,
    child_pid: int | None = None,
    spare_cleanup: bool = False,
) -> Thread:
    """Return a thread that ends the programs of the runs, given as (claim token, job id).

    With `child_pid`, also end that child's programs that have no run's mark.
    With `spare_cleanup`, a task may start new programs once its present ones have ended.
    """
    marks = {get_mark(*run) for run in runs}
    if child_pid is not None:
        marks.add(get_child_mark(child_pid))
    end = partial(_end_marked, marks, spare_cleanup)
    thread = Thread(target=end, name="leasequeue-programs", daemon=False)
    if marks:
        try:
            thread.start()
        except RuntimeError:  # The system is out of threads.
            end()
    return thread


def _end_marked(marks: set[int], spare_cleanup: bool = False) -> None:
    if not (pids := _select_running(_list_pids(), marks)):
        return
    programs_were_ended.set()
    _send_signal(pids, signal.SIGTERM)
    deadline = clock.now() + _SIGTERM_WAIT_SECONDS
    while (pids := _select_running(pids, marks)) and clock.now() < deadline:
        time.sleep(_POLL_SECONDS)
    if spare_cleanup and not pids:
        return
    deadline = clock.now() + _SIGKILL_WAIT_SECONDS
    # Search again each time, since the programs may have started others.
    while pids := _select_running(_list_pids(), marks):
        _send_signal(pids, signal.SIGKILL)
        if spare_cleanup or clock.now() >= deadline:
            break
        time.sleep(_POLL_SECONDS)


def reap_orphans() -> None:
    """Reap the zombies that a supervisor has adopted, as process 1 of a container does.

    The exit status of a process that was started here is left to its Popen object. Such
    a process has the supervisor's mark or, if it is a ChildProcess, that child's.
    """
    with suppress(AttributeError, ChildProcessError):  # macOS may lack waitid().
        if os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
            return
        own_mark = read_mark(os.getpid())
        for pid in _list_pids():
            if read_mark(pid) not in (None, own_mark, get_child_mark(pid)):
                with suppress(ChildProcessError):
                    os.waitpid(pid, os.WNOHANG)


def _list_pids() -> list[int]:
    """Return the ids of all other processes."""
    with suppress(OSError):
        pids = map(int, filter(str.isdigit, os.listdir("/proc")))
        return [pid for pid in pids if pid != os.getpid()]
    return []


def _select_running(pids: list[int], marks: set[int]) -> list[int]:
    return [pid for pid in pids if read_mark(pid) in marks and _is_running(pid)]


def _is_running(pid: int) -> bool:
    return read_process_state(pid) not in (None, "Z")  # "Z" is a zombie.


def read_process_state(pid: int) -> str | None:
    """Return the letter for a process's state in /proc, or None if it is unavailable."""
    with suppress(OSError), open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
        # The state follows the name, which is in parentheses and may contain any character.
        return file.read().rpartition(b") ")[2][:1].decode()
    return None


def _send_signal(pids: list[int], number: int) -> None:
    for pid in pids:
        with suppress(OSError):
            os.kill(pid, number)
