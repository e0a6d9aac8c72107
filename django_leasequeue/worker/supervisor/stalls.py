"""Notice from the supervisor that a child has stalled.

Usually the child's own watchdog reports it. If no Python code runs in the child any more, the
watchdog stops ticking, and faulthandler writes the stacks instead. That does not count as a stall
while the child runs project code, since a task may hold the GIL for as long as it likes.
"""

import contextlib
import os
from collections.abc import Callable

from django_leasequeue.worker.child.watchdog import tick_interval
from django_leasequeue.worker.messages import Stall, WatchdogFile, stacks_signal

# Seconds on top of STALL_TIMEOUT without a tick, for a child on an overloaded machine.
_SLACK = 5.0


class StallMonitor:
    """Reads one child's WatchdogFile. `is_stopped()`: whether a signal or debugger stopped it."""

    def __init__(
        self, file: WatchdogFile, pid: int, is_stopped: Callable[[], bool]
    ) -> None:
        self._file, self._pid, self._is_stopped = file, pid, is_stopped
        self._ticks = 0
        # Counted in checks, since a clock would go on while the supervisor is stopped too.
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
        if not is_silent or self._file.runs_project_code or self._is_stopped():
            self._silent_checks = 0
            return None
        self._silent_checks += 1
        if self._silent_checks * tick_interval(timeout) >= timeout + _SLACK:
            self._has_requested_stacks = True
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._pid, stacks_signal())
        return None
