"""Writes a worker's log, spans and progress in separate threads, since any of them may block.

Inside deferred() the worker's threads only queue their output. Three threads write it:

- the log thread calls the project's record factory, filters and handlers;
- the span thread ends spans, which calls the project's span processors;
- the console thread shows a drain's progress. It also reports when one of the other two hangs,
  and copies warnings and errors to stderr if the log thread doesn't write them.

All handlers share one thread because error trackers hook into Logger.callHandlers().
"""

import atexit
import contextlib
import logging
import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextvars import Context
from dataclasses import dataclass
from math import inf
from typing import Any

from django.core.cache import caches
from django.db import connections

from django_leasequeue import clock, loggers
from django_leasequeue.loggers import LogLine
from django_leasequeue.private_api.framework import set_lazy_connection
from django_leasequeue.worker.call_queue import MAX_CALLS, CallQueue
from django_leasequeue.worker.log import FORMATTER, logger, make_safe, plural, try_write
from django_leasequeue.worker.run import transaction_renewal

# Seconds after which a handler or exporter counts as hung. Sending a mail can take several.
HUNG_SECONDS = 10.0
# Seconds to wait for the output at the end of a worker that has no time left.
_MIN_FLUSH_SECONDS = 1.0
# Seconds for the last words on stderr, and for each other step before an exit.
_LAST_WORDS_SECONDS, _EXIT_STEP_SECONDS = 0.5, 1.0
# A job waits this long for the log before it starts, but not for a call that is slow.
_MAX_START_SECONDS, _SLOW_CALL_SECONDS = 0.5, 0.1
# Each such wait switches threads twice, which costs as much as an empty job. So only this many
# jobs wait in each window of this many seconds.
_MAX_WAITS, _WINDOW_SECONDS = 50, 0.1
# Queued lines or spans beyond which every job waits.
_MAX_BACKLOG = 200
# Seconds between two warnings about dropped output.
_DROPPED_INTERVAL = 60.0
# Loggers of other packages that a statement, a signal, a warning or an event loop reaches.
_FOREIGN_LOGGERS = (
    "asyncio",
    "django.db.backends",
    "django.db.backends.base",
    "django.dispatch",
    "django.tasks",
    "psycopg",
    "py.warnings",
)


@dataclass(slots=True)
class _Warning:
    """A line of level WARNING or above. `line` is None once the handlers have it."""

    line: LogLine | None
    queued_at: float


class _Output:
    """The three threads, shared by all workers of this process."""

    def __init__(self) -> None:
        self._warnings: deque[_Warning] = deque(maxlen=2 * MAX_CALLS)
        # Replaces the variables of a caller's context that the log thread must not share.
        self._overrides = Context()
        self.lines = CallQueue("leasequeue-log", _close_connections)
        self.lines.put(_call_quietly, self._overrides.run, _set_overrides)
        self.spans = CallQueue("leasequeue-spans", _close_connections)
        self.foreign_loggers = [logging.getLogger(name) for name in _FOREIGN_LOGGERS]
        self._hung: set[CallQueue] = set()
        self._reported_drops = {self.lines: 0, self.spans: 0}
        self._report_drops_at = self._window_ends_at = 0.0
        self._waits = 0
        self._was_flushed = True
        self.console = CallQueue("leasequeue-console", self._monitor)

    def put_line(self, line: LogLine) -> None:
        if line.level < logging.WARNING:
            self.lines.put(self._write, line.write)
            return
        warning = _Warning(line, clock.now())
        self._warnings.append(warning)
        self.lines.put(self._write, line.write, warning, important=True)

    def put_record(self, record: logging.LogRecord) -> None:
        def handle() -> None:
            logging.getLogger(record.name).handle(record)

        self.lines.put(self._write, handle, important=record.levelno >= logging.WARNING)

    def catch_up(self) -> None:
        if self.lines and (len(self.lines) > _MAX_BACKLOG or self._may_wait()):
            self.lines.wait(_MAX_START_SECONDS, _SLOW_CALL_SECONDS)
        if len(self.spans) > _MAX_BACKLOG:
            self.spans.wait(_MAX_START_SECONDS, _SLOW_CALL_SECONDS)

    def _may_wait(self) -> bool:
        # No lock: a miscount only adds or saves a wait.
        if (now := clock.now()) >= self._window_ends_at:
            self._window_ends_at, self._waits = now + _WINDOW_SECONDS, 0
        self._waits += 1
        return self._waits <= _MAX_WAITS

    def flush(self, seconds: float) -> bool:
        # A worker's end has several flushes, whose minimums must not add up.
        minimum = _MIN_FLUSH_SECONDS if self._was_flushed else 0
        deadline = clock.now() + max(seconds, minimum)
        self._report_drops()
        # The log comes after the spans, since an exporter's errors are logged.
        queues = self.spans, self.lines, self.console
        done = [one.wait(deadline - clock.now(), HUNG_SECONDS) for one in queues]
        self._was_flushed = all(done)
        return self._was_flushed

    def finish(self) -> bool:
        is_flushed = self.flush(0)
        if self.lines.dropped or not is_flushed:
            self.console.put(self._print_last_words, important=True)
            self.console.wait(_LAST_WORDS_SECONDS, HUNG_SECONDS)
        return is_flushed

    def close(self) -> None:
        for queue in (self.console, self.spans, self.lines):
            queue.close()

    def _write(
        self, write: Callable[[], None], warning: _Warning | None = None
    ) -> None:
        for variable, value in self._overrides.items():
            variable.set(value)
        try_write(write)
        if warning is not None:
            warning.line = None

    def _monitor(self) -> None:
        """Report hung threads and dropped output. Called in the console thread."""
        if _active is not self:
            return  # The logger would call the hung handler in this thread.
        for queue, culprit, consequence in (
            (self.lines, "A log handler", "Warnings and errors are copied to stderr"),
            (self.spans, "A span processor", "Spans are not exported"),
        ):
            if queue.busy_seconds < HUNG_SECONDS:
                self._hung.discard(queue)
            elif queue not in self._hung:
                self._hung.add(queue)
                # Not an argument, whose line breaks would be escaped.
                stack = queue.format_stack().replace("%", "%%")
                text = f"%s has not returned for %g s. %s until it does.\n{stack}"
                logger.warning(text, culprit, HUNG_SECONDS, consequence)
        if clock.now() >= self._report_drops_at:
            self._report_drops()
        is_hung = self.lines in self._hung
        self._copy_warnings(inf if is_hung else clock.now() - HUNG_SECONDS)

    def _report_drops(self) -> None:
        for queue, noun in ((self.lines, "log line"), (self.spans, "span")):
            if count := queue.dropped - self._reported_drops[queue]:
                self._reported_drops[queue] += count
                self._report_drops_at = clock.now() + _DROPPED_INTERVAL
                text = "Dropped %s because too many were waiting to be written."
                logger.warning(text, plural(count, noun), extra={"dropped": count})

    def _print_last_words(self) -> None:
        self._copy_warnings(inf)
        for queue, name in (
            (self.lines, "log handler"),
            (self.spans, "span processor"),
        ):
            if len(queue):
                _print(
                    f"The worker is exiting without waiting any longer for a {name}."
                )

    def _copy_warnings(self, queued_before: float) -> None:
        """Print the older warnings and errors that the handlers still don't have."""
        while self._warnings and self._warnings[0].queued_at <= queued_before:
            if (line := self._warnings.popleft().line) is not None:
                # An argument's __str__() may raise anything.
                with contextlib.suppress(BaseException):
                    record = line.plain_record()
                    make_safe(record)
                    _print(FORMATTER.format(record))


def _set_overrides() -> None:
    # A connection that a handler opens is not the connection of the job that logged.
    transaction_renewal.enter(None)
    # The cache clients in a job's context aren't thread-safe.
    for alias in caches:
        set_lazy_connection(caches, alias)


def _close_connections() -> None:
    """Close the connections that handlers or exporters have opened in this thread."""
    for connection in connections.all(initialized_only=True):
        _call_quietly(connection.close)


def _print(text: str) -> None:
    # stderr may be missing or closed, or its reader gone.
    with contextlib.suppress(Exception):
        sys.stderr.write(f"{text}\n")
        sys.stderr.flush()


def _divert(record: logging.LogRecord) -> bool:
    """A logger's filter that moves records from the worker's threads to the log thread."""
    if (output := _active) is None or not loggers.in_worker_thread():
        return True
    output.put_record(record)
    return False


_lock = threading.Lock()
# How many deferred() blocks are open, and their threads.
_users = 0
_active: _Output | None = None
# Threads that still had work when the last block ended. The next block uses them again, so a hung
# handler doesn't cost more threads and another wait with each run_job().
_unfinished: _Output | None = None


@contextlib.contextmanager
def deferred() -> Iterator[None]:
    """Return a block in which a worker's output is queued. Blocks may nest or overlap.

    The last one to end waits only briefly for the output: call flush() first to wait longer.
    """
    global _users, _active, _unfinished
    with _lock:
        if _active is None:
            _active, _unfinished = _unfinished or _Output(), None
            loggers.enqueue = _active.put_line
            for other in _active.foreign_loggers:
                # Before the project's filters, and in a new list, as other threads may be logging.
                other.filters = [_divert, *other.filters]
        output = _active
        _users += 1
    try:
        yield
    finally:
        is_finished = False
        try:
            # The output of other blocks may be queued, and the last of them waits for it.
            is_finished = _users == 1 and finish()
        finally:  # A signal may interrupt the wait.
            _leave(output, is_finished)


def _leave(output: _Output, is_finished: bool) -> None:
    global _users, _active, _unfinished
    with _lock:
        _users -= 1
        if _users:
            return
        _active = loggers.enqueue = None
        _unfinished = None if is_finished else output
        for other in output.foreign_loggers:
            other.filters = [one for one in other.filters if one is not _divert]
    if is_finished:
        output.close()


def _after_fork() -> None:
    """Write at once in a forked process, which has none of the threads."""
    global _lock, _users, _active, _unfinished
    _lock, _users = threading.Lock(), 0
    _active = _unfinished = loggers.enqueue = None


if hasattr(os, "register_at_fork"):  # Not on Windows.
    os.register_at_fork(after_in_child=_after_fork)


def end_span(end: Callable[..., None], *args: Any) -> None:
    """Call a function that ends a span, in the span thread if there is one."""
    if (output := _active) is None:
        end(*args)
    else:
        output.spans.put(_call_quietly, end, *args)


def show(write: Callable[..., None], *args: Any) -> None:
    """Call a function that writes to the terminal, in the console thread if there is one."""
    if (output := _active) is None:
        with contextlib.suppress(OSError):  # The terminal may be gone.
            write(*args)
    else:
        output.console.put(_call_quietly, write, *args)


def _call_quietly(function: Callable[..., None], *args: Any) -> None:
    with contextlib.suppress(BaseException):
        function(*args)


def catch_up() -> None:
    """Wait briefly for the queued output, before a job starts.

    So quick jobs can't outrun a working handler until lines are dropped. Up to 500 jobs a second,
    a job's first line also precedes those of its task and survives a crash.
    """
    if (output := _active) is not None:
        output.catch_up()


def flush(seconds: float) -> bool:
    """Wait for the queued output; return whether it is written.

    Waits for `seconds`, or a moment if no time is left, but not for a thread that hangs.
    """
    output = _active
    return output is None or output.flush(seconds)


def finish() -> bool:
    """Wait briefly for the queued output at the end of a worker; return whether it is written.

    Otherwise the remaining warnings and errors are copied to stderr.
    """
    if (output := _active) is None or output.finish():
        return True
    # The usual exit handler would wait for the lock of the handler that hangs.
    for handler in (logging.shutdown, shut_down_logging):
        atexit.unregister(handler)
    atexit.register(shut_down_logging)
    return False


def shut_down_logging() -> None:
    """Flush and close the log handlers, waiting only briefly for them."""
    call_briefly(logging.shutdown)


def call_briefly(function: Callable[[], None]) -> None:
    """Call a function that may block in a new thread, and wait only briefly for it."""
    thread = threading.Thread(target=function, name="leasequeue-exit", daemon=True)
    # Threads may be used up, and Python 3.12 starts none in an exit handler.
    with contextlib.suppress(RuntimeError):
        thread.start()
        thread.join(_EXIT_STEP_SECONDS)
