"""Detect threads of the worker that have stopped making progress, and describe their stacks.

A thread must not look stuck merely because it had no chance to run, for example while
the process was stopped, the machine was suspended or a task held the GIL. So the
watchdog doesn't go by elapsed time. It counts its own periodic checks, and leaves out
any check that comes late.

If the watchdog's own thread stops, the supervisor notices (see supervisor/stalls.py).
"""

import sys
import textwrap
import threading
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator, Set
from contextlib import contextmanager
from dataclasses import dataclass
from types import FrameType

from django.db import connections

from django_leasequeue import clock
from django_leasequeue.conf import conf
from django_leasequeue.utils.private_api.connections import (
    is_execute_wrapper_caller_frame,
)
from django_leasequeue.worker import liveness
from django_leasequeue.worker.connections.statement_timeout import (
    get_server_statement_timeout,
)
from django_leasequeue.worker.liveness import ThreadWatch
from django_leasequeue.worker.messages import JobKey, StallReport, WatchdogFile
from django_leasequeue.worker.reporting.log import logger
from django_leasequeue.worker.run.runs import HeldRuns, Run
from django_leasequeue.worker.threads import BackgroundThread
from django_leasequeue.worker.tracking.stacks import get_module_name

# If the watchdog wakes up more than this many seconds late, it doesn't count that
# interval as time without progress. Whatever delayed it (a lack of CPU time, or the
# GIL) probably delayed the watched threads too.
_MAX_CHECK_LATENESS_SECONDS = 0.1
# A database call is allowed this many times the database's timeout, because it may try
# several hosts or wait for several locks in turn.
_DATABASE_TIMEOUTS_PER_CALL = 5
# The default lock timeout of sqlite3.connect(), in seconds.
_DEFAULT_SQLITE_TIMEOUT_SECONDS = 5.0
# Module prefixes that identify a database call in a stack. django.db.utils wraps row fetching.
_DATABASE_MODULE_PREFIXES = (
    "django.db.backends.",
    "django.db.utils",
    "psycopg",
    "MySQLdb",
    "pymysql",
    "mysql.",
)
_MAX_LOGGED_STACK_FRAMES = 60
_MAX_LOGGED_THREAD_NAMES = 10
# Seconds to wait at shutdown for the watchdog thread.
_THREAD_JOIN_TIMEOUT_SECONDS = 1.0


def get_stall_check_interval(timeout: float) -> float:
    """Return the seconds between two checks for stalls, given STALL_TIMEOUT."""
    return min(timeout / 10, 1.0)


@dataclass(slots=True)
class _NoProgressTimer:
    """How long a thread has gone without progress, inside and outside database calls.

    The database time restarts with each call. A series of calls can take minutes
    without being stuck, because each call has to wait for the GIL while CPU-bound tasks
    are running.
    """

    progress_count: int
    seconds_outside_database: float = 0.0
    database_call_frame: FrameType | None = None
    database_call_seconds: float = 0.0


class StallDetector:
    """Finds the watched threads that have made no progress for `timeout` seconds."""

    def __init__(
        self, timeout: float, database: str, ignored: Set[ThreadWatch] = frozenset()
    ) -> None:
        self._stall_timeout = timeout
        self._database_stall_timeout = timeout + _get_max_database_call_seconds(
            database
        )
        self._ignored_watches = ignored
        self._timers_by_watch: dict[ThreadWatch, _NoProgressTimer] = {}

    def find_stalled_threads(self, seconds: float) -> list[ThreadWatch]:
        """Return the threads that have gone too long without progress.

        `seconds` is how much time to count as having passed since the previous call.
        """
        before, self._timers_by_watch = self._timers_by_watch, {}
        frames, failing = None, []
        for watched in liveness.get_active_watches() - self._ignored_watches:
            if watched.has_failing_queries:
                failing.append(watched)
                continue
            if watched.is_expected_to_wait:
                continue
            timer = before.get(watched)
            if timer is None or timer.progress_count != watched.progress_count:
                self._timers_by_watch[watched] = _NoProgressTimer(
                    watched.progress_count
                )
                continue
            self._timers_by_watch[watched] = timer
            frames = frames or sys._current_frames()
            stack = _get_stack(watched.thread, frames)
            if (call := _find_database_call(stack)) is not None:
                if call is not timer.database_call_frame:
                    timer.database_call_frame, timer.database_call_seconds = call, 0.0
                timer.database_call_seconds += seconds
            elif not any(get_module_name(frame) in ("bdb", "pdb") for frame in stack):
                timer.seconds_outside_database += seconds
        # The frames include this one, and that cycle would keep the variables of tasks alive.
        del frames
        return failing + [
            watched
            for watched, timer in self._timers_by_watch.items()
            if timer.seconds_outside_database
            >= self._stall_timeout + watched.extra_timeout_seconds
            or timer.database_call_seconds
            >= self._database_stall_timeout + watched.extra_timeout_seconds
        ]


class Watchdog(BackgroundThread):
    """A thread that periodically checks for stalled threads and passes them to `report`.

    If `file` is given, each check also updates a heartbeat counter in it, which shows
    the supervisor that this process is still responsive.
    """

    def __init__(
        self,
        timeout: float,
        database: str,
        report: Callable[[list[ThreadWatch]], None],
        file: WatchdogFile | None,
        ignored: Set[ThreadWatch],
    ) -> None:
        super().__init__("leasequeue-stalls")
        self._stall_detector = StallDetector(timeout, database, ignored)
        self._check_interval_seconds = get_stall_check_interval(timeout)
        self._report_stalled_threads, self._watchdog_file = report, file

    def run_until_stopped(self) -> None:
        while True:
            # Don't detect stalls under pydevd (the VS Code and PyCharm debugger), which
            # may suspend any thread.
            is_debugged = "pydevd" in sys.modules
            if self._watchdog_file is not None:
                self._watchdog_file.update_heartbeat(is_watching=not is_debugged)
            due_at = clock.now() + self._check_interval_seconds
            if self._stop_event.wait(self._check_interval_seconds):
                break
            is_valid_tick = (
                not is_debugged and clock.now() - due_at <= _MAX_CHECK_LATENESS_SECONDS
            )
            self._report_stalled_threads(
                self._stall_detector.find_stalled_threads(
                    self._check_interval_seconds if is_valid_tick else 0.0
                )
            )
        if self._watchdog_file is not None:
            self._watchdog_file.update_heartbeat(is_watching=False)


@contextmanager
def run_watchdog(
    database: str,
    report: Callable[[list[ThreadWatch]], None],
    file: WatchdogFile | None = None,
    ignored: Set[ThreadWatch] = frozenset(),
) -> Iterator[None]:
    """Run a Watchdog during the block, unless STALL_TIMEOUT is None."""
    if conf.stall_timeout is None:
        yield
        return
    watchdog = Watchdog(conf.stall_timeout, database, report, file, ignored)
    watchdog.start()
    try:
        yield
    finally:
        watchdog.close(_THREAD_JOIN_TIMEOUT_SECONDS)


class StallLogger:
    """A watchdog callback that logs when a worker stalls and when it recovers.

    It is used when no supervisor will replace the worker. `on_change(is_stalled)` is
    called on each transition.
    """

    def __init__(self, worker: str, on_change: Callable[[bool], None]) -> None:
        self._worker_name, self._on_stall_state_change = worker, on_change
        self._is_stalled = False

    def __call__(self, stalled: list[ThreadWatch]) -> None:
        if bool(stalled) == self._is_stalled:
            return
        self._is_stalled = bool(stalled)
        self._on_stall_state_change(self._is_stalled)
        if stalled:
            log_stall(self._worker_name, describe_stall(stalled), "Restart it")
        else:
            extra = {"worker": self._worker_name}
            logger.warning(
                "Worker %s is no longer stalled.", self._worker_name, extra=extra
            )


def log_stall(
    worker: str | None, stall: StallReport, remedy: str, **extra: object
) -> None:
    """Log an error saying that a worker has stuck threads, with their stack traces.

    `remedy` says what happens next or what to do, e.g. "Restart it", without a period.
    """
    # Put the stacks in the format string, because line breaks in log arguments are escaped.
    stacks = textwrap.indent(stall.stacks, "  ").replace("%", "%%")
    logger.error(
        f"Worker %s has stalled: no progress in %s. %s. The stacks of its threads:\n{stacks}",
        worker,
        stall.threads,
        remedy,
        extra={"worker": worker, "stalled_threads": stall.threads, **extra},
    )


class StallReporter:
    """A watchdog callback that tells the supervisor when threads of this child are stuck.

    It writes the report to `file`, only the first time. It then calls
    `recover(threads)`, so that other threads can take over the work that is waiting for
    the stuck ones.
    """

    def __init__(
        self,
        file: WatchdogFile,
        held_runs: HeldRuns,
        recover: Callable[[list[threading.Thread]], None],
    ) -> None:
        self._watchdog_file = file
        self._held_runs = held_runs
        self._recover_from_stall = recover
        self._has_reported_stall = False

    def __call__(self, stalled: list[ThreadWatch]) -> None:
        if self._has_reported_stall:
            # The supervisor knows that this process is stuck and may kill it at any
            # moment. Keep telling it which finished jobs would lose their outcomes.
            self._watchdog_file.write_jobs_with_unstored_outcomes(
                self._get_jobs_with_unstored_outcomes()
            )
        elif stalled:
            self._has_reported_stall = True
            self._watchdog_file.write_stall(describe_stall(stalled))
            self._recover_from_stall([watched.thread for watched in stalled])

    def _get_jobs_with_unstored_outcomes(self) -> set[JobKey]:
        """Return the jobs whose tasks have ended, and whose outcomes are not stored yet."""
        return {
            (run.job.token, run.job.id)
            for run in self._held_runs.get_runs_without_locking()
            # Leave out jobs that were given up on at shutdown. They are marked as ended
            # and as having lost their lease, although their tasks didn't finish.
            if run.is_outcome_decided
            and run.job_table_index is not None
            and run.context.told_why is None
        }


def describe_stall(stalled: list[ThreadWatch]) -> StallReport:
    """Build a StallReport for the stalled threads, with the stacks of all threads."""
    threads = sorted(
        {watched.thread for watched in stalled}, key=lambda thread: thread.name
    )
    others = [thread for thread in threading.enumerate() if thread not in threads]
    frames = sys._current_frames()
    # Group threads by stack, since a pool may have thousands with the same one.
    names_by_stack: defaultdict[str, list[str]] = defaultdict(list)
    for thread in (*threads, *others):
        name = f"{thread.name} (stalled)" if thread in threads else thread.name
        names_by_stack[_format_stack(_get_stack(thread, frames))].append(name)
    stacks = [
        f"{_format_thread_names(names)}:\n{stack}"
        for stack, names in names_by_stack.items()
    ]
    runs = [run for watched in stalled for run in watched.runs if isinstance(run, Run)]
    return StallReport(
        threads=_format_thread_names([thread.name for thread in threads]),
        stacks="\n".join(stacks),
        jobs={(run.job.token, run.job.id) for run in runs},
    )


def _format_thread_names(names: list[str]) -> str:
    more = len(names) - _MAX_LOGGED_THREAD_NAMES
    return ", ".join(names[:_MAX_LOGGED_THREAD_NAMES]) + (
        f" and {more} more" if more > 0 else ""
    )


def _format_stack(stack: list[FrameType]) -> str:
    # Omit source lines: reading the files could hang too, and they may have changed since startup.
    lines = [
        f'  File "{frame.f_code.co_filename}", line {frame.f_lineno}, in {frame.f_code.co_name}'
        for frame in reversed(stack[:_MAX_LOGGED_STACK_FRAMES])
    ]
    return "\n".join(lines) or "  The thread has died."


def _get_stack(
    thread: threading.Thread, frames: dict[int, FrameType]
) -> list[FrameType]:
    """Return a thread's frames, innermost first, or an empty list if it has died."""
    # Check that the thread is alive, since a new thread may have reused a dead one's id.
    top = frames.get(thread.ident or 0) if thread in threading.enumerate() else None
    return [] if top is None else [frame for frame, _ in traceback.walk_stack(top)]


def _find_database_call(stack: list[FrameType]) -> FrameType | None:
    """Return the outermost frame of the database call that a thread is executing.

    Return None if there is no such call, or if the call is currently running user code
    (an execute wrapper, a signal receiver or a log handler).
    """
    call = None
    if stack and get_module_name(stack[0]).startswith("django_leasequeue.db."):
        # Code in django_leasequeue.db may call the driver's C code directly, which
        # leaves no driver frame on the stack.
        call = stack[0]
    for frame in stack:
        module = get_module_name(frame)
        if is_execute_wrapper_caller_frame(frame) or module.startswith(
            ("django.dispatch.", "logging")
        ):
            break
        if module.startswith(_DATABASE_MODULE_PREFIXES):
            call = frame
    return call


def _get_max_database_call_seconds(database: str) -> float:
    """Return the maximum seconds that one database call can take to finish or time out."""
    connection = connections[database]
    if connection.vendor == "sqlite":
        seconds = connection.settings_dict["OPTIONS"].get(
            "timeout", _DEFAULT_SQLITE_TIMEOUT_SECONDS
        )
        return _DATABASE_TIMEOUTS_PER_CALL * max(
            seconds, _DEFAULT_SQLITE_TIMEOUT_SECONDS
        )
    return _DATABASE_TIMEOUTS_PER_CALL * get_server_statement_timeout()
