"""Set up and shut down the processes that run jobs, as Celery does for its own."""

import logging
import os
from typing import Any

from celery import signals
from django.dispatch import receiver

from django_leasequeue.contrib.celery.conf import get_app
from django_leasequeue.extensions import get_setting
from django_leasequeue.signals import worker_started, worker_stopped

_LOG_FORMAT = "%(asctime)s %(levelname)s [%(process)d] %(message)s"


@receiver(worker_started)
def send_worker_process_init(worker: str, **kwargs: Any) -> None:
    """Initialize this process as Celery's prefork pool initializes a child."""
    if get_setting("CELERY_APP") is not None:
        _log_to_stderr_unless_configured()
        get_app().loader.init_worker_process()
        signals.worker_process_init.send(sender=worker)


def _log_to_stderr_unless_configured() -> None:
    """Show the warnings of Celery and of get_task_logger(), as Celery's worker does."""
    # Celery's NullHandler keeps Python from falling back to stderr.
    logger = logging.getLogger("celery")
    handlers = [*logger.handlers, *(logging.root.handlers if logger.propagate else ())]
    if all(isinstance(handler, logging.NullHandler) for handler in handlers):
        handler = logging.StreamHandler()
        handler.setFormatter(logging.Formatter(_LOG_FORMAT))
        # The worker logs each outcome itself, without the values that are redacted.
        handler.addFilter(lambda record: record.name != "celery.app.trace")
        logger.addHandler(handler)


@receiver(worker_stopped)
def send_worker_process_shutdown(worker: str, **kwargs: Any) -> None:
    """Send worker_process_shutdown after the process has stored its last outcome."""
    if get_setting("CELERY_APP") is not None:
        signals.worker_process_shutdown.send(sender=worker, pid=os.getpid(), exitcode=0)
