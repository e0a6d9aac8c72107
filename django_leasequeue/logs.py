"""Track the job that the current code belongs to, and add it to log records.

LOGGING imports this module before the apps are loaded, so it must not import models.
"""

from __future__ import annotations

import logging
from contextvars import ContextVar
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from django_leasequeue.jobs.leases.claimed_job import ClaimedJob

__all__ = ["JobFilter"]

#: The job whose task, middleware, signal receiver or callback is running.
current_job: ContextVar[ClaimedJob | None] = ContextVar("leasequeue_job", default=None)


class JobFilter(logging.Filter):
    """A logging filter that adds the running job's `job_id` and `task` to each record.

    Outside a job, both are `default`. Values that a record already has are kept, and no
    record is rejected.
    """

    def __init__(self, default: object = "-") -> None:
        super().__init__()
        self.default = default

    def filter(self, record: logging.LogRecord) -> bool:
        job, attributes = current_job.get(), vars(record)
        job_id = attributes.setdefault("job_id", job.id if job else self.default)
        # A task may log about another job, for example by cancelling it.
        if job is not None and type(job_id) is int and job_id == job.id:
            attributes.setdefault("task", job.task)
        else:
            attributes.setdefault("task", self.default)
        return True
