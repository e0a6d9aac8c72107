"""Write a worker's logs, spans and progress in separate threads, since any of them may block.

Inside queued_output() the worker's threads only queue their output. Three threads write
it:

- the log thread calls the project's record factory, filters and handlers;
- the span thread ends spans, which calls the project's span processors;
- the console thread shows a drain's progress. It also reports when one of the other two
  hangs, and copies warnings and errors to stderr if the log thread doesn't write them.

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
from django_leasequeue.worker.call_queue import MAX_QUEUED_CALLS, CallQueue
from django_leasequeue.worker.log import (
    FORMATTER,
    escape_log_record,
    logger,
    plural,
    try_write,
)
from django_leasequeue.worker.run import transaction_renewal

# Seconds after which a log handler or span exporter counts as hung. Sending an email
# can take several seconds.
HANG_THRESHOLD_SECONDS = 10.0
# Minimum time to wait for queued output at exit, even if the shutdown timeout is used up.
_MIN_FLUSH_SECONDS = 1.0
# How long to wait for the final messages on stderr, and for each other cleanup step before exit.
_EXIT_MESSAGE_SECONDS, _EXIT_STEP_SECONDS = 0.5, 1.0
# Before it starts, a job waits for queued output for up to the first value. It stops
# waiting when a single handler call takes longer than the second.
_MAX_START_DELAY_SECONDS, _SLOW_CALL_SECONDS = 0.5, 0.1
# Waiting for the log thread costs two thread switches, as much as an empty job. So only
# a limited number of jobs wait in each time window.
_MAX_WAITS_PER_WINDOW, _WINDOW_SECONDS = 50, 0.1
# If more log records or spans than this are queued, every job waits for them before it starts.
_MAX_BACKLOG = 200
# Minimum interval between two warnings about dropped output.
_DROP_WARNING_INTERVAL_SECONDS = 60.0
# Loggers of other packages that the worker's threads can trigger through a query, a
# signal, a warning or the event loop.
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
class _PendingWarning:
    """A queued record of level WARNING or above. `line` is None once it has been handled."""

    line: LogLine | None
    queued_at: float


class _OutputThreads:
    """The log, span and console threads, which all workers of this process share."""

    def __init__(self) -> None:
        self._pending_warnings: deque[_PendingWarning] = deque(
            maxlen=2 * MAX_QUEUED_CALLS
        )
        # Context variables that the log thread sets, so that it doesn't share them with
        # the caller.
        self._context_overrides = Context()
        self.lines = CallQueue("leasequeue-log", _close_connections)
        self.lines.put(
            _call_ignoring_errors, self._context_overrides.run, _set_context_overrides
        )
        self.spans = CallQueue("leasequeue-spans", _close_connections)
        self.foreign_loggers = [logging.getLogger(name) for name in _FOREIGN_LOGGERS]
        self._hung_queues: set[CallQueue] = set()
        self._reported_drops = {self.lines: 0, self.spans: 0}
        self._report_drops_at = self._window_ends_at = 0.0
        self._wait_count = 0
        self._was_flushed = True
        self.console = CallQueue("leasequeue-console", self._monitor)

    def put_line(self, line: LogLine) -> None:
        if line.level < logging.WARNING:
            self.lines.put(self._write, line.write)
            return
        warning = _PendingWarning(line, clock.now())
        self._pending_warnings.append(warning)
        self.lines.put(self._write, line.write, warning, important=True)

    def put_record(self, record: logging.LogRecord) -> None:
        def handle() -> None:
            logging.getLogger(record.name).handle(record)

        self.lines.put(self._write, handle, important=record.levelno >= logging.WARNING)

    def wait_for_backlog(self) -> None:
        if self.lines and (len(self.lines) > _MAX_BACKLOG or self._may_wait()):
            self.lines.wait(_MAX_START_DELAY_SECONDS, _SLOW_CALL_SECONDS)
        if len(self.spans) > _MAX_BACKLOG:
            self.spans.wait(_MAX_START_DELAY_SECONDS, _SLOW_CALL_SECONDS)

    def _may_wait(self) -> bool:
        """Return whether another job may wait for the log in the current time window."""
        # No lock is needed: a miscount only adds or skips one wait.
        if (now := clock.now()) >= self._window_ends_at:
            self._window_ends_at, self._wait_count = now + _WINDOW_SECONDS, 0
        self._wait_count += 1
        return self._wait_count <= _MAX_WAITS_PER_WINDOW

    def flush(self, seconds: float) -> bool:
        # A worker flushes several times at exit. Don't grant the minimum again after a
        # flush has timed out.
        minimum = _MIN_FLUSH_SECONDS if self._was_flushed else 0
        deadline = clock.now() + max(seconds, minimum)
        self._report_drops()
        # Flush the log after the spans, since an exporter's errors are logged.
        queues = self.spans, self.lines, self.console
        done = [
            queue.wait(deadline - clock.now(), HANG_THRESHOLD_SECONDS)
            for queue in queues
        ]
        self._was_flushed = all(done)
        return self._was_flushed

    def finish(self) -> bool:
        is_flushed = self.flush(0)
        if self.lines.dropped_count or not is_flushed:
            self.console.put(self._print_exit_messages, important=True)
            self.console.wait(_EXIT_MESSAGE_SECONDS, HANG_THRESHOLD_SECONDS)
        return is_flushed

    def close(self) -> None:
        for queue in (self.console, self.spans, self.lines):
            queue.close()

    def _write(
        self, write: Callable[[], None], warning: _PendingWarning | None = None
    ) -> None:
        for variable, value in self._context_overrides.items():
            variable.set(value)
        try_write(write)
        if warning is not None:
            warning.line = None

    def _monitor(self) -> None:
        """Report hung threads and dropped output. Called in the console thread."""
        if _active_output is not self:
            # Output is no longer queued, so logging would call the hung handler in this thread.
            return
        for queue, culprit, consequence in (
            (self.lines, "A log handler", "Warnings and errors are copied to stderr"),
            (self.spans, "A span processor", "Spans are not exported"),
        ):
            if queue.busy_seconds < HANG_THRESHOLD_SECONDS:
                self._hung_queues.discard(queue)
            elif queue not in self._hung_queues:
                self._hung_queues.add(queue)
                # The stack goes into the format string, since line breaks in a log
                # argument are escaped.
                stack = queue.format_stack().replace("%", "%%")
                text = f"%s has not returned for %g s. %s until it does.\n{stack}"
                logger.warning(text, culprit, HANG_THRESHOLD_SECONDS, consequence)
        if clock.now() >= self._report_drops_at:
            self._report_drops()
        is_hung = self.lines in self._hung_queues
        self._copy_warnings_to_stderr(
            inf if is_hung else clock.now() - HANG_THRESHOLD_SECONDS
        )

    def _report_drops(self) -> None:
        for queue, noun in ((self.lines, "log line"), (self.spans, "span")):
            if count := queue.dropped_count - self._reported_drops[queue]:
                self._reported_drops[queue] += count
                self._report_drops_at = clock.now() + _DROP_WARNING_INTERVAL_SECONDS
                text = "Dropped %s because too many were waiting to be written."
                logger.warning(text, plural(count, noun), extra={"dropped": count})

    def _print_exit_messages(self) -> None:
        self._copy_warnings_to_stderr(inf)
        for queue, name in (
            (self.lines, "log handler"),
            (self.spans, "span processor"),
        ):
            if len(queue):
                _print_to_stderr(
                    f"The worker is exiting without waiting any longer for a {name}."
                )

    def _copy_warnings_to_stderr(self, queued_before: float) -> None:
        """Print to stderr the unhandled warnings and errors queued before the given time."""
        while (
            self._pending_warnings
            and self._pending_warnings[0].queued_at <= queued_before
        ):
            if (line := self._pending_warnings.popleft().line) is not None:
                # An argument's __str__() may raise anything.
                with contextlib.suppress(BaseException):
                    record = line.plain_record()
                    escape_log_record(record)
                    _print_to_stderr(FORMATTER.format(record))


def _set_context_overrides() -> None:
    # A connection that a log handler opens must not be mistaken for that of the job that logged.
    transaction_renewal.set_current_run(None)
    # The cache clients in a job's context aren't thread-safe.
    for alias in caches:
        set_lazy_connection(caches, alias)


def _close_connections() -> None:
    """Close the connections that handlers or exporters have opened in this thread."""
    for connection in connections.all(initialized_only=True):
        _call_ignoring_errors(connection.close)


def _print_to_stderr(text: str) -> None:
    # stderr may be missing, closed or a broken pipe.
    with contextlib.suppress(Exception):
        sys.stderr.write(f"{text}\n")
        sys.stderr.flush()


def _divert_to_log_thread(record: logging.LogRecord) -> bool:
    """A logging filter that moves records from the worker's threads to the log thread."""
    if (output := _active_output) is None or not loggers.in_worker_thread():
        return True
    output.put_record(record)
    return False


_lock = threading.Lock()
# The number of open queued_output() blocks, and the output threads that they share.
_open_block_count = 0
_active_output: _OutputThreads | None = None
# Output threads that were still busy when the last block ended. The next block reuses
# them, so that a hung handler doesn't cost more threads and another wait for each
# run_job() call.
_unfinished_output: _OutputThreads | None = None


@contextlib.contextmanager
def queued_output() -> Iterator[None]:
    """Queue the worker's output within the `with` block. Blocks may nest or overlap.

    The last block to exit waits only briefly for the output. Call flush() first to wait
    longer.
    """
    global _open_block_count, _active_output, _unfinished_output
    with _lock:
        if _active_output is None:
            _active_output, _unfinished_output = (
                _unfinished_output or _OutputThreads(),
                None,
            )
            loggers.enqueue = _active_output.put_line
            for foreign_logger in _active_output.foreign_loggers:
                # Insert the filter before the project's filters. Build a new list,
                # since other threads may be logging.
                foreign_logger.filters = [
                    _divert_to_log_thread,
                    *foreign_logger.filters,
                ]
        output = _active_output
        _open_block_count += 1
    try:
        yield
    finally:
        is_finished = False
        try:
            # Only the last open block waits, since the queues may hold the output of other blocks.
            is_finished = _open_block_count == 1 and finish()
        finally:  # A signal may interrupt the wait.
            _exit_block(output, is_finished)


def _exit_block(output: _OutputThreads, is_finished: bool) -> None:
    global _open_block_count, _active_output, _unfinished_output
    with _lock:
        _open_block_count -= 1
        if _open_block_count:
            return
        _active_output = loggers.enqueue = None
        _unfinished_output = None if is_finished else output
        for foreign_logger in output.foreign_loggers:
            foreign_logger.filters = [
                log_filter
                for log_filter in foreign_logger.filters
                if log_filter is not _divert_to_log_thread
            ]
    if is_finished:
        output.close()


def _after_fork() -> None:
    """Switch to direct output in a forked process, which doesn't inherit the threads."""
    global _lock, _open_block_count, _active_output, _unfinished_output
    _lock, _open_block_count = threading.Lock(), 0
    _active_output = _unfinished_output = loggers.enqueue = None


if hasattr(os, "register_at_fork"):  # Not on Windows.
    os.register_at_fork(after_in_child=_after_fork)


def end_span(end: Callable[..., None], *args: Any) -> None:
    """Call a function that ends a span, in the span thread if there is one."""
    if (output := _active_output) is None:
        end(*args)
    else:
        output.spans.put(_call_ignoring_errors, end, *args)


def write_to_console(write: Callable[..., None], *args: Any) -> None:
    """Call a function that writes to the terminal, in the console thread if there is one."""
    if (output := _active_output) is None:
        with contextlib.suppress(OSError):  # The terminal may be gone.
            write(*args)
    else:
        output.console.put(_call_ignoring_errors, write, *args)


def _call_ignoring_errors(function: Callable[..., None], *args: Any) -> None:
    with contextlib.suppress(BaseException):
        function(*args)


def wait_for_backlog() -> None:
    """Wait briefly for the queued output before a job starts.

    This keeps fast jobs from filling the queue until log records are dropped. At up to
    500 jobs a second, it also ensures that a job's first record is written before those
    of its task and survives a crash.
    """
    if (output := _active_output) is not None:
        output.wait_for_backlog()


def flush(seconds: float) -> bool:
    """Wait for the queued output, and return whether all of it was written.

    Wait for up to `seconds`, or briefly if no time is left. Don't wait for a hung
    thread.
    """
    output = _active_output
    return output is None or output.flush(seconds)


def finish() -> bool:
    """Wait briefly for the queued output at exit, and return whether all of it was written.

    If it was not, copy the remaining warnings and errors to stderr.
    """
    if (output := _active_output) is None or output.finish():
        return True
    # logging's own atexit handler would wait forever for the lock of the hung log handler.
    for handler in (logging.shutdown, shut_down_logging):
        atexit.unregister(handler)
    atexit.register(shut_down_logging)
    return False


def shut_down_logging() -> None:
    """Flush and close the log handlers, waiting only briefly for them."""
    call_with_exit_timeout(logging.shutdown)


def call_with_exit_timeout(function: Callable[[], None]) -> None:
    """Call a possibly blocking function in a new thread, and wait only briefly for it."""
    thread = threading.Thread(target=function, name="leasequeue-exit", daemon=True)
    # The system may be out of threads, and Python 3.12 can't start one in an atexit handler.
    with contextlib.suppress(RuntimeError):
        thread.start()
        thread.join(_EXIT_STEP_SECONDS)
