"""Detect that a process's last jobs wait for locks that an interrupted task has left held.

Python doesn't record who holds a lock, so this goes by the stacks. A job that sleeps, or
waits for a query, a program or another thread's result, never counts as deadlocked.
"""

import dis
import traceback
from types import FrameType

from django_leasequeue import clock
from django_leasequeue.conf import conf
from django_leasequeue.worker.child.runs import Run
from django_leasequeue.worker.run.stacks import (
    get_current_frames,
    get_innermost_frames,
    get_module_name,
)


class DeadlockDetector:
    """Compares the places at which runs wait for locks from one call to the next."""

    def __init__(self) -> None:
        self._places: set[tuple[FrameType, int]] = set()
        self._unchanged_since = 0.0

    def is_deadlocked(self, runs: list[Run]) -> bool:
        """Return whether all of the runs have been waiting for locks for STALL_TIMEOUT."""
        places = {(frame, frame.f_lasti) for frame in _find_blocked_frames(runs)}
        if places != self._places:
            self._places, self._unchanged_since = places, clock.now()
        if not places or conf.stall_timeout is None:
            return False
        return clock.now() - self._unchanged_since >= conf.stall_timeout


def _find_blocked_frames(runs: list[Run]) -> list[FrameType]:
    """Return the frames in which the runs wait for locks, or [] if any run may continue."""
    blocked = []
    for run in runs:
        frames = [*filter(None, map(_get_lock_user, get_innermost_frames(run.job)))]
        # A run that has timed out must use an attempt, so the supervisor has to end it.
        if not frames or run.context.limit.was_interrupted:
            return []
        blocked += frames
    # Another thread that is working in the same module may hold the lock.
    active_modules = {
        get_module_name(frame)
        for innermost in get_current_frames().values()
        if _get_lock_user(innermost) is None
        for frame, _ in traceback.walk_stack(innermost)
    }
    return blocked if active_modules.isdisjoint(map(get_module_name, blocked)) else []


def _get_lock_user(frame: FrameType) -> FrameType | None:
    """Given a thread's innermost frame, return the frame that is acquiring a lock, if any."""
    if get_module_name(frame).startswith("multiprocessing."):
        return None  # Another process may hold the lock.
    while get_module_name(frame) == "threading" and frame.f_back:
        frame = frame.f_back
    # A lock is written in C and has no frame, so look for `with x:` or `x.acquire()`.
    for instruction in reversed([*dis.get_instructions(frame.f_code)]):
        name = instruction.opname
        if instruction.offset <= frame.f_lasti and name not in (
            "PRECALL",
            "CALL",
            "PUSH_NULL",
        ):
            is_with = name in ("BEFORE_WITH", "LOAD_SPECIAL")
            return frame if is_with or instruction.argval == "acquire" else None
    return None
