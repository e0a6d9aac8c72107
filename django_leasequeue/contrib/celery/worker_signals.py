"""Send Celery's signals for worker processes from the processes that run jobs."""

import os
from typing import Any

from celery import signals
from django.dispatch import receiver

from django_leasequeue.contrib.celery.conf import get_app
from django_leasequeue.extensions import get_setting
from django_leasequeue.signals import worker_started, worker_stopped


@receiver(worker_started)
def send_worker_process_init(worker: str, **kwargs: Any) -> None:
    """Initialize this process as Celery's prefork pool initializes a child."""
    if get_setting("CELERY_APP") is not None:
        get_app().loader.init_worker_process()
        signals.worker_process_init.send(sender=worker)


@receiver(worker_stopped)
def send_worker_process_shutdown(worker: str, **kwargs: Any) -> None:
    """Send worker_process_shutdown after the process has stored its last outcome."""
    if get_setting("CELERY_APP") is not None:
        signals.worker_process_shutdown.send(sender=worker, pid=os.getpid(), exitcode=0)
