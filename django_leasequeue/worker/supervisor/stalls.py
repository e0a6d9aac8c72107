"""Detect, in the supervisor, that a child process has stalled (stopped making progress).

Usually the child's own watchdog thread reports this. But the watchdog can't if the
child no longer runs any Python code. The supervisor then notices that the watchdog's
heartbeat has stopped, and signals the child to dump its stacks with faulthandler.

Missed heartbeats are ignored while the child runs user code, since a task may hold the
GIL for any length of time.
"""

import contextlib
import os
from collections.abc import Callable

from django_leasequeue.worker.child.watchdog import get_stall_check_interval
from django_leasequeue.worker.messages import (
    StallReport,
    WatchdogFile,
    get_stack_dump_signal,
)

# Seconds to wait for the watchdog's heartbeat in addition to STALL_TIMEOUT, in case the
# machine is overloaded.
_HEARTBEAT_GRACE_SECONDS = 5.0


class StallMonitor:
    """Detects a stall of one child by reading its WatchdogFile.

    `is_stopped()` returns whether a signal or a debugger has suspended the child.
    """

    def __init__(
        self, file: WatchdogFile, pid: int, is_stopped: Callable[[], bool]
    ) -> None:
        self._watchdog_file, self._pid, self._is_child_suspended = file, pid, is_stopped
        self._last_heartbeat_count = 0
        # Count the checks without a heartbeat instead of measuring time, since the
        # clock keeps running while the supervisor itself is suspended.
        self._checks_without_heartbeat = 0
        self._has_requested_stack_dump = False

    def check_for_stall(self, timeout: float) -> StallReport | None:
        """Return a stall report if the child has stalled, or else None.

        Call this every `get_stall_check_interval(timeout)` seconds.
        """
        if (stall := self._watchdog_file.read_stall()) is not None:
            return stall
        if self._has_requested_stack_dump:
            stacks = (
                self._watchdog_file.read_text().strip() or "The child wrote no stacks."
            )
            return StallReport("all threads", stacks, jobs=None)
        before = self._last_heartbeat_count
        self._last_heartbeat_count = self._watchdog_file.heartbeat_count
        is_silent = (
            self._last_heartbeat_count != 0 and self._last_heartbeat_count == before
        )
        if (
            not is_silent
            or self._watchdog_file.is_running_user_code
            or self._is_child_suspended()
        ):
            self._checks_without_heartbeat = 0
            return None
        self._checks_without_heartbeat += 1
        if (
            self._checks_without_heartbeat * get_stall_check_interval(timeout)
            >= timeout + _HEARTBEAT_GRACE_SECONDS
        ):
            self._has_requested_stack_dump = True
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._pid, get_stack_dump_signal())
        return None
