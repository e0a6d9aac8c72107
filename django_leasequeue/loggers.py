"""Loggers that accept any name in `extra`, and whose lines another thread can write.

While a worker runs, its own threads pass their lines to the log thread: see worker/output.py.
Everywhere else a line is written at once, as by any logger.
"""

import asyncio
import logging
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

#: Queues a line for the log thread. Set only while a worker runs in this process.
enqueue: "Callable[[LogLine], None] | None" = None


class _ThreadState(threading.local):
    is_worker = False


_thread = _ThreadState()


@contextmanager
def worker_thread() -> Iterator[None]:
    """Return a block for the worker's own work, which must not wait for log handlers."""
    before, _thread.is_worker = _thread.is_worker, True
    try:
        yield
    finally:
        _thread.is_worker = before


def in_worker_thread() -> bool:
    """Return whether the current thread is in a worker_thread() block."""
    return _thread.is_worker


class LogLine:
    """The arguments, time and thread of a logging call.

    It isn't a LogRecord yet, because creating one calls the project's record factory.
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
        path, number, function, stack = caller
        self._arguments = (
            logger.name,
            level,
            path,
            number,
            msg,
            args,
            exc_info or None,
        )
        self._function, self._stack, self._extra = function, stack, extra or {}
        self._time_ns, self._thread = time.time_ns(), threading.current_thread()
        self._task_name = _current_task_name()

    def write(self) -> None:
        """Pass the line through the project's record factory, filters and handlers."""
        make, arguments = self.logger.makeRecord, self._arguments
        try:
            record = make(*arguments, self._function, self._extra, self._stack)
        except KeyError:
            # The record factory has set a name of `extra`. The documented value replaces it.
            record = make(*arguments, self._function, None, self._stack)
            vars(record).update(self._extra)
        if self._thread is not threading.current_thread():
            self._restore_origin(record)
        self.logger.handle(record)

    def plain_record(self) -> logging.LogRecord:
        """Return a record of the line without calling the project's record factory."""
        record = logging.LogRecord(*self._arguments, self._function, self._stack)
        self._restore_origin(record)
        return record

    def _restore_origin(self, record: logging.LogRecord) -> None:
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
    """The logger `name`. Use it wherever a line has `extra` or a worker may log."""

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
        """Queue the line in a thread of the worker; otherwise write it at once."""
        if (put := enqueue) is not None and _thread.is_worker:
            put(line)
        else:
            line.write()
