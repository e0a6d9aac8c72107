"""Detect threads of the worker that have stopped making progress, and describe their stacks.

The watchdog counts its own ticks instead of reading a clock, and ignores a tick that comes late.
So no time counts during which the process was stopped, the machine was suspended, or a task held
the GIL. If the watchdog's own thread stops, supervisor/stalls.py notices.
"""

import gc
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
from django_leasequeue.private_api.connections import calls_execute_wrappers
from django_leasequeue.worker import liveness
from django_leasequeue.worker.child.runs import HeldRuns, Run
from django_leasequeue.worker.liveness import ThreadWatch
from django_leasequeue.worker.log import logger
from django_leasequeue.worker.messages import JobKey, Stall, WatchdogFile
from django_leasequeue.worker.statement_timeout import max_statement_seconds
from django_leasequeue.worker.threads import BackgroundThread

# Seconds by which a watchdog tick may be late and still count. A longer delay suggests
# that the other threads were starved of CPU time or the GIL too.
_MAX_TICK_DELAY_SECONDS = 0.1
# One database call may try several hosts or locks, each with its own timeout.
_DATABASE_TIMEOUTS_PER_CALL = 5
# The default of sqlite3.connect(), in seconds.
_SQLITE_TIMEOUT = 5.0
# Module prefixes that identify a database call in a stack. django.db.utils wraps row fetching.
_DATABASE_MODULES = (
    "django.db.backends.",
    "django.db.utils",
    "psycopg",
    "MySQLdb",
    "pymysql",
    "mysql.",
)
_MAX_FRAMES = 60
_MAX_THREAD_NAMES = 10
# Seconds to wait at shutdown for the watchdog thread.
_CLOSE_SECONDS = 1.0


def tick_interval(timeout: float) -> float:
    """Return the seconds between two checks for stalls, given STALL_TIMEOUT."""
    return min(timeout / 10, 1.0)


@dataclass(slots=True)
class _StepTimer:
    """How long a thread has been on one step: outside database calls, and in the current call.

    Database calls are timed individually, not summed. Next to CPU-bound tasks each call
    waits for the GIL, so writing a batch of outcomes can legitimately take minutes.
    """

    step: int
    seconds: float = 0.0
    call: FrameType | None = None
    call_seconds: float = 0.0


class StallDetector:
    """Finds the watched threads that have spent `timeout` seconds on one step."""

    def __init__(
        self, timeout: float, database: str, ignored: Set[ThreadWatch] = frozenset()
    ) -> None:
        self._timeout = timeout
        self._database_timeout = timeout + _max_database_wait(database)
        self._ignored = ignored
        self._timers: dict[ThreadWatch, _StepTimer] = {}

    def tick(self, seconds: float) -> list[ThreadWatch]:
        """Count `seconds` against each thread without progress; return the stalled ones."""
        before, self._timers = self._timers, {}
        frames, failing = None, []
        for watched in liveness.active_watches() - self._ignored:
            if watched.is_failing:
                failing.append(watched)
                continue
            if watched.is_waiting:
                continue
            timer = before.get(watched)
            if timer is None or timer.step != watched.progress_count:
                self._timers[watched] = _StepTimer(watched.progress_count)
                continue
            self._timers[watched] = timer
            frames = frames or _current_frames()
            stack = _get_stack(watched.thread, frames)
            if (call := _find_database_call(stack)) is not None:
                if call is not timer.call:
                    timer.call, timer.call_seconds = call, 0.0
                timer.call_seconds += seconds
            elif not any(_get_module_name(frame) in ("bdb", "pdb") for frame in stack):
                timer.seconds += seconds
        return failing + [
            watched
            for watched, timer in self._timers.items()
            if timer.seconds >= self._timeout + watched.extra_seconds
            or timer.call_seconds >= self._database_timeout + watched.extra_seconds
        ]


class Watchdog(BackgroundThread):
    """A thread that calls `report(stalled)` on every tick with the list of stalled threads.

    If `file` is given, each tick also shows the supervisor that Python code still runs
    here.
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
        self._detector = StallDetector(timeout, database, ignored)
        self._interval = tick_interval(timeout)
        self._report, self._file = report, file

    def work(self) -> None:
        while True:
            # The debugger of VS Code and PyCharm suspends any thread, this one included.
            is_debugged = "pydevd" in sys.modules
            if self._file is not None:
                self._file.tick(is_watching=not is_debugged)
            due_at = clock.now() + self._interval
            if self._stop.wait(self._interval):
                break
            is_valid_tick = (
                not is_debugged and clock.now() - due_at <= _MAX_TICK_DELAY_SECONDS
            )
            self._report(self._detector.tick(self._interval if is_valid_tick else 0.0))
        if self._file is not None:
            self._file.tick(is_watching=False)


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
        watchdog.close(_CLOSE_SECONDS)


class StallLogger:
    """A watchdog callback that logs when a worker stalls and when it recovers.

    It is used when no supervisor will replace the worker. `on_change(is_stalled)` is
    called on each transition.
    """

    def __init__(
        self, worker: str, on_change: Callable[[bool], None] = lambda _: None
    ) -> None:
        self._worker, self._on_change = worker, on_change
        self._is_stalled = False

    def __call__(self, stalled: list[ThreadWatch]) -> None:
        if bool(stalled) == self._is_stalled:
            return
        self._is_stalled = bool(stalled)
        self._on_change(self._is_stalled)
        if stalled:
            log_stall(self._worker, describe_stall(stalled), "Restart it")
        else:
            extra = {"worker": self._worker}
            logger.warning("Worker %s is no longer stalled.", self._worker, extra=extra)


def log_stall(worker: str | None, stall: Stall, remedy: str, **extra: object) -> None:
    """Log a stall and the thread stacks as one error. `remedy` is a sentence without a period."""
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
    """A watchdog callback that writes a child's first stall to the WatchdogFile.

    `recover(threads)` is called once, to take over work that is queued behind the
    stalled threads.
    """

    def __init__(
        self,
        file: WatchdogFile,
        held_runs: HeldRuns,
        recover: Callable[[list[threading.Thread]], None],
    ) -> None:
        self._file, self._held_runs, self._recover = file, held_runs, recover
        self._has_reported = False

    def __call__(self, stalled: list[ThreadWatch]) -> None:
        if self._has_reported:
            # Keep the list current, since the supervisor may now kill this process at any moment.
            self._file.write_unstored(self._unstored_jobs())
        elif stalled:
            self._has_reported = True
            self._file.write_stall(describe_stall(stalled))
            self._recover([watched.thread for watched in stalled])

    def _unstored_jobs(self) -> set[JobKey]:
        """Return the jobs whose tasks have ended, and whose outcomes are not stored yet."""
        return {
            (run.job.token, run.job.id)
            for run in self._held_runs.snapshot()
            # Exclude runs abandoned at shutdown, which are closed too but have lost their lease.
            if run.closed
            and run.entry_index is not None
            and run.context.told_why is None
        }


def describe_stall(stalled: list[ThreadWatch]) -> Stall:
    """Build a Stall report for these threads, including the stacks of all threads."""
    threads = sorted(
        {watched.thread for watched in stalled}, key=lambda thread: thread.name
    )
    others = [thread for thread in threading.enumerate() if thread not in threads]
    frames = _current_frames()
    # Group threads by stack, since a pool may have thousands with the same one.
    names_by_stack: defaultdict[str, list[str]] = defaultdict(list)
    for thread in (*threads, *others):
        name = f"{thread.name} (stalled)" if thread in threads else thread.name
        names_by_stack[_format_stack(_get_stack(thread, frames))].append(name)
    stacks = [
        f"{_join_names(names)}:\n{stack}" for stack, names in names_by_stack.items()
    ]
    runs = [run for watched in stalled for run in watched.runs if isinstance(run, Run)]
    return Stall(
        threads=_join_names([thread.name for thread in threads]),
        stacks="\n".join(stacks),
        jobs={(run.job.token, run.job.id) for run in runs},
    )


def _join_names(names: list[str]) -> str:
    more = len(names) - _MAX_THREAD_NAMES
    return ", ".join(names[:_MAX_THREAD_NAMES]) + (
        f" and {more} more" if more > 0 else ""
    )


def _format_stack(stack: list[FrameType]) -> str:
    # Omit source lines: reading the files could hang too, and they may have changed since startup.
    lines = [
        f'  File "{frame.f_code.co_filename}", line {frame.f_lineno}, in {frame.f_code.co_name}'
        for frame in reversed(stack[:_MAX_FRAMES])
    ]
    return "\n".join(lines) or "  The thread has died."


def _current_frames() -> dict[int, FrameType]:
    # Python 3.11 can deadlock if the garbage collector runs inside this call.
    must_disable_gc = sys.version_info < (3, 12) and gc.isenabled()
    if must_disable_gc:
        gc.disable()
    try:
        return sys._current_frames()
    finally:
        if must_disable_gc:
            gc.enable()


def _get_stack(
    thread: threading.Thread, frames: dict[int, FrameType]
) -> list[FrameType]:
    """Return a thread's frames, innermost first, or an empty list if it has died."""
    # Check that the thread is alive, since a new thread may have reused a dead one's id.
    top = frames.get(thread.ident or 0) if thread in threading.enumerate() else None
    return [] if top is None else [frame for frame, _ in traceback.walk_stack(top)]


def _get_module_name(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _find_database_call(stack: list[FrameType]) -> FrameType | None:
    """Return the outermost frame of the database call that a thread is executing.

    Return None if there is no such call, or if the call is currently running user code
    (an execute wrapper, a signal receiver or a log handler).
    """
    call = None
    if stack and _get_module_name(stack[0]).startswith("django_leasequeue.db."):
        call = stack[0]  # These modules call the driver's C code directly.
    for frame in stack:
        module = _get_module_name(frame)
        if calls_execute_wrappers(frame) or module.startswith(
            ("django.dispatch.", "logging")
        ):
            break
        if module.startswith(_DATABASE_MODULES):
            call = frame
    return call


def _max_database_wait(database: str) -> float:
    """Return the maximum seconds that one database call can take to finish or time out."""
    connection = connections[database]
    if connection.vendor == "sqlite":
        seconds = connection.settings_dict["OPTIONS"].get("timeout", _SQLITE_TIMEOUT)
        return _DATABASE_TIMEOUTS_PER_CALL * max(seconds, _SQLITE_TIMEOUT)
    return _DATABASE_TIMEOUTS_PER_CALL * max_statement_seconds()
