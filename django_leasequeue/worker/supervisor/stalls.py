"""Detect, in the supervisor, that a child process has stalled.

Usually the child's own watchdog reports the stall. If the child no longer runs any
Python code, the watchdog stops ticking, and faulthandler dumps the stacks instead.
Missing ticks don't count as a stall while the child runs user code, since a task may
hold the GIL indefinitely.
"""

import contextlib
import os
from collections.abc import Callable

from django_leasequeue.worker.child.watchdog import tick_interval
from django_leasequeue.worker.messages import Stall, WatchdogFile, stacks_signal

# Extra seconds beyond STALL_TIMEOUT to wait for a watchdog tick, in case the machine is
# overloaded.
_EXTRA_WAIT_SECONDS = 5.0


class StallMonitor:
    """Detects a stall of one child by reading its WatchdogFile.

    `is_stopped()` returns whether a signal or a debugger has suspended the child.
    """

    def __init__(
        self, file: WatchdogFile, pid: int, is_stopped: Callable[[], bool]
    ) -> None:
        self._file, self._pid, self._is_stopped = file, pid, is_stopped
        self._ticks = 0
        # Count checks instead of seconds, since a clock keeps running while the
        # supervisor itself is suspended.
        self._silent_checks = 0
        self._has_requested_stacks = False

    def check(self, timeout: float) -> Stall | None:
        """Return the child's stall, if any. Call it every `tick_interval(timeout)` seconds."""
        if (stall := self._file.read_stall()) is not None:
            return stall
        if self._has_requested_stacks:
            stacks = self._file.read_text().strip() or "The child wrote no stacks."
            return Stall("all threads", stacks, jobs=None)
        before, self._ticks = self._ticks, self._file.ticks
        is_silent = self._ticks != 0 and self._ticks == before
        if not is_silent or self._file.is_running_user_code or self._is_stopped():
            self._silent_checks = 0
            return None
        self._silent_checks += 1
        if (
            self._silent_checks * tick_interval(timeout)
            >= timeout + _EXTRA_WAIT_SECONDS
        ):
            self._has_requested_stacks = True
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._pid, stacks_signal())
        return None
