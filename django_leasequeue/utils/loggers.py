"""Loggers that accept any key in `extra` and can defer their output to another thread.

While a worker runs, its internal threads queue their log calls for the log thread; see
worker/reporting/output.py. All other threads log immediately, as with a standard logger.
"""

import asyncio
import logging
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

#: The function that passes a LogCall to the thread that writes the log. It is None
#: unless a worker is running in this process.
enqueue_log_call: "Callable[[LogCall], None] | None" = None


class _ThreadState(threading.local):
    is_worker_thread = False


_thread_state = _ThreadState()


@contextmanager
def mark_worker_thread() -> Iterator[None]:
    """Make log calls in this block non-blocking, by passing them to a background thread.

    This keeps a slow log handler from holding up the worker's internal threads. It
    isn't meant for task code.
    """
    previous, _thread_state.is_worker_thread = _thread_state.is_worker_thread, True
    try:
        yield
    finally:
        _thread_state.is_worker_thread = previous


def in_worker_thread() -> bool:
    """Return whether the current thread is in a mark_worker_thread() block."""
    return _thread_state.is_worker_thread


class LogCall:
    """A captured logging call, with its arguments, time and thread.

    Creating the LogRecord is deferred, because that calls the project's log record
    factory.
    """

    def __init__(
        self,
        logger: logging.Logger,
        level: int,
        msg: object,
        args: tuple[Any, ...],
        exc_info: Any,
        extra: Mapping[str, object] | None,
        caller: tuple[str, int, str, str | None],
    ) -> None:
        self.logger, self.level = logger, level
        if isinstance(exc_info, BaseException):
            exc_info = type(exc_info), exc_info, exc_info.__traceback__
        elif exc_info and not isinstance(exc_info, tuple):
            exc_info = sys.exc_info()
        path, line_number, function, stack = caller
        self._record_args = (
            logger.name,
            level,
            path,
            line_number,
            msg,
            args,
            exc_info or None,
        )
        self._function_name, self._stack_info, self._extra = (
            function,
            stack,
            extra or {},
        )
        self._time_ns, self._thread = time.time_ns(), threading.current_thread()
        self._asyncio_task_name = _get_asyncio_task_name()

    def write(self) -> None:
        """Create the LogRecord and pass it to the logger's filters and handlers."""
        make_record, arguments = self.logger.makeRecord, self._record_args
        try:
            record = make_record(
                *arguments, self._function_name, self._extra, self._stack_info
            )
        except KeyError:
            # makeRecord() raises KeyError if a key in `extra` clashes with an attribute
            # that the project's log record factory sets. Create the record without
            # `extra`, and add the values afterwards.
            record = make_record(
                *arguments, self._function_name, None, self._stack_info
            )
            vars(record).update(self._extra)
        if self._thread is not threading.current_thread():
            self._restore_time_and_thread(record)
        self.logger.handle(record)

    def build_record_without_factory(self) -> logging.LogRecord:
        """Return a LogRecord for this call, bypassing the project's record factory."""
        record = logging.LogRecord(
            *self._record_args, self._function_name, self._stack_info
        )
        self._restore_time_and_thread(record)
        return record

    def _restore_time_and_thread(self, record: logging.LogRecord) -> None:
        """Set the record's time, thread and asyncio task to those of the original call."""
        created = self._time_ns / 1e9
        record.relativeCreated -= (record.created - created) * 1000
        record.created, record.msecs = created, float(self._time_ns // 10**6 % 1000)
        record.thread, record.threadName = self._thread.ident, self._thread.name
        if self._asyncio_task_name is not None:
            vars(record)["taskName"] = self._asyncio_task_name


def _get_asyncio_task_name() -> str | None:
    try:
        task = asyncio.current_task()
    except RuntimeError:  # No event loop runs in this thread.
        return None
    return None if task is None else task.get_name()


class PackageLogger(logging.LoggerAdapter[logging.Logger]):
    """A logger adapter for code that passes `extra` or that may run in a worker."""

    def __init__(self, name: str) -> None:
        super().__init__(logging.getLogger(name))

    def log(
        self,
        level: int,
        msg: object,
        *args: Any,
        exc_info: Any = None,
        stack_info: bool = False,
        stacklevel: int = 1,
        extra: Mapping[str, object] | None = None,
        **kwargs: Any,
    ) -> None:
        """See Logger.log()."""
        if self.logger.isEnabledFor(level):
            caller = self.logger.findCaller(stack_info, stacklevel + 1)
            self.write(LogCall(self.logger, level, msg, args, exc_info, extra, caller))

    def write(self, log_call: LogCall) -> None:
        """Emit the log message.

        The worker's internal threads must not block on a log handler, so they queue the
        message for a background thread instead.
        """
        if (put := enqueue_log_call) is not None and _thread_state.is_worker_thread:
            put(log_call)
        else:
            log_call.write()
