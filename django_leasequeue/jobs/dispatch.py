"""Dispatch one job or many: store them as pending, announce them, and run them if IMMEDIATE is set.

Dispatches with dedup ids are decided in dedup_pass.py.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING

from django.core.exceptions import ObjectDoesNotExist
from django.db import connections, transaction
from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.conf import conf
from django_leasequeue.dedup import DispatchOutcome
from django_leasequeue.jobs import expiry
from django_leasequeue.jobs.dedup_pass import Result, retry_until_decided
from django_leasequeue.jobs.insert import (
    insert,
    insert_new,
    insert_series,
)
from django_leasequeue.loggers import PackageLogger
from django_leasequeue.private_api.framework import has_receivers
from django_leasequeue.signals import job_dispatched
from django_leasequeue.states import Blocked
from django_leasequeue.tasks.job_spec import PreparedJob
from django_leasequeue.tasks.series import Series
from django_leasequeue.workflows import dependencies

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Seconds that a dispatch may take to be decided. A lost race is decided within milliseconds;
# this bounds a storm of rivals and one that does not commit, below the 30 s that web servers
# give a request by default.
TIME_LIMIT = 20.0
logger = PackageLogger("django_leasequeue.jobs")


def dispatch(rows: QuerySet[Job], prepared: PreparedJob) -> Result:
    """Dispatch one job; return it, or the holder of its dedup id, and the outcome.

    Raises DedupConflict or DispatchConflict, and IntegrityError for a violation of anything
    but the dedup constraint, such as a sequence that a restore left behind.
    """
    store = partial(_store, rows, [prepared], is_single_row=prepared.is_one_row)
    [result] = _observed(rows, [prepared], store) if _is_observed() else store()
    return result


def dispatch_many(rows: QuerySet[Job], batch: list[PreparedJob]) -> list[Result]:
    """Dispatch many jobs in one transaction; return (job, outcome) of each, in order.

    The result is that of dispatching them one by one. Raises what dispatch() raises, and then
    stores nothing.
    """
    if not batch:
        return []
    store = partial(_store, rows, batch, is_single_row=False)
    return _observed(rows, batch, store) if _is_observed() else store()


def is_plain(series: Series) -> bool:
    """Whether dispatch_series() can store these jobs: several that need only their rows."""
    first = series.first
    needs_more = first.dedup or first.sqlite_problem or not first.is_one_row
    return len(series.args) > 1 and not (needs_more or _is_observed())


def dispatch_series(rows: QuerySet[Job], series: Series) -> list[Job]:
    """Store a plain series as dispatch_many() would, but column by column; return its jobs."""
    return db.retry_transient(rows.db, TIME_LIMIT, insert_series, rows, series)


def _store(
    rows: QuerySet[Job], batch: list[PreparedJob], *, is_single_row: bool
) -> list[Result]:
    """Store the jobs, retrying after transient errors and lost races.

    `is_single_row`: whether this is a dispatch() that writes nothing but the job's row, and so
    may not need a transaction.
    """
    for prepared in batch:
        if prepared.sqlite_problem and not db.has_row_locks(rows):
            raise ValueError(prepared.sqlite_problem)
    if expiring := [prepared for prepared in batch if prepared.expires is not None]:
        expiry.refuse_if_due_too_late(rows.db, expiring)
    if any(prepared.dedup is not None for prepared in batch):
        return retry_until_decided(
            rows, batch, is_single_row=is_single_row, timeout=TIME_LIMIT
        )
    if is_single_row:
        jobs = [db.retry_transient(rows.db, TIME_LIMIT, insert, rows, batch[0])]
    else:
        jobs = db.retry_transient(rows.db, TIME_LIMIT, _insert_all, rows, batch)
    return [(job, DispatchOutcome.ADDED) for job in jobs]


def _insert_all(rows: QuerySet[Job], batch: list[PreparedJob]) -> list[Job]:
    with db.write_transaction(rows):
        jobs = insert_new(rows, batch)
        if any(prepared.follows for prepared in batch):
            dependencies.store(rows, batch, jobs, range(len(jobs)))
    return jobs


# The span, the signal and the log lines of a dispatch


def _is_observed() -> bool:
    return bool(
        conf.tracing
        or has_receivers(job_dispatched)
        or logger.isEnabledFor(logging.DEBUG)
    )


def _observed(
    rows: QuerySet[Job], batch: list[PreparedJob], store: Callable[[], list[Result]]
) -> list[Result]:
    """Call `store()` in a span, and announce the new jobs once they are committed."""
    done = conf.tracer.dispatch(batch, store) if conf.tracing else store()
    by_origin: dict[str | None, list[Job]] = {}
    for prepared, (job, outcome) in zip(batch, done, strict=True):
        if outcome is DispatchOutcome.ADDED:
            by_origin.setdefault(prepared.dispatched_by, []).append(job)

    def announce() -> None:
        for origin, jobs in by_origin.items():
            for job in jobs:
                facts = {"job_id": job.pk, "task": job.task, "queue": job.queue}
                facts["dispatched_by"] = origin
                logger.debug(
                    "Job %s (%s) was dispatched", job.pk, job.task, extra=facts
                )
            job_dispatched.send_robust(
                rows.model, jobs=jobs, dispatched_by=origin, using=rows.db
            )

    if by_origin and not db.on_commit(announce, using=rows.db):
        announce()
    return done


# The setting IMMEDIATE, for development

#: Runs one job at once, given its id and alias; returns the status in which it ended, None if it
#: was not run. The app sets it, since this floor can't import the worker.
run_now: Callable[[int, str], str | None] | None = None


def dispatched(jobs: Iterable[Job], using: str) -> None:
    """Run new jobs inside their dispatch if the setting IMMEDIATE says so.

    At the commit of the caller's transaction, or at once without one. After that the
    instances show what their rows hold.
    """
    if not conf.immediate:
        return
    connection = connections[using]
    # In a transaction that the caller manages by hand, Django has no on_commit().
    if connection.in_atomic_block or connection.get_autocommit():
        transaction.on_commit(partial(_run, list(jobs), using), using=using)


def _run(jobs: list[Job], using: str) -> None:
    left = deque(jobs)
    while left:
        job = left.popleft()
        ended = None if run_now is None else run_now(job.pk, using)
        # A follower may have been run or cancelled since its dispatch.
        if ended is None and job.blocked != Blocked.AWAITS_JOBS:
            continue
        try:
            job.refresh_from_db(using=using)
        except ObjectDoesNotExist:
            job.status = ended or job.status  # removed at once
        if ended is not None:
            rows: QuerySet[Job] = QuerySet(type(job), using=using)
            ids = dependencies.followers_of(rows, job.pk, job.group)
            left += (
                db.with_ids(rows, ids)
                .exclude(blocked=Blocked.AWAITS_JOBS)
                .order_by("pk")
            )
