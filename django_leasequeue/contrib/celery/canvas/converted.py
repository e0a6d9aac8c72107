"""Report a canvas that ends early, because its waiting job's task has been converted."""

import json
import logging
from typing import Any

from django.dispatch import receiver

from django_leasequeue.contrib.celery.registration import has_counterpart
from django_leasequeue.signals import job_started

logger = logging.getLogger("django_leasequeue.celery")


@receiver(job_started)
def report_abandoned_canvas(claimed: Any, **kwargs: Any) -> None:
    """Log an error if Celery tasks follow this job, but its task can't send them."""
    if has_counterpart(claimed.task) or "canvas" not in claimed.meta:
        return
    message = json.loads(claimed.meta).get("celery")
    if isinstance(message, dict) and "canvas" in message:
        logger.error(
            "Job %s belongs to a Celery canvas, but %s is no longer a Celery task, so the "
            "tasks that follow won't run. They are listed in the job's meta. Keep a Celery "
            "task of that name until its waiting jobs have finished.",
            claimed.id,
            claimed.task,
        )
