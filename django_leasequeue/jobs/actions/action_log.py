"""Log the changes that are made to jobs outside of a run, such as a cancel or a manual retry."""

from __future__ import annotations

import logging
from collections.abc import Collection

from django_leasequeue import db
from django_leasequeue.tasks import origins
from django_leasequeue.utils.loggers import PackageLogger

logger = PackageLogger("django_leasequeue.jobs")


def log_job_changes(using: str, **ids_by_change: Collection[int]) -> None:
    """Log one line per changed job, after the current transaction commits.

    Each keyword names a kind of change, as in `cancelled=[1, 2]`.
    """
    if not logger.isEnabledFor(logging.INFO):
        return
    origin = origins.get_dispatch_origin()

    def write_log() -> None:
        for change, ids in ids_by_change.items():
            for pk in sorted(ids):
                extra = {"job_id": pk, "change": change, "changed_by": origin}
                logger.info("Job %s: %s", pk, change.replace("_", " "), extra=extra)

    if not db.on_commit(write_log, using=using):
        write_log()
