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
from django_leasequeue.worker.liveness import Watched
from django_leasequeue.worker.log import logger
from django_leasequeue.worker.messages import JobKey, Stall, WatchdogFile
from django_leasequeue.worker.statement_timeout import longest_statement
from django_leasequeue.worker.threads import BackgroundThread

# Seconds by which a tick may be late and still count. Any later, and the other threads may have
# been as short of the processor or the GIL.
_MAX_DELAY = 0.1
# One call may try several hosts or locks, each with its own timeout.
_DATABASE_TIMEOUTS_PER_CALL = 5
# The default of sqlite3.connect(), in seconds.
_SQLITE_TIMEOUT = 5.0
# Rows are fetched through a wrapper of django.db.utils.
_DATABASE_MODULES = (
    "django.db.backends.",
    "django.db.utils",
    "psycopg",
    "MySQLdb",
    "pymysql",
    "mysql.",
)
_MAX_FRAMES = 60
_MAX_NAMES = 10
# Seconds to wait for the watchdog's thread at the end.
_CLOSE_SECONDS = 1.0


def tick_interval(timeout: float) -> float:
    """Return the seconds between two checks for stalls, given STALL_TIMEOUT."""
    return min(timeout / 10, 1.0)


@dataclass(slots=True)
class _Standstill:
    """The seconds of one step outside database calls, and the seconds of its latest call.

    The calls don't add up: beside tasks that compute, each one waits for the GIL, and writing a
    group of outcomes can take minutes.
    """

    step: int
    seconds: float = 0.0
    call: FrameType | None = None
    call_seconds: float = 0.0


class StallDetector:
    """Finds the watched threads that have spent `timeout` seconds on one step."""

    def __init__(
        self, timeout: float, database: str, ignored: Set[Watched] = frozenset()
    ) -> None:
        self._timeout = timeout
        self._database_timeout = timeout + _max_database_wait(database)
        self._ignored = ignored
        self._standstills: dict[Watched, _Standstill] = {}

    def tick(self, seconds: float) -> list[Watched]:
        """Count `seconds` against each thread without progress; return the stalled ones."""
        before, self._standstills = self._standstills, {}
        frames, failing = None, []
        for watched in liveness.all_watched() - self._ignored:
            if watched.is_failing:
                failing.append(watched)
                continue
            if watched.is_waiting:
                continue
            standstill = before.get(watched)
            if standstill is None or standstill.step != watched.steps:
                self._standstills[watched] = _Standstill(watched.steps)
                continue
            self._standstills[watched] = standstill
            frames = frames or _current_frames()
            stack = _stack_of(watched.thread, frames)
            if (call := _database_call(stack)) is not None:
                if call is not standstill.call:
                    standstill.call, standstill.call_seconds = call, 0.0
                standstill.call_seconds += seconds
            elif not any(_module_of(frame) in ("bdb", "pdb") for frame in stack):
                standstill.seconds += seconds
        return failing + [
            watched
            for watched, standstill in self._standstills.items()
            if standstill.seconds >= self._timeout + watched.extra_seconds
            or standstill.call_seconds >= self._database_timeout + watched.extra_seconds
        ]


class Watchdog(BackgroundThread):
    """A thread that calls `report(stalled)` at every tick, with a list that is usually empty.

    With a `file` it also shows the supervisor that Python code still runs in this process.
    """

    def __init__(
        self,
        timeout: float,
        database: str,
        report: Callable[[list[Watched]], None],
        file: WatchdogFile | None,
        ignored: Set[Watched],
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
            counts = not is_debugged and clock.now() - due_at <= _MAX_DELAY
            self._report(self._detector.tick(self._interval if counts else 0.0))
        if self._file is not None:
            self._file.tick(is_watching=False)


@contextmanager
def watching(
    database: str,
    report: Callable[[list[Watched]], None],
    file: WatchdogFile | None = None,
    ignored: Set[Watched] = frozenset(),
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


class LogStalls:
    """Logs the stalls of a worker that no supervisor will replace, and their ends.

    `changed(is_stalled)` is called at each of these.
    """

    def __init__(
        self, worker: str, changed: Callable[[bool], None] = lambda _: None
    ) -> None:
        self._worker, self._changed = worker, changed
        self._is_stalled = False

    def __call__(self, stalled: list[Watched]) -> None:
        if bool(stalled) == self._is_stalled:
            return
        self._is_stalled = bool(stalled)
        self._changed(self._is_stalled)
        if stalled:
            log_stall(self._worker, describe(stalled), "Restart it")
        else:
            extra = {"worker": self._worker}
            logger.warning("Worker %s is no longer stalled.", self._worker, extra=extra)


def log_stall(worker: str | None, stall: Stall, remedy: str, **extra: object) -> None:
    """Log a stall and the stacks as one error. `remedy`: a sentence without its full stop."""
    # Not an argument, whose line breaks would be escaped.
    stacks = textwrap.indent(stall.stacks, "  ").replace("%", "%%")
    logger.error(
        f"Worker %s has stalled: no progress in %s. %s. The stacks of its threads:\n{stacks}",
        worker,
        stall.threads,
        remedy,
        extra={"worker": worker, "stalled_threads": stall.threads, **extra},
    )


class ReportToSupervisor:
    """Writes a child's first stall to the WatchdogFile.

    `rescue(threads)` is called once, to take over work that waits for the stalled threads.
    """

    def __init__(
        self,
        file: WatchdogFile,
        running: HeldRuns,
        rescue: Callable[[list[threading.Thread]], None],
    ) -> None:
        self._file, self._running, self._rescue = file, running, rescue
        self._has_reported = False

    def __call__(self, stalled: list[Watched]) -> None:
        if self._has_reported:
            # The supervisor may kill this process at any moment from now on.
            self._file.write_unstored(self._unstored())
        elif stalled:
            self._has_reported = True
            self._file.write_stall(describe(stalled))
            self._rescue([watched.thread for watched in stalled])

    def _unstored(self) -> set[JobKey]:
        """Return the jobs whose tasks have ended, and whose outcomes are not stored yet."""
        return {
            (run.job.token, run.job.id)
            for run in self._running.snapshot()
            # A run that the worker abandons at a stop is closed too, and has lost its lease.
            if run.closed and run.line is not None and run.context.told_why is None
        }


def describe(stalled: list[Watched]) -> Stall:
    """Return the stall of these threads, with the stacks of all threads."""
    threads = sorted({one.thread for one in stalled}, key=lambda thread: thread.name)
    others = [thread for thread in threading.enumerate() if thread not in threads]
    frames = _current_frames()
    # A pool may have thousands of threads with the same stack.
    names_by_stack: defaultdict[str, list[str]] = defaultdict(list)
    for thread in (*threads, *others):
        name = f"{thread.name} (stalled)" if thread in threads else thread.name
        names_by_stack[_format(_stack_of(thread, frames))].append(name)
    stacks = [f"{_join(names)}:\n{stack}" for stack, names in names_by_stack.items()]
    runs = [run for one in stalled for run in one.runs if isinstance(run, Run)]
    return Stall(
        threads=_join([thread.name for thread in threads]),
        stacks="\n".join(stacks),
        jobs={(run.job.token, run.job.id) for run in runs},
    )


def _join(names: list[str]) -> str:
    more = len(names) - _MAX_NAMES
    return ", ".join(names[:_MAX_NAMES]) + (f" and {more} more" if more > 0 else "")


def _format(stack: list[FrameType]) -> str:
    # Without source lines: reading them may hang too, and they may have changed since the start.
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


def _stack_of(
    thread: threading.Thread, frames: dict[int, FrameType]
) -> list[FrameType]:
    """Return a thread's frames, innermost first; none if it has died."""
    # A new thread may have the id of a dead one.
    top = frames.get(thread.ident or 0) if thread in threading.enumerate() else None
    return [] if top is None else [frame for frame, _ in traceback.walk_stack(top)]


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _database_call(stack: list[FrameType]) -> FrameType | None:
    """Return the outermost frame of the database call that a thread is in.

    Return None if there is none, or if the thread is in a hook of the project that it has called.
    """
    call = None
    if stack and _module_of(stack[0]).startswith("django_leasequeue.db."):
        call = stack[0]  # these modules call the driver's C code directly
    for frame in stack:
        module = _module_of(frame)
        if calls_execute_wrappers(frame) or module.startswith(
            ("django.dispatch.", "logging")
        ):
            break
        if module.startswith(_DATABASE_MODULES):
            call = frame
    return call


def _max_database_wait(database: str) -> float:
    """Return the seconds that one database call may take to work or time out."""
    connection = connections[database]
    if connection.vendor == "sqlite":
        seconds = connection.settings_dict["OPTIONS"].get("timeout", _SQLITE_TIMEOUT)
        return _DATABASE_TIMEOUTS_PER_CALL * max(seconds, _SQLITE_TIMEOUT)
    return _DATABASE_TIMEOUTS_PER_CALL * longest_statement()
