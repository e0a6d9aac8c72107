"""Keep the latest log records of each run, for the LOG_RECORDS setting.

Unless the project uses JobLogHandler, records are captured by a log record factory. A
handler on the root logger would miss the loggers that don't propagate, and would disable
`logging.lastResort` and `logging.basicConfig()`. A factory runs before the filters, so it
withholds the messages that a filter might mask.
"""

import json
import logging
import threading
from collections import deque
from collections.abc import Callable
from datetime import datetime
from itertools import count
from typing import Any, NamedTuple

from django.utils.log import RequireDebugFalse, RequireDebugTrue

from django_leasequeue.conf import conf
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.logs import JobLogHandler, capture_record, current_job
from django_leasequeue.tasks.tracebacks import (
    format_traceback,
    get_class_path,
    safe_str,
)
from django_leasequeue.utils.storable_text import make_storable_text
from django_leasequeue.worker.error_redaction import get_redactor

# The maximum size of a record's message, as (characters, bytes when encoded as JSON).
MESSAGE_SIZE_LIMITS = 2_000, 4_000
# The maximum size of a run's records when encoded as JSON.
MAX_LOG_BYTES = 16_000
_MAX_NAME_LENGTH = 100
# These loggers report a run's start and outcome, which the job's row already shows.
_IGNORED_LOGGER_NAMES = frozenset(
    {"django_leasequeue.worker", "django.tasks", "django_tasks", "celery.app.trace"}
)
_WITHHELD = (
    "(Not stored, since a filter may mask this message. Add a "
    "django_leasequeue.logs.JobLogHandler with your filters to LOGGING.)"
)


class _CapturedRecord(NamedTuple):
    number: int
    at: datetime
    level: str
    logger: str
    message: str


class LogBuffer:
    """The latest log records of a run, formatted and redacted.

    Any thread may use it. It has no lock, which a timeout could leave held; appending to
    a deque and copying it are atomic.
    """

    def __init__(self, max_records: int, redact: Callable[[str], str]) -> None:
        self._records: deque[_CapturedRecord] = deque(maxlen=max_records)
        self._numbers = count(1)
        self._redact = redact

    def add(self, record: logging.LogRecord, at: datetime) -> None:
        """Add a record, dropping the oldest one if the buffer is full."""
        # logging.makeLogRecord() creates a record without a name, and fills it in later.
        name: object = record.name
        if not isinstance(name, str) or name in _IGNORED_LOGGER_NAMES:
            return
        # Format now, since the arguments may change later or hold a lot of memory. Redact
        # before truncating, which could cut a secret in two.
        message = _format_message(record, self._redact)
        self._records.append(
            _CapturedRecord(
                next(self._numbers),
                at,
                make_storable_text(safe_str(record.levelname), _MAX_NAME_LENGTH),
                make_storable_text(self._redact(record.name), _MAX_NAME_LENGTH),
                make_storable_text(message, *MESSAGE_SIZE_LIMITS),
            )
        )

    def snapshot(self) -> dict[str, Any]:
        """Return the newest records that fit in MAX_LOG_BYTES. See get_log_snapshot()."""
        captured = self._records.copy()
        if not captured:
            return {}
        records: list[dict[str, str]] = []
        size = 0
        for _, at, level, logger, message in reversed(captured):
            record = {
                "at": at.isoformat(),
                "level": level,
                "logger": logger,
                "message": message,
            }
            size += len(json.dumps(record)) + len(", ")
            if size > MAX_LOG_BYTES:
                break
            records.append(record)
        omitted = max(record.number for record in captured) - len(records)
        return {"log": records[::-1], **({"log_omitted": omitted} if omitted else {})}


def _format_message(record: logging.LogRecord, redact: Callable[[str], str]) -> str:
    """Return a record's redacted message, followed by its exception and stack if it has them."""
    try:
        parts = [redact(safe_str(record.getMessage()))]
    except Exception as error:
        name = get_class_path(type(error))
        parts = [f"{redact(safe_str(record.msg))} (formatting it raised {name})"]
    match record.exc_text, record.exc_info:
        # As in logging.Formatter, the text takes precedence, since a filter may mask it.
        case str(text), _ if text:
            parts.append(redact(text))
        case _, (_, BaseException() as exception, _):
            parts.append(format_traceback(exception, redact).rstrip())
    if isinstance(record.stack_info, str):
        parts.append(record.stack_info)
    return "\n".join(parts)


def get_log_snapshot(job: ClaimedJob) -> dict[str, Any]:
    """Return a running job's latest log records, as keys for an entry of `job.errors`.

    jobs/errors/stored_logs.py describes the keys. The dictionary is empty if nothing was
    captured. Any thread may call this, since it runs none of the project's code.
    """
    buffer = job.log_buffer
    return {} if buffer is None else buffer.snapshot()


class LoggingForJob:
    """A context manager that attributes the log records of its block to a job.

    If `capture` is true and LOG_RECORDS is set, the records are kept until the block ends.
    """

    __slots__ = ("_capture", "_job", "_previous_job")

    def __init__(self, job: ClaimedJob, *, capture: bool = True) -> None:
        self._job, self._capture = job, capture

    def __enter__(self) -> None:
        if self._capture and (max_records := conf.log_records):
            if not JobLogHandler.is_in_use:
                _install_record_factory()
            self._job.log_buffer = LogBuffer(max_records, get_redactor(self._job))
        self._previous_job = current_job.get()
        current_job.set(self._job)

    def __exit__(self, *_: object) -> None:
        # Don't use ContextVar.reset(), which fails if a coroutine finishes in a different
        # context than it started in.
        current_job.set(self._previous_job)
        self._job.log_buffer = None


class _CapturingRecordFactory:
    """A log record factory that calls the previous one, and captures the record."""

    def __init__(self, create_record: Callable[..., logging.LogRecord]) -> None:
        self._create_record = create_record

    def __call__(self, *args: Any, **kwargs: Any) -> logging.LogRecord:
        record = self._create_record(*args, **kwargs)
        is_outermost = self is _active_factory or self is logging.getLogRecordFactory()
        if is_outermost and not JobLogHandler.is_in_use and current_job.get():
            capture_record(_withhold_if_filtered(record))
        return record


def _withhold_if_filtered(record: logging.LogRecord) -> logging.LogRecord:
    """Return a new record, or a note in its place if a filter of the project will see it."""
    logger: Any = logging.root.manager.loggerDict.get(record.name, logging.root)
    filters = [*getattr(logger, "filters", ())]
    while isinstance(logger, logging.Logger):
        for handler in logger.handlers:
            # A QueueHandler passes the record on to the handlers of its listener.
            later = getattr(getattr(handler, "listener", None), "handlers", ())
            filters += [item for one in (handler, *later) for item in one.filters]
        logger = logger.parent if logger.propagate else None
    if all(map(_is_harmless, filters)):
        return record
    return logging.LogRecord(record.name, record.levelno, "", 0, _WITHHELD, (), None)


def _is_harmless(log_filter: object) -> bool:
    """Return whether a filter is known to mask nothing."""
    is_own = getattr(log_filter, "__module__", "").startswith("django_leasequeue.")
    harmless = logging.Filter, RequireDebugFalse, RequireDebugTrue
    return is_own or type(log_filter) in harmless


# The outermost of our factories when a run last began. It may call earlier ones through a
# factory of the project, and they must not capture the record again.
_active_factory: _CapturingRecordFactory | None = None
_install_lock = threading.Lock()


def _install_record_factory() -> None:
    """Wrap the current log record factory, unless that has been done.

    This is checked for each run, because the project may replace or restore the factory at
    any time.
    """
    global _active_factory
    if logging.getLogRecordFactory() is _active_factory:
        return
    with _install_lock:
        current = logging.getLogRecordFactory()
        if isinstance(current, _CapturingRecordFactory):
            _active_factory = current
        else:
            _active_factory = _CapturingRecordFactory(current)
            logging.setLogRecordFactory(_active_factory)
