"""End the programs of interrupted runs, and reap the orphans that programs leave.

Processes are recognized by their marks (program_marks.py). Without /proc none is found.
"""

import os
import re
import signal
import time
from collections.abc import Iterable
from contextlib import suppress
from threading import Thread
from typing import NamedTuple
from uuid import UUID

from django_leasequeue import clock
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.worker.run.program_marks import MARK_ENV_VAR, get_mark

# Seconds to wait after each signal. The sum must leave time for the release within
# JOB_RELEASE_TIMEOUT_SECONDS. The last SIGKILL is for processes started in between.
_SIGNALS_AND_WAITS = (("SIGTERM", 1.0), ("SIGKILL", 0.3), ("SIGKILL", 0.1))
_POLL_SECONDS = 0.01
_LIMIT_PATTERN = re.compile(rb"Max file locks +(\d+)")
_ENV_PATTERN = re.compile(rb"\b%b=(\d{1,20})\0" % MARK_ENV_VAR.encode())


class _Process(NamedTuple):
    started_at: int
    pid: int
    parent: int
    is_zombie: bool

    def is_running(self) -> bool:
        """Return whether the process still runs, as opposed to another one with its pid."""
        now = _read_process(self.pid)
        return bool(now and now.started_at == self.started_at and not now.is_zombie)


def end_programs(*jobs: ClaimedJob) -> bool:
    """End the programs of runs of this process, and return whether there were any."""
    return _end_marked(
        {get_mark(job.token, job.id) for job in jobs if job.has_programs}
    )


def start_ending_programs(runs: Iterable[tuple[UUID, int]]) -> Thread:
    """Return a thread that ends the programs of the runs, given as (claim token, job id)."""
    marks = {get_mark(*run) for run in runs}
    thread = Thread(
        target=_end_marked, args=[marks], name="leasequeue-programs", daemon=False
    )
    if marks:
        try:
            thread.start()
        except RuntimeError:  # The system is out of threads.
            _end_marked(marks)
    return thread


def _end_marked(marks: set[int]) -> bool:
    found: dict[int, _Process] = {}
    were_found = False
    for name, seconds in _SIGNALS_AND_WAITS if marks else ():
        found = {pid: process for pid, process in found.items() if process.is_running()}
        for process in _list_processes():
            if not process.is_zombie and (
                process.parent in found
                or _read_mark(process.pid, "limits", _LIMIT_PATTERN) in marks
                or _read_mark(process.pid, "environ", _ENV_PATTERN) in marks
            ):
                found[process.pid], were_found = process, True
        if not found:
            break
        for process in filter(_Process.is_running, found.values()):
            with suppress(OSError):
                os.kill(process.pid, signal.Signals[name])
        deadline = clock.now() + seconds
        while any(map(_Process.is_running, found.values())) and clock.now() < deadline:
            time.sleep(_POLL_SECONDS)
    return were_found


def reap_orphans() -> None:
    """Reap the zombies that a supervisor has adopted, as process 1 of a container does.

    The exit status of a process that was started here is left to its Popen object. Such
    a process has the supervisor's mark or, if it is a ChildProcess, its own pid.
    """
    with suppress(AttributeError, ChildProcessError):  # macOS may lack waitid().
        if os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
            return
        own_mark = _read_mark(os.getpid(), "limits", _LIMIT_PATTERN)
        for _, pid, parent, is_zombie in _list_processes():
            if is_zombie and parent == os.getpid():
                mark = _read_mark(pid, "limits", _LIMIT_PATTERN)
                if mark not in (None, own_mark, pid):
                    os.waitpid(pid, os.WNOHANG)


def _list_processes() -> list[_Process]:
    """Return the processes that are younger than this one, parents before their children."""
    with suppress(OSError):
        # The /proc of another pid namespace would name the wrong processes.
        if os.readlink("/proc/self") == str(os.getpid()) and (
            own := _read_process(os.getpid())
        ):
            pids = map(int, filter(str.isdigit, os.listdir("/proc")))
            return sorted(one for one in map(_read_process, pids) if one and one > own)
    return []


def _read_process(pid: int) -> _Process | None:
    # The fields follow the name, which may contain any character; see proc_pid_stat(5).
    if fields := _read(pid, "stat").rpartition(b")")[2].split():
        return _Process(int(fields[19]), pid, int(fields[1]), fields[0] == b"Z")
    return None


def _read_mark(pid: int, name: str, pattern: re.Pattern[bytes]) -> int | None:
    return int(match[1]) if (match := pattern.search(_read(pid, name))) else None


def _read(pid: int, name: str) -> bytes:
    with suppress(OSError), open(f"/proc/{pid}/{name}", "rb", buffering=0) as file:
        return file.read()
    return b""
