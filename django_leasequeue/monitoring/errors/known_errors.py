"""Remember when each cause of errors was first seen, to tell new causes from known ones.

The jobs themselves don't suffice, because they are retried and pruned.
"""

from collections.abc import Collection
from datetime import datetime, timedelta

from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.jobs.errors.error_filter import read_current_errors
from django_leasequeue.jobs.rows.batching import BATCH_SIZE
from django_leasequeue.models import Job, KnownError, Tally
from django_leasequeue.monitoring.errors.error_candidates import (
    find_failed_jobs,
    find_pending_jobs,
)
from django_leasequeue.tasks.tracebacks import MAX_CLASS_OR_WORKER_NAME_LENGTH
from django_leasequeue.utils.storable_text import make_storable_text

# A cause is forgotten when it hasn't occurred for this long, or when this many others have
# occurred since.
KNOWN_ERROR_RETENTION, MAX_KNOWN_ERRORS = timedelta(days=90), 10_000
# The maximum number of failed jobs, and of pending ones, that one call examines. It runs
# in a process that also runs tasks.
MAX_JOBS_PER_RECORDING = 1_000


def record_known_errors(jobs: QuerySet[Job]) -> None:
    """Store the causes of the latest failures and of the retries that wait.

    Call this before trends.record_minute_counts(): the last minute that was counted shows
    how far the previous call got.
    """
    now = db.database_now(jobs.db)
    known = _get_known_errors(jobs.db)
    tallies: QuerySet[Tally] = QuerySet(Tally, using=jobs.db)
    minutes = tallies.filter(minute__lt=now).values_list("minute", flat=True)
    since = minutes.last() if known.exists() else None
    since = since or now - KNOWN_ERROR_RETENTION
    ids = find_failed_jobs(jobs, MAX_JOBS_PER_RECORDING, since=since).ids
    ids += find_pending_jobs(jobs, MAX_JOBS_PER_RECORDING)[0]
    seen: dict[str, KnownError] = {}
    for job in read_current_errors(jobs, ids, redacts=False):
        error = job.error
        name = make_storable_text(
            error.exception_class, MAX_CLASS_OR_WORKER_NAME_LENGTH
        )
        row = seen.setdefault(
            error.cause_id, KnownError(error.cause_id, name, job.at, job.at)
        )
        row.first_seen_at = min(row.first_seen_at, job.at)
        row.last_seen_at = max(row.last_seen_at, job.at)
    for pk, stored in known.in_bulk(seen).items():
        row = seen.pop(pk)
        first = min(row.first_seen_at, stored.first_seen_at)
        last = max(row.last_seen_at, stored.last_seen_at)
        if (first, last) != (stored.first_seen_at, stored.last_seen_at):
            known.filter(pk=pk).update(first_seen_at=first, last_seen_at=last)
    known.bulk_create(seen.values(), BATCH_SIZE, ignore_conflicts=True)
    latest = known.order_by("-last_seen_at").values_list("last_seen_at", flat=True)
    surplus = latest[MAX_KNOWN_ERRORS : MAX_KNOWN_ERRORS + 1]
    known.filter(
        last_seen_at__lte=max([now - KNOWN_ERROR_RETENTION, *surplus])
    ).delete()


def find_known_causes(using: str, ids: Collection[str], before: datetime) -> set[str]:
    """Return those of the causes that workers saw occur before a time."""
    earlier = _get_known_errors(using).filter(first_seen_at__lt=before)
    return set(earlier.values_list("pk", flat=True)).intersection(ids)


def get_known_exception_classes(using: str, limit: int) -> list[str]:
    """Return up to `limit` of the exception classes that workers have seen, sorted."""
    rows = _get_known_errors(using).exclude(exception_class="")
    names = rows.order_by("exception_class").values_list("exception_class", flat=True)
    return list(names.distinct()[:limit])


def _get_known_errors(using: str) -> QuerySet[KnownError]:
    return QuerySet(KnownError, using=using)
