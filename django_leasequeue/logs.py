"""Track the job that the current code belongs to, and connect log records with it.

LOGGING imports this module before the apps are loaded, so it must not import models.
"""

from __future__ import annotations

import logging
from contextvars import ContextVar
from typing import TYPE_CHECKING, ClassVar

if TYPE_CHECKING:
    from django_leasequeue.jobs.leases.claimed_job import ClaimedJob

__all__ = ["JobFilter", "JobLogHandler"]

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


class JobLogHandler(logging.Handler):
    """A logging handler that keeps the running job's records, for the LOG_RECORDS setting.

    Once a process has created one, jobs store only the records that reach such a handler,
    so levels and filters apply. Outside a job, it does nothing.
    """

    # This is never reset. If a library removes the handler, jobs must not go back to
    # storing unfiltered records.
    is_in_use: ClassVar[bool] = False

    def __init__(self, level: int | str = logging.NOTSET) -> None:
        super().__init__(level)
        JobLogHandler.is_in_use = True

    def emit(self, record: logging.LogRecord) -> None:
        capture_record(record)


def capture_record(record: logging.LogRecord) -> None:
    """Add a record to the log of the running job, if that job keeps one."""
    job = current_job.get()
    if job is not None and (buffer := job.log_buffer) is not None:
        buffer.add(record, job.estimate_database_time())
