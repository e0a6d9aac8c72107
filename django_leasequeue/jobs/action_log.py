"""Log the changes that are made to jobs outside of a run, such as a cancel or a manual retry."""

from __future__ import annotations

import logging
from collections.abc import Collection
from typing import TYPE_CHECKING

from django_leasequeue import db, origins
from django_leasequeue.loggers import PackageLogger

if TYPE_CHECKING:
    pass

logger = PackageLogger("django_leasequeue.jobs")


def log_changes(using: str, **ids_by_change: Collection[int]) -> None:
    """Log a line for each job that was changed outside of a run, once that is committed."""
    if not logger.isEnabledFor(logging.INFO):
        return
    by = origins.current_origin()

    def write() -> None:
        for change, ids in ids_by_change.items():
            for pk in sorted(ids):
                facts = {"job_id": pk, "change": change, "changed_by": by}
                logger.info("Job %s: %s", pk, change.replace("_", " "), extra=facts)

    if not db.on_commit(write, using=using):
        write()
