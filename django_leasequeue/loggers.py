"""Loggers that accept any key in `extra` and can defer their output to another thread.

While a worker runs, its internal threads queue their log calls for the log thread; see
worker/output.py. All other threads log immediately, as with a standard logger.
"""

import asyncio
import logging
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

#: The function that queues a LogLine for the log thread. It is None unless a worker is
#: running in this process.
enqueue: "Callable[[LogLine], None] | None" = None


class _ThreadState(threading.local):
    is_worker = False


_thread = _ThreadState()


@contextmanager
def worker_thread() -> Iterator[None]:
    """Mark the enclosed code as worker-internal, so that it never blocks on log handlers."""
    previous, _thread.is_worker = _thread.is_worker, True
    try:
        yield
    finally:
        _thread.is_worker = previous


def in_worker_thread() -> bool:
    """Return whether the current thread is in a worker_thread() block."""
    return _thread.is_worker


class LogLine:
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
        self._arguments = (
            logger.name,
            level,
            path,
            line_number,
            msg,
            args,
            exc_info or None,
        )
        self._function, self._stack, self._extra = function, stack, extra or {}
        self._time_ns, self._thread = time.time_ns(), threading.current_thread()
        self._task_name = _current_task_name()

    def write(self) -> None:
        """Create the LogRecord and pass it to the logger's filters and handlers."""
        make_record, arguments = self.logger.makeRecord, self._arguments
        try:
            record = make_record(*arguments, self._function, self._extra, self._stack)
        except KeyError:
            # The record factory has already set an attribute that is also in `extra`.
            # Overwrite it with the documented value from `extra`.
            record = make_record(*arguments, self._function, None, self._stack)
            vars(record).update(self._extra)
        if self._thread is not threading.current_thread():
            self._restore_origin(record)
        self.logger.handle(record)

    def plain_record(self) -> logging.LogRecord:
        """Return a LogRecord for this call, bypassing the project's record factory."""
        record = logging.LogRecord(*self._arguments, self._function, self._stack)
        self._restore_origin(record)
        return record

    def _restore_origin(self, record: logging.LogRecord) -> None:
        """Set the record's time, thread and asyncio task to those of the original call."""
        created = self._time_ns / 1e9
        record.relativeCreated -= (record.created - created) * 1000
        record.created, record.msecs = created, float(self._time_ns // 10**6 % 1000)
        record.thread, record.threadName = self._thread.ident, self._thread.name
        if self._task_name is not None:
            vars(record)["taskName"] = self._task_name


def _current_task_name() -> str | None:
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
            self.write(LogLine(self.logger, level, msg, args, exc_info, extra, caller))

    def write(self, line: LogLine) -> None:
        """Queue the line if called from a worker-internal thread, or else write it immediately."""
        if (put := enqueue) is not None and _thread.is_worker:
            put(line)
        else:
            line.write()
