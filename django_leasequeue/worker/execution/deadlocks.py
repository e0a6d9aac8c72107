"""Find jobs that hang on a lock that an interrupted task has left held.

Python doesn't record who holds a lock, so this goes by the stacks. Any job that stands
still is logged, but only a wait for a plain lock counts as a deadlock. A healthy job can
wait for a semaphore, a queue, a query or a program for hours.
"""

import dis
import sys
import traceback
from math import inf
from types import FrameType

from django_leasequeue import clock
from django_leasequeue.conf import conf
from django_leasequeue.worker.reporting.log import log_job_message, logger
from django_leasequeue.worker.run.runs import Run
from django_leasequeue.worker.tracking.stacks import (
    get_innermost_frames,
    get_module_name,
)


class DeadlockDetector:
    """Compares the places at which runs stand from one call to the next."""

    def __init__(self) -> None:
        self._arrival_times: dict[tuple[Run, FrameType, int], float] = {}
        self._logged_runs: set[Run] = set()

    def is_deadlocked(self, runs: list[Run]) -> bool:
        """Return whether all of the runs have been waiting for locks for STALL_TIMEOUT."""
        earlier, self._arrival_times = self._arrival_times, {}
        now, blocked = clock.now(), []
        for run in runs:
            frames = get_innermost_frames(run.job)
            # A run that has timed out must use an attempt, so the supervisor has to end it.
            if not frames or run.context.limit.was_interrupted:
                continue
            frame = next(filter(_is_acquiring_lock, frames), frames[-1])
            place = run, frame, frame.f_lasti
            self._arrival_times[place] = earlier.get(place, now)
            if now - self._arrival_times[place] >= (conf.stall_timeout or inf):
                self._log_once(run, frame)
                if _is_acquiring_lock(frame) and not _is_module_in_use(frame):
                    blocked.append(run)
        return bool(runs) and blocked == runs

    def _log_once(self, run: Run, frame: FrameType) -> None:
        if run not in self._logged_runs:
            self._logged_runs.add(run)
            text = " is still at %s:%s. If it hangs, another task may have left a lock held."
            path, line = frame.f_code.co_filename, frame.f_lineno
            log_job_message(logger.warning, run.job, text, path, line)


def _is_module_in_use(blocked: FrameType) -> bool:
    """Return whether a thread is working in a blocked frame's module, and may hold the lock."""
    return any(
        get_module_name(frame) == get_module_name(blocked)
        for innermost in sys._current_frames().values()
        if not _is_acquiring_lock(innermost)
        for frame, _ in traceback.walk_stack(innermost)
    )


def _is_acquiring_lock(frame: FrameType) -> bool:
    """Return whether a thread's innermost frame is at `with x:` or `x.acquire()`.

    Such an `x` has no frame of its own, so it is written in C, as Lock and RLock are.
    """
    # These modules use locks to wait for the work of other threads and processes.
    if get_module_name(frame).partition(".")[0] in ("threading", "multiprocessing"):
        return False
    for step in reversed([*dis.get_instructions(frame.f_code)]):
        is_call = step.opname in ("PRECALL", "CALL", "PUSH_NULL")
        if step.offset <= frame.f_lasti and not is_call:
            is_with = step.opname in ("BEFORE_WITH", "LOAD_SPECIAL")
            return is_with or step.argval == "acquire"
    return False
