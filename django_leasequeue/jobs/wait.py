"""Wait until jobs have ended, and return their results.

A wait reads the rows again and again, with pauses that grow with the time it has taken.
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
from django_leasequeue.clock import Duration, seconds
from django_leasequeue.dedup import expired
from django_leasequeue.exceptions import (
    JobFailed,
    JobGone,
    JobWasCancelled,
    WaitInTransaction,
    WaitTimeout,
)
from django_leasequeue.jobs import events, expiry
from django_leasequeue.jobs.identity import same_job
from django_leasequeue.private_api.querysets import is_sliced
from django_leasequeue.states import FINAL, Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# The pause between two looks, in seconds: a tenth of the wait so far, within these bounds. So the
# end is noticed late by a tenth of the time it took, at most by half a second, and a long wait
# costs two look-ups by primary key a second.
_SHORTEST, _PART, _LONGEST = 0.01, 0.1, 0.5
# The pause is at least so many times as long as the look before it, so that looks at a large
# group, or by a slow filter, do not keep the server busy.
_LOOKS = 4
# Seconds for which a look is repeated through passing trouble, such as a locked file.
_RERUN_FOR = 5.0


class Wait:
    """A wait until `is_over()`, for `timeout` seconds (or a timedelta) at the most."""

    def __init__(self, is_over: Callable[[], bool], timeout: Duration | None) -> None:
        self._is_over = is_over
        if timeout is not None:
            timeout = seconds(timeout, what="timeout")
        self.timeout = timeout

    def sync(self) -> bool:
        """Wait in this thread; return whether it is over."""
        began = clock.now()
        while True:
            looked_at = clock.now()
            if self._is_over():
                return True
            pause = self._pause(began, looked_at)
            if pause <= 0:
                return False
            time.sleep(pause)

    async def on_loop(self) -> bool:
        """Wait on the event loop, which goes on meanwhile; return whether it is over."""
        look = sync_to_async(self._is_over)
        began = clock.now()
        while True:
            looked_at = clock.now()
            if await look():
                return True
            pause = self._pause(began, looked_at)
            if pause <= 0:
                return False
            await asyncio.sleep(pause)

    def _pause(self, began: float, looked_at: float) -> float:
        """Return the seconds until the next look; 0 or less if the time is up."""
        now = clock.now()
        pause = min(max(_SHORTEST, (now - began) * _PART), _LONGEST)
        pause = max(pause, (now - looked_at) * _LOOKS)
        if self.timeout is not None:
            pause = min(pause, self.timeout - (now - began))
        return pause


def wait_for(job: Job, rows: QuerySet[Job], timeout: Duration | None) -> Wait:
    """Return the wait for a job's end; after it, the instance shows what the row holds."""
    return Wait(lambda: has_ended(job, rows), timeout)


def has_ended(job: Job, rows: QuerySet[Job]) -> bool:
    """Whether the job has ended; if so, the instance is read again.

    Raises JobGone, and WaitInTransaction where the caller's transaction could never see the end.
    """

    def look() -> bool:
        own = rows.filter(same_job(job))
        if _any_unfinished(own, own, rows):
            return False
        read(job, rows)
        # It may just have been retried.
        return job.status in FINAL

    return _seen(look, rows)


def have_ended(jobs: QuerySet[Job], rows: QuerySet[Job]) -> bool:
    """Whether none of these jobs is pending or runs. `jobs`: a queryset, which is run again."""
    polled = jobs
    if not is_sliced(jobs):
        jobs = jobs.filter(status__in=[Status.PENDING, Status.RUNNING])
        # From the newest on, since these mostly end last.
        polled = jobs.order_by("-pk")[:1]
    return _seen(lambda: not _any_unfinished(polled, jobs, rows), rows)


def _any_unfinished(
    polled: QuerySet[Job], jobs: QuerySet[Job], rows: QuerySet[Job]
) -> bool:
    """Whether any of the `polled` jobs is pending or running.

    If one has expired, the expired ones among all `jobs` are cancelled first. Otherwise the wait
    would last until a worker cancels them.
    """
    has_expired = ExpressionWrapper(expired(), BooleanField())
    found = polled.values_list("pk", "status", has_expired)
    flags = [flag for _, status, flag in found if status not in FINAL]
    if not any(flags):
        return bool(flags)
    expiry.cancel_among(
        rows, [pk for pk, flag in jobs.values_list("pk", has_expired) if flag]
    )
    return any(status not in FINAL for _, status, _ in found.all())


def result_of(job: Job) -> Any:
    """Return the result of a job that has ended, or raise JobFailed or JobWasCancelled."""
    if job.status == Status.CANCELLED:
        raise JobWasCancelled(job.pk, events.reason_of_cancel(job.events) or "")
    if job.status == Status.FAILED:
        raise _failure(job)
    return job.result


def timeout_error(job: Job, rows: QuerySet[Job], timeout: float | None) -> WaitTimeout:
    """Return the error for a wait whose time was up before the job ended; read the job again."""
    read(job, rows)
    return WaitTimeout(f"job {job.pk} ({job.status})", timeout)


def read(job: Job, rows: QuerySet[Job]) -> None:
    """Read the instance again, or raise JobGone."""
    try:
        job.refresh_from_db(using=rows.db)
    except rows.model.DoesNotExist:
        raise JobGone(job.pk) from None


def _seen(look: Callable[[], bool], rows: QuerySet[Job]) -> bool:
    over = db.retry_transient(rows.db, _RERUN_FOR, look)
    if not over and db.in_transaction(connections[rows.db]):
        raise WaitInTransaction(rows.db)
    return over


def _failure(job: Job) -> JobFailed:
    errors = job.errors if isinstance(job.errors, list) else []
    last = errors[-1] if errors and isinstance(errors[-1], dict) else {}
    return JobFailed(
        job.pk,
        last.get("exception_class", ""),
        last.get("message", "no error was recorded"),
        last.get("traceback", ""),
    )
