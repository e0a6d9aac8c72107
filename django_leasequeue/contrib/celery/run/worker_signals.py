"""Set up and shut down a worker's processes, as Celery does for its own."""

import logging
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import copy_context
from typing import Any

from celery import signals
from celery.utils.nodenames import default_nodename
from django.conf import settings
from django.db import OperationalError, connections, router
from django.dispatch import receiver
from django.utils import timezone, translation

from django_leasequeue.contrib.celery.conf import get_app
from django_leasequeue.extensions import add_runjobs_wrapper, get_setting
from django_leasequeue.logs import JobLogHandler
from django_leasequeue.models import Job
from django_leasequeue.signals import worker_started, worker_stopped

_LOG_FORMAT = "%(asctime)s %(levelname)s [%(process)d] %(message)s"
_LOGGING_SIGNALS = (
    signals.setup_logging,
    signals.after_setup_logger,
    signals.after_setup_task_logger,
)


class _Worker:
    """The sender of worker_ready and worker_shutdown, in place of Celery's consumer and worker."""

    def __init__(self) -> None:
        self.app, self.hostname = get_app(), default_nodename(None)


class _StartupContext:
    """The context that imports and signal receivers have left in the current thread."""

    def __init__(self) -> None:
        self.variables = copy_context()
        # asgiref hides the variables behind these two from other threads.
        self.time_zone = timezone.get_current_timezone()
        self.language = translation.get_language()


_startup: _StartupContext | None = None


def restore_startup_context() -> None:
    """Apply the context of the worker's start, except where middleware has set its own values."""
    if (startup := _startup) is None:
        return
    if timezone.get_current_timezone() == timezone.get_default_timezone():
        timezone.activate(startup.time_zone)
    if startup.language and translation.get_language() == settings.LANGUAGE_CODE:
        translation.activate(startup.language)
    for variable in set(startup.variables).difference(copy_context()):
        variable.set(startup.variables[variable])


@contextmanager
def _send_main_process_signals() -> Iterator[None]:
    global _startup
    if get_setting("CELERY_APP") is None:
        yield
        return
    _set_up_logging()
    if signals.worker_ready.has_listeners():
        _wait_for_database()
    worker, _startup = _Worker(), _StartupContext()
    try:
        # As in Celery, no task starts before the receivers return. They may clear locks.
        signals.worker_ready.send(sender=worker)
        yield
    finally:
        _startup = None
        signals.worker_shutdown.send(sender=worker)


def _wait_for_database() -> None:
    """Wait as Celery does for its broker, since receivers of worker_ready often send tasks."""
    while True:
        try:
            connections[router.db_for_write(Job)].ensure_connection()
            return
        except OperationalError:
            time.sleep(1)


add_runjobs_wrapper(_send_main_process_signals)


@receiver(worker_started)
def send_worker_process_init(worker: str, **kwargs: Any) -> None:
    """Initialize this process as Celery's prefork pool initializes a child."""
    global _startup
    if get_setting("CELERY_APP") is not None:
        restore_startup_context()  # With --in-process, this isn't the main thread.
        _set_up_logging()
        get_app().loader.init_worker_process()
        signals.worker_process_init.send(sender=worker)
        _startup = _StartupContext()


@receiver(worker_stopped)
def send_worker_process_shutdown(worker: str, **kwargs: Any) -> None:
    """Send worker_process_shutdown after the process has stored its last outcome."""
    if get_setting("CELERY_APP") is not None:
        restore_startup_context()
        signals.worker_process_shutdown.send(sender=worker, pid=os.getpid(), exitcode=0)


def _set_up_logging() -> None:
    """Let Celery set up logging if receivers expect that, and show at least its warnings."""
    if any(signal.has_listeners() for signal in _LOGGING_SIGNALS):
        package = logging.getLogger("django_leasequeue")
        level = min(package.getEffectiveLevel(), logging.root.level)
        get_app().log.setup_logging_subsystem(level or logging.DEBUG)
        _show_worker_log_once(package)
    # Celery's NullHandler keeps Python from falling back to stderr.
    logger = logging.getLogger("celery")
    handlers = [*logger.handlers, *(logging.root.handlers if logger.propagate else ())]
    if all(isinstance(one, logging.NullHandler | JobLogHandler) for one in handlers):
        handler = logging.StreamHandler()
        handler.setFormatter(logging.Formatter(_LOG_FORMAT))
        handler.addFilter(_omit_celery_outcomes)
        logger.addHandler(handler)


def _show_worker_log_once(package: logging.Logger) -> None:
    """Keep a new logging configuration from silencing or repeating the worker's messages."""
    is_ours = logging.Filter(package.name).filter
    # By default, dictConfig() disables the existing loggers.
    for name in list(logging.root.manager.loggerDict):
        if name.partition(".")[0] == package.name:
            logging.getLogger(name).disabled = False
    own = [one for one in package.handlers if one.name != "leasequeue_fallback"]
    streams = [getattr(one, "stream", None) for one in own]
    if not all(isinstance(one, JobLogHandler) for one in logging.root.handlers):
        package.handlers = own
    for handler in logging.root.handlers:
        handler.addFilter(_omit_celery_outcomes)
        stream = getattr(handler, "stream", None)
        if stream is not None and stream in streams and handler not in own:
            handler.addFilter(lambda record: not is_ours(record))


def _omit_celery_outcomes(record: logging.LogRecord) -> bool:
    # The worker logs each outcome itself, without the values that are redacted.
    return record.name != "celery.app.trace"
