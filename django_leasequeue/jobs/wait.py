"""Wait for jobs to finish, and return their results.

Waiting polls the database, at intervals that grow with the elapsed time.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from asgiref.sync import sync_to_async
from django.db import connections
from django.db.models import BooleanField, ExpressionWrapper, QuerySet

from django_leasequeue import clock, db
from django_leasequeue.clock import Duration
from django_leasequeue.dedup import expired_job_condition
from django_leasequeue.exceptions import (
    JobFailed,
    JobGone,
    JobWasCancelled,
    ResultNotStored,
    WaitInTransaction,
    WaitTimeout,
)
from django_leasequeue.jobs import expiry
from django_leasequeue.jobs.errors.error_list import get_last_entry
from django_leasequeue.jobs.rows import events
from django_leasequeue.jobs.rows.identity import same_job_filter
from django_leasequeue.states import FINAL, Status
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.values.arguments import rebuild_result
from django_leasequeue.utils.private_api.querysets import is_sliced

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# The poll interval is a tenth of the time waited so far, within these bounds in
# seconds. A finished job is thus noticed at most half a second late, and a long wait
# costs two primary key lookups per second.
_MIN_POLL_INTERVAL, _POLL_INTERVAL_RATIO, _MAX_POLL_INTERVAL = 0.01, 0.1, 0.5
# The interval is at least this many times the duration of the previous poll, so that
# polling a large group or a slow filter doesn't keep the database busy.
_MIN_SLEEP_TO_QUERY_TIME_RATIO = 4
# Seconds to retry a poll after transient errors, such as a locked SQLite file.
_RETRY_SECONDS = 5.0


class Poller:
    """A loop that polls until `is_done()` returns True or the timeout passes.

    `timeout` is a number of seconds, a timedelta, or None to wait indefinitely.
    """

    def __init__(self, is_done: Callable[[], bool], timeout: Duration | None) -> None:
        self._is_done = is_done
        if timeout is not None:
            timeout = clock.remaining_to_seconds(timeout, label="timeout")
        self.timeout = timeout

    def wait(self) -> bool:
        """Block the current thread until the condition is true. Return False on timeout."""
        started_at = clock.now()
        while True:
            polled_at = clock.now()
            if self._is_done():
                return True
            pause = self._get_sleep_seconds(started_at, polled_at)
            if pause <= 0:
                return False
            time.sleep(pause)

    async def wait_async(self) -> bool:
        """Wait for the condition without blocking the event loop. Return False on timeout."""
        check = sync_to_async(self._is_done)
        started_at = clock.now()
        while True:
            polled_at = clock.now()
            if await check():
                return True
            pause = self._get_sleep_seconds(started_at, polled_at)
            if pause <= 0:
                return False
            await asyncio.sleep(pause)

    def _get_sleep_seconds(self, started_at: float, polled_at: float) -> float:
        """Return the seconds to sleep before the next poll, or 0 or less if the timeout
        has passed.
        """
        now = clock.now()
        pause = min(
            max(_MIN_POLL_INTERVAL, (now - started_at) * _POLL_INTERVAL_RATIO),
            _MAX_POLL_INTERVAL,
        )
        pause = max(pause, (now - polled_at) * _MIN_SLEEP_TO_QUERY_TIME_RATIO)
        if self.timeout is not None:
            pause = min(pause, self.timeout - (now - started_at))
        return pause


def get_job_poller(job: Job, rows: QuerySet[Job], timeout: Duration | None) -> Poller:
    """Return a Poller that waits for the job to finish and then refreshes the instance."""
    return Poller(lambda: has_finished(job, rows), timeout)


def has_finished(job: Job, rows: QuerySet[Job]) -> bool:
    """Return whether the job has finished, and refresh the instance if so.

    Raise JobGone if the job was deleted. Raise WaitInTransaction if it is unfinished
    and the caller is in a transaction, which might never see it finish.
    """

    def check_finished() -> bool:
        job_row = rows.filter(same_job_filter(job))
        if _any_unfinished(job_row, job_row, rows):
            return False
        refresh_job(job, rows)
        # Check the status again, because the job may just have been retried.
        return job.status in FINAL

    return _poll_once(check_finished, rows)


def all_finished(jobs: QuerySet[Job], rows: QuerySet[Job]) -> bool:
    """Return whether no job in the queryset is pending or running. Each call runs a new query."""
    polled = jobs
    if not is_sliced(jobs):
        jobs = jobs.filter(status__in=[Status.PENDING, Status.RUNNING])
        # Check the newest job first, because it usually finishes last.
        polled = jobs.order_by("-pk")[:1]
    return _poll_once(lambda: not _any_unfinished(polled, jobs, rows), rows)


def _any_unfinished(
    polled: QuerySet[Job], jobs: QuerySet[Job], rows: QuerySet[Job]
) -> bool:
    """Return whether any job in `polled` is still pending or running.

    `jobs` is all the jobs being waited for, and `polled` is those that need to be
    checked. `rows` is the whole job table.

    A job that missed its start deadline (`expires_at`) will never run, but stays
    pending until a worker cancels it. To avoid waiting for that, cancel all such jobs
    in `jobs` as soon as one is found.
    """
    has_expired = ExpressionWrapper(expired_job_condition(), BooleanField())
    states = polled.values_list("pk", "status", has_expired)
    expired_flags = [flag for _, status, flag in states if status not in FINAL]
    if not any(expired_flags):
        return bool(expired_flags)
    expiry.cancel_expired(
        rows, [pk for pk, flag in jobs.values_list("pk", has_expired) if flag]
    )
    return any(status not in FINAL for _, status, _ in states.all())


def get_result_or_raise(job: Job) -> Any:
    """Return the result of a finished job, or raise a subclass of NoResult."""
    if job.status == Status.CANCELLED:
        raise JobWasCancelled(job.pk, events.get_cancel_reason(job.events) or "")
    if job.status == Status.FAILED:
        raise build_job_failed_error(job.pk, get_last_entry(job.errors))
    if job.result is None:
        return None
    return rebuild_result(registry.find(job.task), job.result)


def check_result_stored(job: Job) -> None:
    """Raise ResultNotStored if the job has succeeded, but its return value was dropped."""
    if job.status != Status.SUCCEEDED or not job.events:
        return
    if reason := events.get_result_not_stored_reason(job.events, job.round):
        raise ResultNotStored(job.pk, reason)


def build_timeout_error(
    job: Job, rows: QuerySet[Job], timeout: float | None
) -> WaitTimeout:
    """Refresh the job, and return the WaitTimeout to raise because it didn't finish in time."""
    refresh_job(job, rows)
    return WaitTimeout(f"job {job.pk} ({job.status})", timeout)


def refresh_job(job: Job, rows: QuerySet[Job]) -> None:
    """Reload the instance from the database, or raise JobGone if it was deleted."""
    try:
        job.refresh_from_db(using=rows.db)
    except rows.model.DoesNotExist:
        raise JobGone(job.pk) from None


def _poll_once(check: Callable[[], bool], rows: QuerySet[Job]) -> bool:
    """Call `check()` and return its result, retrying after transient database errors.

    Raise WaitInTransaction if it returns False inside a transaction, which might never
    see the job finish.
    """
    is_done = db.retry_transient(rows.db, _RETRY_SECONDS, check)
    if not is_done and db.in_transaction(connections[rows.db]):
        raise WaitInTransaction(rows.db)
    return is_done


def build_job_failed_error(pk: int, entry: dict[str, Any]) -> JobFailed:
    """Return the exception for an entry of a job's `errors`."""
    return JobFailed(
        pk,
        entry.get("exception_class", ""),
        entry.get("message", "no error was recorded"),
        entry.get("traceback", ""),
    )
